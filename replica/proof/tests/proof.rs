//! Forged, duplicated, padded and misplaced proofs are refused.

use bytes::Bytes;
use lockstep_proof::*;
use lockstep_types::*;

fn key(number: u8) -> SecretKey {
    SecretKey::from_seed([number; 32])
}

fn genesis(admin: u8) -> Genesis {
    let genesis = Genesis {
        service: ServiceId::from_bytes([0; 16]),
        fault_model: FaultModel::Crash,
        voters: (1..=4).map(|number| key(number).public_key().replica_id()).collect(),
        machine: "KeyValue".into(),
        sessions_max: 16,
        reply_bytes_max: 1 << 20,
        snapshot_bytes: 1 << 20,
    };
    AdminPin::seal(genesis, &key(admin).public_key())
}

fn service() -> ServiceId {
    genesis(100).service
}

fn block(epoch: u64, change: Option<Change>) -> Block {
    let (view, height) = (View::new(1, Slot::new(1)), Height::new(epoch));
    let (parent, body, log_time) = (Digest::ZERO, Digest::ZERO, LogTime::default());
    let header =
        BlockHeader { service: service(), epoch: Epoch::new(epoch), view, height, parent, body, log_time, change };
    Block::new(header, Body::default().to_bytes())
}

fn sorted(signers: &[u8], sign: impl Fn(&SecretKey) -> Signature) -> Vec<Signature> {
    let mut signatures: Vec<Signature> = signers.iter().map(|number| sign(&key(*number))).collect();
    signatures.sort_by_key(|signature| signature.signer);
    signatures
}

fn certificate(block: &Block, step: Step, signers: &[u8]) -> Certificate {
    let ballot = Ballot::vote(block.height(), 0, step, Some(block.hash()));
    Certificate { ballot, signatures: sorted(signers, |key| ballot.sign(service(), key).signature) }
}

fn frame(nonce: u8, requests: usize) -> Frame {
    let requests: Vec<Bytes> = (0..requests).map(|index| Request::Events(index as u64).encode()).collect();
    Frame::sign(service(), &key(50), [nonce; 16], 0, &requests).unwrap()
}

/// Returns the receipts for the second of three frames, whose three replies have this size.
fn receipts(reply_bytes: usize, signers: &[u8]) -> Vec<Receipt> {
    let outcomes: Vec<Outcome> =
        (0..6).map(|index| Outcome::Replied { reply: vec![index; reply_bytes].into() }).collect();
    let replies = Replies::new(&[frame(1, 1), frame(2, 3), frame(3, 2)], &outcomes);
    let statement = replies.statement(&block(1, None), Digest::ZERO);
    replies.receipts(1, statement, &sorted(signers, |key| statement.sign(service(), key).signature))
}

fn proves(receipt: Receipt) -> Result<(), ProofError> {
    verify(service(), &Ed25519::default(), receipt)?.check(&genesis(100).configuration())
}

#[test]
fn service_id_covers_the_admin_key_and_the_settings() {
    let (genesis, admin) = (genesis(100), key(100).public_key());
    assert_eq!(genesis.validate(), Ok(()));
    assert!(AdminPin::of(&genesis).unwrap().matches(&admin));
    assert!(!AdminPin::of(&genesis).unwrap().matches(&key(101).public_key()));
    assert!(!AdminPin::of(&Genesis { sessions_max: 17, ..genesis }).unwrap().matches(&admin));
}

#[test]
fn certificate_needs_exactly_a_quorum_of_distinct_voters() {
    let (decided, configuration) = (block(1, None), genesis(100).configuration());
    let check = |certificate: Certificate| certificate.check_decides(decided.header(), &configuration);
    let precommits = |signers: &[u8]| certificate(&decided, Step::Precommit, signers);
    assert_eq!(check(precommits(&[1, 2, 4])), Ok(()));
    assert_eq!(check(precommits(&[1, 2])), Err(ProofError::SignatureCount { found: 2, needed: 3 }));
    assert_eq!(check(precommits(&[1, 2, 3, 4])), Err(ProofError::SignatureCount { found: 4, needed: 3 }));
    assert_eq!(check(precommits(&[1, 2, 2])), Err(ProofError::SignerOrder));
    assert!(matches!(check(precommits(&[1, 2, 9])), Err(ProofError::NotVoter { .. })));
    let mut reordered = precommits(&[1, 2, 3]);
    reordered.signatures.reverse();
    assert_eq!(check(reordered), Err(ProofError::SignerOrder));
    assert_eq!(check(certificate(&decided, Step::Prevote, &[1, 2, 3])), Err(ProofError::OtherBlock));
    let other = block(1, Some(Change::Promote { slot: Slot::new(5) }));
    assert_eq!(check(certificate(&other, Step::Precommit, &[1, 2, 3])), Err(ProofError::OtherBlock));
    let elsewhere = verify(genesis(101).service, &Ed25519::default(), precommits(&[1, 2, 3]));
    assert_eq!(elsewhere, Err(ProofError::Signature));
}

#[test]
fn history_follows_certified_changes_and_refuses_removed_keys() {
    let change = |epoch, change, signers: &[u8]| {
        let block = block(epoch, Some(change));
        EpochChange { header: *block.header(), certificate: certificate(&block, Step::Precommit, signers) }
    };
    let add = |number| Change::AddStandby { replica: key(number).public_key().replica_id() };
    let (mut history, slot) = (History::new(&genesis(100)), Slot::new);
    assert!(matches!(history.extend(&change(2, add(5), &[1, 2, 3])), Err(ProofError::Epoch { .. })));
    assert_eq!(history.extend(&change(1, Change::Remove { slot: slot(1) }, &[1, 2, 3])), Err(ProofError::Change));
    assert_eq!(history.extend(&change(1, add(5), &[1, 2, 3])), Ok(true));
    assert_eq!(history.extend(&change(1, add(6), &[1, 2, 3])), Ok(false));
    let by_standby = history.extend(&change(2, Change::Promote { slot: slot(5) }, &[1, 2, 5]));
    assert!(matches!(by_standby, Err(ProofError::NotVoter { .. })));
    assert_eq!(history.extend(&change(2, Change::Promote { slot: slot(5) }, &[1, 2, 3])), Ok(true));
    assert_eq!(history.extend(&change(3, Change::Remove { slot: slot(1) }, &[1, 2, 3, 5])), Ok(true));
    assert!(matches!(history.extend(&change(4, add(6), &[1, 2, 3])), Err(ProofError::NotVoter { .. })));
    assert_eq!((history.newest().epoch(), history.changes_from(Epoch::new(3)).len()), (Epoch::new(4), 1));
    assert!(matches!(receipts(1, &[2, 3])[0].check(history.newest()), Err(ProofError::Epoch { .. })));
}

#[test]
fn receipt_needs_f_plus_one_voters() {
    assert_eq!(proves(receipts(1, &[1, 3]).remove(0)), Ok(()));
    assert_eq!(proves(receipts(1, &[1]).remove(0)), Err(ProofError::SignatureCount { found: 1, needed: 2 }));
    assert_eq!(proves(receipts(1, &[1, 1]).remove(0)), Err(ProofError::SignerOrder));
    assert!(matches!(proves(receipts(1, &[1, 9]).remove(0)), Err(ProofError::NotVoter { .. })));
}

#[test]
fn no_byte_of_a_receipt_can_be_altered() {
    let encoded = receipts(2, &[1, 3]).remove(0).encode();
    for index in 0..encoded.len() {
        let mut altered = encoded.to_vec();
        altered[index] ^= 1;
        assert!(!Receipt::decode(altered.into()).is_ok_and(|receipt| proves(receipt).is_ok()), "byte {index}");
    }
    assert!(Receipt::decode([&encoded[..], &[0]].concat().into()).is_err());
}

#[test]
fn large_replies_get_receipts_of_their_own() {
    let receipts = receipts(RECEIPT_BYTES_TARGET / 2, &[1, 2]);
    assert_eq!(receipts.iter().map(|it| (it.offset, it.replies.len())).collect::<Vec<_>>(), [(0, 2), (2, 1)]);
    receipts.into_iter().for_each(|receipt| proves(receipt).unwrap());
}

#[test]
fn bad_signature_in_a_batch_affects_only_its_frame() {
    let mut frames: Vec<Frame> = (0..5).map(|nonce| frame(nonce, 1)).collect();
    let mut forged = frames[2].as_bytes().to_vec();
    *forged.last_mut().unwrap() ^= 1;
    frames[2] = Frame::from_bytes(forged.into()).unwrap();
    let verifier = Ed25519::default();
    // The second pass is answered from the cache.
    for _ in 0..2 {
        let valid: Vec<bool> = verify_all(service(), &verifier, frames.clone()).iter().map(Result::is_ok).collect();
        assert_eq!(valid, [true, true, false, true, true]);
    }
}

#[test]
fn body_refuses_repeated_frames_and_unsigned_commands() {
    let body = Body { frames: vec![frame(1, 2), frame(2, 1)], snapshot: true };
    assert_eq!(Body::from_bytes(&body.to_bytes()), Ok(body));
    assert!(Body::from_bytes(&Body { frames: vec![frame(1, 1), frame(1, 1)], snapshot: false }.to_bytes()).is_err());
    let tick = Command::Tick { elapsed: 1 }.encode();
    assert!(Body::from_bytes(&block::encode_body(&[tick.clone(), tick.clone()])).is_err());
    assert!(Body::from_bytes(&block::encode_body(&[frame(1, 1).as_bytes().clone(), tick])).is_err());
    let frames = (0..17).map(|nonce| frame(nonce, FRAME_REQUESTS_MAX)).collect();
    assert!(Body::from_bytes(&Body { frames, snapshot: false }.to_bytes()).is_err());
}

#[test]
fn body_names_a_known_level_above_5_once_and_only_after_its_tick() {
    use lockstep_types::FeatureLevel;
    let body = Body { frames: vec![frame(1, 2)], snapshot: true };
    for (tick, stated, needed) in [(None, 6, 1), (Some(7), 1, 5), (Some(7), 5, 5), (Some(7), 6, 6)] {
        let bytes = body.to_bytes_with_level(tick, FeatureLevel::new(stated));
        assert_eq!((Body::tick_of(&bytes), Body::level_of(&bytes).get()), (tick, needed));
        assert_eq!(Body::from_bytes(&bytes).as_ref(), Ok(&body));
    }
    let (tick, signed) = (Command::Tick { elapsed: 1 }.encode(), frame(1, 1).as_bytes().clone());
    let raise = |level| Command::SetFeatureLevel { level: FeatureLevel::new(level) }.encode();
    for entries in [
        vec![raise(6)],
        vec![raise(6), tick.clone()],
        vec![tick.clone(), raise(5)],
        vec![tick.clone(), raise(6), raise(6)],
        vec![tick.clone(), signed, raise(6)],
    ] {
        assert!(Body::from_bytes(&block::encode_body(&entries)).is_err(), "{entries:?}");
    }
    let (known, found) = (FeatureLevel::LATEST.get(), FeatureLevel::LATEST.get() + 1);
    let newer = Body::from_bytes(&block::encode_body(&[tick, raise(found)]));
    assert_eq!(newer, Err(lockstep_types::DecodeError::NewerVersion { what: "block", found, known }));
}

#[test]
fn evidence_needs_two_different_ballots_of_one_signer_for_one_step() {
    let sign =
        |signer, round, block| Ballot::vote(Height::new(1), round, Step::Prevote, block).sign(service(), &key(signer));
    let (first, other) = (sign(1, 0, None), Some(Digest::ZERO));
    let evidence = Evidence::new(first, sign(1, 0, other)).unwrap();
    assert_eq!(evidence.offender(), genesis(100).voters[0]);
    assert_eq!(Evidence::decode(evidence.encode()), Ok(evidence));
    for second in [first, sign(2, 0, other), sign(1, 1, other)] {
        assert_eq!(Evidence::new(first, second), Err(ProofError::NoConflict));
        assert!(Evidence::decode([first.encode(), second.encode()].concat().into()).is_err());
    }
}

#[test]
fn keys_are_read_however_they_were_saved_and_never_printed() {
    let (secret, pem) = (key(7), key(7).to_pem());
    for text in [pem.clone(), pem.trim_end().to_owned(), format!("\u{feff}{}\r\n", pem.replace('\n', " \r\n"))] {
        assert_eq!(SecretKey::from_pem(&text).as_ref(), Ok(&secret));
    }
    assert_eq!(SecretKey::from_pem(&pem[..60]), Err(KeyError::Secret));
    assert!(!format!("{secret:?}").contains("0707"));
    assert_eq!(format!("{}\r\n", secret.public_key()).to_uppercase().parse(), Ok(secret.public_key()));
    assert_eq!("00".repeat(32).parse::<PublicKey>(), Err(KeyError::Weak));
    assert_eq!("00".parse::<PublicKey>(), Err(KeyError::Public));
}
