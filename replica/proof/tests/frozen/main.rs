//! Compatibility tests for the signed data of format version 4. Blocks, saved receipts and evidence outlive the release
//! that signed them, so every later release must decode and verify them.

mod samples;

use bytes::Bytes;
use lockstep_fixtures::Fixtures;
use lockstep_proof::*;
use lockstep_types::*;
use samples::*;

fn check_signed<T: Encoding + Signed + std::fmt::Debug + PartialEq>(frozen: &Fixtures, name: &str, value: T) -> T {
    check(frozen, name, &value);
    verify(genesis().service, &Ed25519::default(), value).expect("valid signatures").into_inner()
}

#[test]
fn v4_proofs_decode_and_verify() {
    let (frozen, voters) = (Fixtures::of("v4", "proof"), genesis().configuration());
    frozen.check("genesis", &genesis(), Genesis::encode, |bytes| Genesis::decode(bytes.into()).unwrap());
    for (name, frame) in ["frame", "admin-frame"].into_iter().zip(frames()) {
        frozen.check(name, &frame, |frame| frame.as_bytes().to_vec(), |bytes| Frame::from_bytes(bytes.into()).unwrap());
    }
    frozen.check("body", &body(), |body| body.to_bytes().into(), |bytes| Body::from_bytes(&bytes.into()).unwrap());
    verify(genesis().service, &Ed25519::default(), body()).unwrap();

    check_signed(&frozen, "proposal", proposal(None));
    check_signed(&frozen, "repeated-proposal", proposal(Some(1)));
    check_signed(&frozen, "nil-prevote", vote(Step::Prevote, None));
    check_signed(&frozen, "precommit", vote(Step::Precommit, Some(block().hash())));
    check_signed(&frozen, "polka", certificate(&block(), Step::Prevote)).check_signers(&voters).unwrap();
    let CertifiedBlock { block, certificate } = check_signed(&frozen, "certified-block", certified_block());
    check_signed(&frozen, "certificate", certificate).check_decides(block.header(), &voters).unwrap();
    assert_eq!(History::new(&genesis()).extend(&check_signed(&frozen, "epoch-change", epoch_change())), Ok(true));
    assert_eq!(check_signed(&frozen, "evidence", evidence()).offender(), genesis().voters[2]);

    let SignedStatement { statement: stated, signature } = check_signed(&frozen, "statement", statement(1));
    let mut signatures = [signature, statement(3).signature];
    signatures.sort_by_key(|signature| signature.signer);
    for (index, name) in ["receipt", "receipt-of-last-frame"].into_iter().enumerate() {
        let receipt = replies().receipts(index, stated, &signatures).remove(0);
        check_signed(&frozen, name, receipt).check(&voters).unwrap();
    }
    frozen.finish();
}

#[test]
fn v4_requests_decode() {
    let frozen = Fixtures::of("v4", "request");
    let (session, client) = (SessionId { height: Height::new(7), index: 2 }, key(5).public_key());
    let capacity = Capacity { state_bytes: 2000, floor_bytes: 3000, table_bytes: 4000, disk_low: true };
    let change = |change| Request::ChangeMembers { change, epoch: Epoch::new(3) };
    for (name, request) in [
        ("command", Request::Command(Command::Execute { session, sequence: 5, acknowledged: 3, body: "body".into() })),
        ("keyed", Request::Keyed { session, sequence: 5, acknowledged: 3, key: "key".into(), body: "body".into() }),
        ("query", Request::Query("body".into())),
        ("events", Request::Events(3)),
        ("machine-status", Request::MachineStatus),
        ("client-keys", Request::ClientKeys),
        ("add-client-key", Request::AddClientKey(client)),
        ("revoke-client-key", Request::RevokeClientKey(client)),
        ("add-standby", change(Change::AddStandby { replica: client.replica_id() })),
        ("promote", change(Change::Promote { slot: Slot::new(5) })),
        ("remove", change(Change::Remove { slot: Slot::new(1) })),
        ("report-capacity", Request::ReportCapacity(capacity)),
    ] {
        frozen.check(name, &request, |it| it.encode().into(), |bytes| Request::decode(Bytes::from(bytes)).unwrap());
    }
    frozen.finish();
}

fn machine_status() -> MachineStatus {
    let code = |number| CodeUpload { id: CodeId([number; 32]), digest: Digest::of(&[number]), size: 1000 };
    let limits = CodeLimits { steps: 5000, memory_bytes: 2 << 20 };
    let deployment = Deployment {
        version: 2,
        active: Some(code(2)),
        limits,
        previous: Some(code(1)),
        staged: Some(StagedCode { upload: code(3), received: 500 }),
        failed: Some(FailedMigration { id: code(4).id, limits, failure: FailureCode::Trapped.into() }),
    };
    let feature_level = FeatureLevel::QUOTAS;
    MachineStatus { feature_level, deployment, last_event: 9, compacted_event: 2, timers: 3, idempotency_keys: 4 }
}

#[test]
fn v4_replies_decode() {
    let frozen = Fixtures::of("v4", "reply");
    let events = vec![MachineEvent { sequence: 4, topic: "topic".to_owned(), payload: "payload".into() }];
    check(&frozen, "event-page", &EventPage { compacted: 2, last: 9, events });
    let decode = |bytes: Vec<u8>| decode_machine_status(bytes.into()).unwrap();
    frozen.check("machine-status", &machine_status(), |status| encode_machine_status(status).into(), decode);
    for (name, code) in [
        ("not-authorized", FailureCode::NotAuthorized),
        ("superseded", FailureCode::Superseded),
        ("change-refused", FailureCode::ChangeRefused),
        ("too-many-keys", FailureCode::TooManyKeys),
    ] {
        let outcome = Outcome::Failed { failure: code.into() };
        frozen.check(name, &outcome, Outcome::encode, |bytes| Outcome::decode(bytes.into()).unwrap());
    }
    frozen.finish();
}
