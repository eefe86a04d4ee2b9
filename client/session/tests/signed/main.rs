//! Tests of the signed session against the real executor and a replica that lies.

mod harness;
mod old_epochs;
mod overload;
mod service;

use std::sync::atomic::Ordering;

use bytes::Bytes;
use harness::{Harness, Sent, committed, write};
use lockstep_proof::{Frame, ProofError, Receipt, Replies, Request, Signer};
use lockstep_session::signed::{Hint, InvalidReceipt, Response, Submission};
use lockstep_session::{Input, Outcome, Rejection, Target, Ticket, UnknownReason};
use lockstep_types::{
    Block, BlockHeader, Command, Digest, Epoch, FailureCode, Height, Invalid, LogTime, Outcome as LogOutcome,
    ServiceId, View,
};
use service::{ADMIN, CLIENT, key, signatures};

fn unknown(reason: UnknownReason) -> Outcome {
    Outcome::Unknown { reason }
}

fn not_authorized() -> Outcome {
    Outcome::Rejected { reason: Rejection::Failed { failure: FailureCode::NotAuthorized.into() } }
}

fn read() -> Submission {
    Submission::Read(Request::Query(Bytes::new()))
}

fn reply(text: &'static str) -> LogOutcome {
    LogOutcome::Replied { reply: text.into() }
}

/// Returns receipts from one block with any outcome, which replicas 1 to 3 have signed.
fn attest(service: ServiceId, sent: &[&Sent], epoch: Epoch, outcome: LogOutcome) -> Vec<Receipt> {
    let frames: Vec<Frame> = sent.iter().map(|sent| sent.frame.clone()).collect();
    let replies = Replies::new(&frames, &vec![outcome; frames.len()]);
    let (view, height, parent, log_time) = (View::ZERO, Height::new(9), Digest::ZERO, LogTime::from_millis(0));
    let header = BlockHeader { service, epoch, view, height, parent, body: parent, log_time, change: None };
    let statement = replies.statement(&Block::new(header, Bytes::new()), Digest::ZERO);
    let signatures = signatures(service, statement, &[1, 2, 3]);
    (0..frames.len()).flat_map(|index| replies.receipts(index, statement, &signatures)).collect()
}

#[test]
fn concurrent_requests_share_a_frame() {
    let mut harness = Harness::new(ADMIN).opened();
    (1..=50).for_each(|ticket| harness.write(ticket));
    let sent = harness.next();
    assert_eq!(sent.frame.requests().len(), 50);
    harness.serve(&sent);
    assert_eq!(harness.outcomes, (1..=50).map(|ticket| (ticket, committed(ticket + 1))).collect());
}

#[test]
fn receipts_of_one_block_share_the_check_of_their_signatures() {
    let mut harness = Harness::new(ADMIN);
    let sent = [1, 2].map(|ticket| {
        harness.submit(ticket, read(), 1_000_000);
        harness.next()
    });
    let receipts = attest(harness.service.genesis.service, &sent.each_ref(), Epoch::FIRST, reply("0"));
    sent.iter().zip(&receipts).for_each(|(sent, receipt)| harness.show(sent, receipt));
    assert_eq!(harness.outcomes, [(1, committed(0)), (2, committed(0))].into());
    assert_eq!(harness.verifier.1.load(Ordering::Relaxed), 3);
}

#[test]
fn invalid_receipt_is_reported_and_moves_the_session() {
    type Forgery = fn(&mut Receipt, ServiceId);
    let count = |found, needed| ProofError::SignatureCount { found, needed }.into();
    let stranger = ProofError::NotVoter { replica: key(9).public_key().replica_id(), epoch: Epoch::FIRST };
    let forgeries: [(Forgery, InvalidReceipt); 12] = [
        (|it, _| it.replies[0].outcome = reply("7"), ProofError::Replies.into()),
        (|it, _| it.path.push(it.frame), ProofError::Replies.into()),
        (|it, _| it.signatures[0].bytes[0] ^= 1, ProofError::Signature.into()),
        (|it, _| it.signatures[0] = it.signatures[1], ProofError::SignerOrder.into()),
        (|it, _| it.signatures.truncate(1), count(1, 2)),
        (|it, service| it.signatures = signatures(service, it.statement, &[1, 2, 3, 4]), count(4, 3)),
        (|it, service| it.signatures = signatures(service, it.statement, &[1, 9]), stranger.into()),
        (
            |it, _| it.signatures = signatures(ServiceId::from_bytes([1; 16]), it.statement, &[1, 2]),
            ProofError::Signature.into(),
        ),
        (|it, _| it.replies.clear(), InvalidReceipt::OtherRequests),
        (|it, _| it.replies.push(it.replies[0].clone()), InvalidReceipt::OtherRequests),
        (|it, _| it.offset = 1, InvalidReceipt::OtherRequests),
        (|it, _| it.statement.epoch = Epoch::new(9), InvalidReceipt::UnprovenEpoch(Epoch::new(9))),
    ];
    let mut harness = Harness::new(ADMIN).opened();
    for (ticket, (forge, expected)) in (1..).zip(forgeries) {
        harness.write(ticket);
        let sent = harness.next();
        let mut receipt = harness.execute(&sent);
        forge(&mut receipt, harness.service.genesis.service);
        harness.show(&sent, &receipt);
        assert_eq!(std::mem::take(&mut harness.invalid), [expected]);
        assert!(harness.outcomes.is_empty());
        assert_eq!((harness.serve_until(ticket), harness.service.executed()), (committed(ticket + 1), ticket + 1));
        assert_ne!(harness.session.session().target(), Some(sent.target));
        harness.now += 3_000_000;
    }
}

#[test]
fn receipt_of_an_earlier_equal_read_is_refused() {
    let mut harness = Harness::new(ADMIN);
    harness.submit(1, read(), 1_000_000);
    let first = harness.next();
    let stale = harness.execute(&first);
    harness.show(&first, &stale);
    let mut harness = harness.opened();
    harness.submit(2, read(), 1_000_000);
    let second = harness.next();
    harness.show(&second, &stale);
    let third = harness.next();
    harness.receive(third.target, Response::Receipt(third.number, Bytes::from_static(b"junk")));
    assert!(matches!(harness.invalid[..], [InvalidReceipt::OtherRequests, InvalidReceipt::Malformed(_)]));
    assert_eq!(harness.serve_until(2), committed(1));
}

#[test]
fn session_follows_the_membership_and_never_goes_back() {
    let mut harness = Harness::new(ADMIN);
    harness.service.replace_voter();
    let mut harness = harness.opened();
    assert_eq!((harness.session.history().newest().epoch(), &harness.invalid[..]), (Epoch::new(4), &[][..]));

    let removed = ProofError::NotVoter { replica: key(1).public_key().replica_id(), epoch: Epoch::new(4) };
    harness.write(1);
    for (epoch, expected) in [(1, ProofError::Epoch { found: Epoch::FIRST, expected: Epoch::new(4) }), (4, removed)] {
        let sent = harness.next();
        harness.show(&sent, &attest(harness.service.genesis.service, &[&sent], Epoch::new(epoch), reply("7"))[0]);
        assert_eq!(harness.invalid.pop(), Some(expected.into()));
    }
    assert_eq!(harness.serve_until(1), committed(2));
}

#[test]
fn refused_write_is_unknown_because_it_can_still_be_executed() {
    for hint in [Hint::Unavailable, Hint::Foreign, Hint::Unauthorized] {
        let mut harness = Harness::new(ADMIN).opened();
        harness.submit(1, write(), 1);
        let sent = harness.next();
        harness.hint(&sent, hint);
        harness.wake();
        assert_eq!(harness.outcomes.remove(&1), Some(unknown(UnknownReason::Unconfirmed)));
        harness.execute(&sent);
        harness.step(Input::Resolve { ticket: Ticket(1), deadline: 10_000_000 });
        assert_eq!(harness.serve_until(1), committed(2));
    }
}

#[test]
fn receipt_of_one_execution_does_not_hide_another() {
    let outcomes = [
        (LogOutcome::Gap { expected: 2 }, committed(2)),
        (LogOutcome::OverWindow { limit: 64 }, committed(2)),
        (LogOutcome::Gap { expected: 1 }, unknown(UnknownReason::Evicted)),
        (LogOutcome::Evicted, unknown(UnknownReason::Evicted)),
        (LogOutcome::AlreadyAcknowledged, unknown(UnknownReason::Forgotten)),
        (LogOutcome::Invalid { reason: Invalid::UnknownSession }, unknown(UnknownReason::Unconfirmed)),
    ];
    for (shown, expected) in outcomes {
        let mut harness = Harness::new(ADMIN).opened();
        harness.write(1);
        let sent = harness.next();
        harness.execute(&sent);
        harness.show(&sent, &attest(harness.service.genesis.service, &[&sent], Epoch::FIRST, shown)[0]);
        assert_eq!((harness.serve_until(1), harness.invalid.len()), (expected, 0));
        harness.write(2);
        assert_eq!(harness.serve_until(2), committed(3));
    }
}

#[test]
fn revocation_leaves_a_sent_write_unknown_and_rejects_the_next() {
    let mut harness = Harness::new(CLIENT);
    harness.service.admin(Request::AddClientKey(key(CLIENT).public_key()));
    let mut harness = harness.opened();
    harness.write(1);
    let sent = harness.next();
    harness.execute(&sent);
    harness.service.admin(Request::RevokeClientKey(key(CLIENT).public_key()));
    harness.serve(&sent);
    assert_eq!(harness.outcomes.remove(&1), Some(unknown(UnknownReason::Unauthorized)));
    harness.write(2);
    assert_eq!(harness.serve_until(2), not_authorized());
    harness.service.admin(Request::AddClientKey(key(CLIENT).public_key()));
    harness.write(3);
    assert_eq!(harness.serve_until(3), committed(3));
}

#[test]
fn key_is_unauthorized_after_hints_from_more_than_f_replicas_or_from_all() {
    for (targets, hints) in [(4, 2), (1, 1)] {
        let mut harness = Harness::new(CLIENT);
        harness.step(Input::Targets((0..targets).map(Target).collect()));
        harness.write(1);
        harness.submit(2, read(), 10_000_000);
        for _ in 0..hints {
            assert!(harness.outcomes.is_empty());
            let sent = harness.next();
            harness.hint(&sent, Hint::Unauthorized);
        }
        assert_eq!(harness.outcomes, [(1, not_authorized()), (2, not_authorized())].into());
    }
}

#[test]
fn aliases_of_one_replica_cannot_call_the_key_unauthorized() {
    let mut harness = Harness::new(CLIENT);
    harness.session.set_suggested((0..4).map(Target).collect());
    harness.write(1);
    for _ in 0..3 {
        let sent = harness.next();
        harness.hint(&sent, Hint::Unauthorized);
    }
    assert!(harness.outcomes.is_empty());
}

#[test]
fn first_replica_to_connect_cannot_call_the_key_unauthorized() {
    let mut harness = Harness::new(CLIENT);
    harness.step(Input::Targets(vec![Target(0)]));
    harness.session.set_connecting(true);
    harness.write(1);
    for _ in 0..3 {
        let sent = harness.next();
        harness.hint(&sent, Hint::Unauthorized);
    }
    assert!(harness.outcomes.is_empty());
}

#[test]
fn no_replica_holds_the_session() {
    let faults: [fn(&mut Harness, &Sent); 3] = [
        |harness, sent| harness.hint(sent, Hint::Unavailable),
        // The replica is silent, and the caller gives up before the attempt times out.
        |harness, _| harness.wake(),
        |harness, sent| {
            harness.now += 450_000;
            harness.serve(sent);
        },
    ];
    for fault in faults {
        let mut harness = Harness::new(ADMIN);
        harness.submit(1, read(), 500_000);
        let sent = harness.next();
        fault(&mut harness, &sent);
        harness.step(Input::Prefer { target: sent.target });
        harness.submit(2, read(), 500_000);
        while !harness.outcomes.contains_key(&2) {
            let next = harness.next();
            if next.target != sent.target {
                harness.serve(&next);
            }
        }
        assert_eq!(harness.outcomes[&2], committed(0));
    }
}

#[test]
fn slow_service_does_not_make_the_session_wander() {
    let (mut harness, mut targets, mut probes) = (Harness::new(ADMIN), Vec::new(), 0);
    for ticket in 0..40 {
        harness.submit(ticket, read(), 10_000_000);
        let frames = harness.take_sent();
        harness.now += 300_000;
        frames.iter().for_each(|sent| harness.serve(sent));
        targets.push(frames[0].target);
        probes += frames.len() - 1;
    }
    targets.dedup();
    assert_eq!(targets.len(), 1);
    assert!((3..=8).contains(&probes), "the other replicas got {probes} probes");
}

#[test]
fn admin_request_goes_above_the_last_number_and_leaves_no_valid_frame_behind() {
    let (mut harness, client) = (Harness::new(ADMIN), key(CLIENT).public_key());
    let snapshot = [Request::Command(Command::Snapshot).encode()];
    harness
        .service
        .execute(&Frame::sign(harness.service.genesis.service, &key(ADMIN), [0; 16], 900, &snapshot).unwrap());
    harness.submit(1, Submission::Admin { request: Request::AddClientKey(client), sequence: 5 }, 10_000_000);
    let superseded = harness.next();
    harness.serve(&superseded);
    let withheld = [harness.next(), harness.next()];
    assert_eq!(harness.serve_until(1), Outcome::Committed { reply: Bytes::new() });
    assert_eq!(harness.service.executor.client_keys().collect::<Vec<_>>(), [client]);

    harness.service.admin(Request::RevokeClientKey(client));
    withheld.iter().for_each(|sent| drop(harness.execute(sent)));
    assert_eq!(harness.service.executor.client_keys().count(), 0);
}

#[test]
fn unconfirmed_admin_request_is_unknown() {
    let mut harness = Harness::new(ADMIN);
    harness.submit(1, Submission::Admin { request: Request::Command(Command::Snapshot), sequence: 1 }, 1);
    harness.next();
    harness.wake();
    assert_eq!(harness.outcomes[&1], unknown(UnknownReason::Forgotten));
}
