//! A signed session whose key the replicas do not know.

use std::sync::Arc;

use lockstep_proof::{AdminPin, Ed25519, SecretKey, Signer};
use lockstep_session::signed::{Hint, Response, SignedAction, SignedOptions, SignedSession};
use lockstep_session::{Input, Options, Outcome, Target, Ticket};
use lockstep_types::{FaultModel, Genesis, ServiceId};

fn session() -> SignedSession {
    let key = |number| SecretKey::from_seed([number; 32]);
    let genesis = Genesis {
        service: ServiceId::from_bytes([0; 16]),
        fault_model: FaultModel::Byzantine,
        voters: (1..=4).map(|number| key(number).public_key().replica_id()).collect(),
        machine: "KeyValue".to_owned(),
        sessions_max: Genesis::SESSIONS_MAX,
        reply_bytes_max: Genesis::REPLY_BYTES_MAX,
        snapshot_bytes: Genesis::SNAPSHOT_BYTES,
    };
    let genesis = AdminPin::seal(genesis, &key(0).public_key());
    let options = SignedOptions::new(Options::new([1; 16]), [2; 32]);
    SignedSession::new(&genesis, Arc::new(key(9)), Arc::new(Ed25519::default()), options)
}

/// Flushes the session, and tells it that the members have not changed.
fn flush(session: &mut SignedSession, now: u64) -> Vec<SignedAction> {
    let actions = session.flush(now);
    for action in &actions {
        if let SignedAction::FetchEpochs { target, number, .. } = *action {
            session.receive(now, target, Response::Epochs(number, Some(Vec::new())));
        }
    }
    actions
}

/// Submits a read, and returns the replica and a hint that refuses its frame.
fn read(session: &mut SignedSession, now: u64, ticket: u64) -> (Target, Response) {
    session.step(now, Input::SubmitRead { ticket: Ticket(ticket), body: "read".into(), deadline: u64::MAX / 2 });
    let sent = flush(session, now).into_iter().rev().find_map(|action| match action {
        SignedAction::Send { target, number, .. } => Some((target, Response::Hint(number, Hint::Unauthorized))),
        _ => None,
    });
    sent.expect("the read is sent at once")
}

#[test]
fn rejected_read_leaves_no_attempt_behind() {
    let mut session = session();
    session.step(0, Input::Targets((0..4).map(Target).collect()));
    let (first, hint) = read(&mut session, 0, 1);
    session.receive(0, first, hint);
    session.step(600_000, Input::Tick);
    flush(&mut session, 600_000);
    // The second read times out, so the hint for its first frame does not concern the current replica.
    let (second, late_hint) = read(&mut session, 600_000, 2);
    session.step(35_000_000, Input::Tick);
    session.step(35_600_000, Input::Tick);
    flush(&mut session, 35_600_000);
    let (third, hint) = read(&mut session, 35_600_000, 3);
    assert!(first != second && second != third);

    let is_rejection =
        |action: &&SignedAction| matches!(action, SignedAction::Complete { outcome: Outcome::Rejected { .. }, .. });
    assert_eq!(session.receive(35_600_000, second, late_hint).iter().filter(is_rejection).count(), 3);
    session.receive(35_600_000, third, hint);
    for now in [80_000_000, 81_000_000] {
        session.step(now, Input::Tick);
        assert!(session.flush(now).iter().all(|action| !matches!(action, SignedAction::Send { .. })));
    }
}
