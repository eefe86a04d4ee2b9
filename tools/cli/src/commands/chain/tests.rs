//! Tests of the verification on a synthetic chain, whose keys the tests hold.

use lockstep_client::proof::{
    AdminPin, Ballot, Certificate, Encoding, EpochChange, Frame, Request, SecretKey, Signer, Step,
};
use lockstep_types::{Block, BlockHeader, Change, Digest, LogTime, Slot, View};

use super::verify::Verification;
use super::*;
use crate::fixtures;

/// Returns the key of replica 1 to 4, or of the admin for 0.
fn key(number: u8) -> SecretKey {
    SecretKey::from_seed([number; 32])
}

fn genesis() -> Genesis {
    let voters = (1..=4).map(|number| key(number).public_key().replica_id()).collect();
    AdminPin::seal(Genesis { voters, ..fixtures::genesis() }, &key(0).public_key())
}

fn frame(request: &Request) -> Frame {
    Frame::sign(genesis().service, &key(0), [0; 16], 1, &[request.encode()]).expect("a small frame")
}

fn certify(header: BlockHeader, frame: Frame, signers: [u8; 3]) -> CertifiedBlock {
    let block = Block::new(header, Body { frames: vec![frame], snapshot: false }.to_bytes());
    let ballot = Ballot::vote(header.height, 0, Step::Precommit, Some(block.hash()));
    let signatures = signers.map(|signer| ballot.sign(genesis().service, &key(signer)).signature).into();
    let certificate = Certificate::assemble(ballot, signatures, &genesis().configuration()).expect("a quorum");
    CertifiedBlock { block, certificate }
}

/// Returns three blocks, of which the second adds a standby.
fn blocks() -> Vec<CertifiedBlock> {
    let change = Change::AddStandby { replica: fixtures::id(5) };
    let mut blocks: Vec<CertifiedBlock> = Vec::new();
    for (height, epoch, change) in [(1, 1, None), (2, 1, Some(change)), (3, 2, None)] {
        let (height, epoch) = (Height::new(height), Epoch::new(epoch));
        let header = BlockHeader {
            service: genesis().service,
            epoch,
            view: View::new(1, Slot::new(1)),
            height,
            parent: blocks.last().map_or(Digest::ZERO, |last| last.block.hash()),
            body: Digest::ZERO,
            log_time: LogTime::from_millis(1),
            change,
        };
        let request = change.map_or(Request::ClientKeys, |change| Request::ChangeMembers { change, epoch });
        blocks.push(certify(header, frame(&request), [1, 2, 3]));
    }
    blocks
}

fn export(with_change: bool, exported: &[CertifiedBlock]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut writer = ChainWriter::new(&mut bytes, genesis().service).expect("memory");
    let CertifiedBlock { block, certificate } = blocks().swap_remove(1);
    let change = with_change.then(|| Record::Change(Box::new(EpochChange { header: *block.header(), certificate })));
    let mut records = change.into_iter().chain(exported.iter().cloned().map(Record::Block));
    records.try_for_each(|record| writer.write(&record)).and_then(|()| writer.finish()).expect("memory");
    bytes
}

fn verify(bytes: &[u8], genesis: &Genesis, replay: bool) -> Result<Audit, String> {
    let mut verification = Verification::new(genesis, replay)?;
    verification.read(bytes).map(|()| verification.audit)
}

#[track_caller]
fn assert_fails(bytes: &[u8], replay: bool, cause: &str) {
    let error = verify(bytes, &genesis(), replay).err().expect("an invalid export");
    assert!(error.contains(cause), "{error}");
}

#[test]
fn export_verifies_across_a_membership_change() {
    for (with_change, first) in [(true, 1), (false, 1), (true, 3)] {
        let audit = verify(&export(with_change, &blocks()[first - 1..]), &genesis(), false).expect("valid");
        assert_eq!((&audit.value()["first"], &audit.value()["last"]), (&json!(first), &json!(3)));
        assert_eq!(audit.value()["membershipChanges"], 1);
    }
    assert_fails(&export(false, &blocks()[2..]), false, "no change leads to its epoch 2");
    assert_fails(&export(true, &blocks()[2..]), true, "starts at block 3, not at the genesis");
}

#[test]
fn old_keys_cannot_extend_an_epoch_whose_end_the_auditor_knows() {
    let known = verify(&export(true, &blocks()), &genesis(), false).expect("valid").history().clone();
    let header = BlockHeader { change: None, ..*blocks()[1].block.header() };
    let forged = export(false, &[certify(header, frame(&Request::ClientKeys), [1, 2, 3])]);
    assert!(verify(&forged, &genesis(), false).is_ok());
    let mut verification = Verification::new(&genesis(), false).expect("no replay");
    verification.audit.known = known;
    assert_eq!(verification.read(&*forged), Err("block 2 is invalid: it lies outside of its epoch 1".to_owned()));
}

#[test]
fn consecutive_exports_are_replayed_as_one() {
    let replay = |second: &[CertifiedBlock]| {
        let mut verification = Verification::new(&genesis(), true)?;
        verification.read(&*export(true, &blocks()[..1]))?;
        verification.read(&*export(true, second)).map(|()| verification.audit.heights())
    };
    assert_eq!(replay(&blocks()[1..]), Ok(Some(Height::new(1)..=Height::new(3))));
    assert_eq!(replay(&blocks()[2..]), Err("block 3 is invalid: it follows block 1".to_owned()));
}

#[test]
fn every_truncation_and_every_altered_byte_is_noticed() {
    let (genesis, bytes) = (genesis(), export(false, &blocks()[..1]));
    for index in 0..bytes.len() {
        let mut altered = bytes.clone();
        altered[index] ^= 1;
        assert!(verify(&altered, &genesis, false).is_err(), "byte {index}");
        let error = verify(&bytes[..index], &genesis, false).err().expect("a truncated export");
        assert!(error.contains("truncated") || index < 17, "{index}: {error}");
    }
    assert_fails(&[&bytes[..], b"\n"].concat(), false, "data follows its end");
}

#[test]
fn certified_block_must_fit_the_chain() {
    let [first, second, third] = blocks().try_into().expect("three blocks");
    let (header, read) = (*third.block.header(), frame(&Request::ClientKeys));
    assert_fails(&export(true, &[first.clone(), third]), false, "block 3 is invalid: it follows block 1");
    let mut forged = read.as_bytes().to_vec();
    *forged.last_mut().expect("a request") ^= 1;
    let forged = Frame::from_bytes(forged.into()).expect("a frame");
    assert_ne!(forged.encode(), read.encode());
    for (header, frame, signers, cause) in [
        (BlockHeader { parent: Digest::ZERO, ..header }, &read, [1, 2, 3], "its parent is not block 2"),
        (BlockHeader { epoch: Epoch::FIRST, ..header }, &read, [1, 2, 3], "it lies outside of its epoch 1"),
        (header, &read, [1, 2, 9], "is not a voter in epoch 2"),
        (header, &forged, [1, 2, 3], "client's frame: a signature is invalid"),
    ] {
        let last = certify(header, frame.clone(), signers);
        assert_fails(&export(true, &[first.clone(), second.clone(), last]), false, cause);
    }
}

#[test]
fn empty_or_short_export_is_incomplete() {
    let audit = |exported: &[CertifiedBlock]| verify(&export(true, exported), &genesis(), false).expect("valid");
    assert_eq!(audit(&[]).missing(None, None).as_deref(), Some("there are no blocks"));
    let short = audit(&blocks()[2..]);
    assert_eq!((short.missing(None, None), short.missing(Some(3), Some(3))), (None, None));
    assert_eq!(short.missing(Some(1), Some(5)).as_deref(), Some("blocks 1 to 2 and 4 to 5 are missing"));
}

#[test]
fn evidence_must_not_contradict_the_known_changes() {
    let known = verify(&export(true, &[]), &genesis(), false).expect("valid");
    let change = Some(Change::AddStandby { replica: fixtures::id(9) });
    let CertifiedBlock { block, certificate } =
        certify(BlockHeader { change, ..*blocks()[1].block.header() }, frame(&Request::ClientKeys), [1, 2, 3]);
    let invented = hex::encode(EpochChange { header: *block.header(), certificate }.encode());
    let service = genesis().service.to_string();
    let file = serde_json::json!({"service": service, "evidence": [""], "membershipChanges": [invented]});
    let error = crate::commands::evidence::check(&file.to_string(), &genesis(), known.history()).expect_err("a fork");
    assert!(error.contains("contradicts epochs.json"), "{error}");
}
