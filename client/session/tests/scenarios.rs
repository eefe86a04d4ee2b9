//! Step-by-step tests of the session, one scenario each.

use bytes::Bytes;
use lockstep_session::{
    Action, Answer, AttemptId, Input, Operation, Options, Outcome, Refusal, RefusalKind, Rejection, Session, Target,
    Ticket, UnknownReason,
};
use lockstep_types::limits::SESSION_WINDOW;
use lockstep_types::{Command, Failure, Height, Outcome as LogOutcome, SessionId};

const ID: SessionId = SessionId { height: Height::new(7), index: 1 };
const DEADLINE: u64 = 10_000_000;

struct Sent {
    target: u32,
    id: AttemptId,
    operation: Operation,
}

/// A session and the actions that the test has not yet inspected.
struct Harness {
    session: Session,
    now: u64,
    sent: Vec<Sent>,
    completed: Vec<(u64, Outcome)>,
    closed: bool,
}

impl Harness {
    fn new(targets: u32) -> Self {
        let session = Session::new(Options::new([9; 16]));
        let mut harness = Harness { session, now: 1, sent: vec![], completed: vec![], closed: false };
        harness.step(Input::Targets((0..targets).map(Target).collect()));
        harness
    }

    /// Returns a harness whose session is open and has used sequence number 1.
    fn open(targets: u32) -> Self {
        let mut harness = Harness::new(targets);
        harness.submit(0);
        let open = harness.sent.pop().unwrap();
        harness.answer(&open, LogOutcome::SessionOpened { session: ID });
        let first = harness.sent.pop().unwrap();
        harness.reply(&first);
        harness.completed.clear();
        harness
    }

    fn step(&mut self, input: Input) {
        for action in self.session.step(self.now, input) {
            match action {
                Action::Send { target, id, operation, .. } => self.sent.push(Sent { target: target.0, id, operation }),
                Action::Complete { ticket, outcome } => self.completed.push((ticket.0, outcome)),
                Action::WakeAt(_) => {}
                Action::Closed => self.closed = true,
            }
        }
    }

    fn submit(&mut self, ticket: u64) {
        self.step(Input::Submit { ticket: Ticket(ticket), body: Bytes::from(ticket.to_string()), deadline: DEADLINE });
    }

    fn answer(&mut self, sent: &Sent, outcome: LogOutcome) {
        self.step(Input::Answered { id: sent.id, answer: Answer::Outcome(outcome) });
    }

    fn reply(&mut self, sent: &Sent) {
        self.answer(sent, LogOutcome::Replied { reply: Bytes::from_static(b"done") });
    }

    fn refuse(&mut self, sent: &Sent, kind: RefusalKind, never_proposed: bool, leader: Option<u32>) {
        let refusal = Refusal { kind, never_proposed, leader: leader.map(Target) };
        self.step(Input::Answered { id: sent.id, answer: Answer::Refused(refusal) });
    }

    fn wait(&mut self, micros: u64) {
        self.now += micros;
        self.step(Input::Tick);
    }

    fn take(&mut self) -> Vec<Sent> {
        std::mem::take(&mut self.sent)
    }

    fn outcomes(&mut self) -> Vec<(u64, Outcome)> {
        std::mem::take(&mut self.completed)
    }
}

/// Describes attempts by their sequence numbers. A resolve has the prefix `r`.
fn sequences(sent: &[Sent]) -> String {
    let names: Vec<String> = sent
        .iter()
        .map(|sent| match &sent.operation {
            Operation::Command(Command::Execute { sequence, .. }) => sequence.to_string(),
            Operation::Command(Command::Resolve { sequence, .. }) => format!("r{sequence}"),
            Operation::Command(Command::OpenSession { .. }) => "open".to_owned(),
            Operation::Command(Command::CloseSession { .. }) => "close".to_owned(),
            Operation::Command(Command::Plain { .. }) => "plain".to_owned(),
            Operation::Command(command) => command.to_string(),
            Operation::Read { .. } => "read".to_owned(),
        })
        .collect();
    names.join(" ")
}

fn nonce(sent: &Sent) -> [u8; 16] {
    match sent.operation {
        Operation::Command(Command::OpenSession { nonce }) => nonce,
        _ => panic!("not an open"),
    }
}

fn unknown(ticket: u64, reason: UnknownReason) -> (u64, Outcome) {
    (ticket, Outcome::Unknown { reason })
}

fn rejected(ticket: u64, reason: Rejection) -> (u64, Outcome) {
    (ticket, Outcome::Rejected { reason })
}

fn committed(ticket: u64) -> (u64, Outcome) {
    (ticket, Outcome::Committed { reply: Bytes::from_static(b"done") })
}

#[test]
fn reads_do_not_open_a_session() {
    let mut harness = Harness::new(3);
    harness.step(Input::SubmitRead { ticket: Ticket(1), body: Bytes::new(), deadline: DEADLINE });
    let sent = harness.take();
    assert_eq!(sequences(&sent), "read");
    harness.reply(&sent[0]);
    assert_eq!(harness.outcomes(), [committed(1)]);
}

#[test]
fn refused_open_is_retried_with_the_same_nonce() {
    let mut harness = Harness::new(3);
    harness.submit(1);
    let first = harness.take();
    harness.refuse(&first[0], RefusalKind::Unavailable, false, None);
    harness.wait(20_000);
    let second = harness.take();
    assert_eq!(nonce(&first[0]), nonce(&second[0]));
    assert_ne!(first[0].target, second[0].target);
}

#[test]
fn disconnect_resends_in_sequence_order() {
    let mut harness = Harness::open(3);
    (1..=5).for_each(|ticket| harness.submit(ticket));
    let sent = harness.take();
    assert_eq!(sequences(&sent), "2 3 4 5 6");
    harness.reply(&sent[2]);
    harness.step(Input::Disconnected { target: Target(sent[0].target), unsent: vec![] });
    let again = harness.take();
    assert_eq!(sequences(&again), "2 3 5 6");
    assert!(again.iter().all(|attempt| attempt.target != sent[0].target));
}

#[test]
fn reply_to_a_superseded_attempt_counts() {
    let mut harness = Harness::open(3);
    harness.submit(1);
    let sent = harness.take();
    harness.wait(1_100_000);
    assert_eq!(sequences(&harness.take()), "2");
    harness.reply(&sent[0]);
    assert_eq!(harness.outcomes(), [committed(1)]);
}

#[test]
fn only_the_first_leader_hint_skips_backoff() {
    let mut harness = Harness::open(3);
    harness.submit(1);
    let sent = harness.take();
    let leader = (sent[0].target + 1) % 3;
    harness.refuse(&sent[0], RefusalKind::Unavailable, true, Some(leader));
    let again = harness.take();
    assert_eq!((again.len(), again[0].target), (1, leader));
    harness.refuse(&again[0], RefusalKind::Unavailable, true, Some(sent[0].target));
    assert_eq!(sequences(&harness.take()), "", "the second hint in a row waits");
    harness.wait(20_000);
    let third = harness.take();
    assert_eq!((third.len(), third[0].target), (1, sent[0].target));
}

#[test]
fn hint_to_a_recently_failed_target_is_ignored() {
    let mut harness = Harness::open(3);
    harness.submit(1);
    let sent = harness.take();
    harness.step(Input::Disconnected { target: Target(sent[0].target), unsent: vec![] });
    let second = harness.take();
    harness.refuse(&second[0], RefusalKind::Unavailable, true, Some(sent[0].target));
    harness.wait(1_000_000);
    assert!(harness.take().iter().all(|attempt| attempt.target != sent[0].target));
}

#[test]
fn read_leaves_a_persistently_overloaded_replica() {
    let mut harness = Harness::new(3);
    harness.step(Input::SubmitRead { ticket: Ticket(1), body: Bytes::new(), deadline: DEADLINE });
    let mut asked = Vec::new();
    // The first replica refuses at 0 s, 1 s and 2 s. The fourth attempt goes elsewhere.
    for _ in 0..4 {
        let sent = harness.take();
        asked.push(sent[0].target);
        harness.refuse(&sent[0], RefusalKind::Overloaded, true, None);
        harness.wait(1_000_000);
    }
    assert!(asked[0] == asked[1] && asked[1] == asked[2] && asked[2] != asked[3], "{asked:?}");
}

#[test]
fn gap_resends_from_the_missing_sequence() {
    let mut harness = Harness::open(1);
    (1..=3).for_each(|ticket| harness.submit(ticket));
    let sent = harness.take();
    harness.refuse(&sent[0], RefusalKind::Overloaded, true, None);
    harness.answer(&sent[1], LogOutcome::Gap { expected: 2 });
    harness.answer(&sent[2], LogOutcome::Gap { expected: 2 });
    harness.wait(20_000);
    assert_eq!(sequences(&harness.take()), "2 3 4");
}

#[test]
fn gap_below_acknowledged_ends_the_session() {
    let mut harness = Harness::open(1);
    harness.submit(1);
    let sent = harness.take();
    harness.answer(&sent[0], LogOutcome::Gap { expected: 1 });
    assert_eq!(harness.outcomes(), [unknown(1, UnknownReason::Evicted)]);
    assert_eq!(harness.session.id(), None);
}

#[test]
fn full_window_holds_back_further_writes() {
    let mut harness = Harness::open(1);
    (1..=100).for_each(|ticket| harness.submit(ticket));
    let sent = harness.take();
    assert_eq!(sent.len() as u64, SESSION_WINDOW - 1);
    harness.reply(&sent[1]);
    assert_eq!(sequences(&harness.take()), "", "the first is not acknowledged");
    harness.reply(&sent[0]);
    assert_eq!(harness.take().len(), 2);
}

#[test]
fn request_never_sent_is_rejected_at_its_deadline() {
    let mut harness = Harness::new(0);
    harness.submit(1);
    harness.wait(DEADLINE);
    assert_eq!(harness.outcomes(), [rejected(1, Rejection::NeverProposed)]);
}

#[test]
fn unproposed_request_is_rejected_and_consumed() {
    let mut harness = Harness::open(1);
    harness.submit(1);
    let sent = harness.take();
    harness.refuse(&sent[0], RefusalKind::Overloaded, true, None);
    harness.now = DEADLINE;
    harness.step(Input::Tick);
    assert_eq!(harness.outcomes(), [rejected(1, Rejection::NeverProposed)]);
    assert_eq!(sequences(&harness.take()), "r2");
}

#[test]
fn possibly_proposed_request_is_unknown_then_resolved() {
    let mut harness = Harness::open(1);
    harness.submit(1);
    let sent = harness.take();
    harness.refuse(&sent[0], RefusalKind::Overloaded, false, None);
    harness.now = DEADLINE;
    harness.step(Input::Tick);
    assert_eq!(harness.outcomes(), [unknown(1, UnknownReason::Unconfirmed)]);
    let resolve = harness.take();
    assert_eq!(sequences(&resolve), "r2");

    harness.step(Input::Resolve { ticket: Ticket(1), deadline: DEADLINE + 1_000 });
    harness.wait(2_000);
    assert_eq!(harness.outcomes(), [unknown(1, UnknownReason::Unconfirmed)], "no answer yet");

    harness.step(Input::Resolve { ticket: Ticket(1), deadline: harness.now + 1_000 });
    harness.answer(&resolve[0], LogOutcome::Cancelled);
    assert_eq!(harness.outcomes(), [rejected(1, Rejection::Cancelled)]);
    harness.step(Input::Resolve { ticket: Ticket(1), deadline: harness.now + 1_000 });
    assert_eq!(harness.outcomes(), [rejected(1, Rejection::Cancelled)], "the result is kept");
    harness.step(Input::Forget { ticket: Ticket(1) });
    harness.step(Input::Resolve { ticket: Ticket(1), deadline: harness.now + 1_000 });
    assert_eq!(harness.outcomes(), [unknown(1, UnknownReason::Forgotten)]);
}

#[test]
fn failure_settles_a_write_or_a_read() {
    let (mut harness, failure) = (Harness::open(1), Failure::rejected("no"));
    harness.submit(1);
    harness.step(Input::SubmitRead { ticket: Ticket(2), body: Bytes::new(), deadline: DEADLINE });
    for sent in harness.take() {
        harness.answer(&sent, LogOutcome::Failed { failure: failure.clone() });
    }
    assert_eq!(harness.outcomes(), [1, 2].map(|it| rejected(it, Rejection::Failed { failure: failure.clone() })));
    harness.submit(3);
    let sent = harness.take();
    assert_eq!(sequences(&sent), "3", "the failure consumed its sequence number, and nothing is sent again");
    assert!(matches!(sent[0].operation, Operation::Command(Command::Execute { acknowledged: 2, .. })));
}

#[test]
fn resolve_reports_a_failure() {
    let (mut harness, failure) = (Harness::open(1), Failure::rejected("no"));
    harness.submit(1);
    harness.take();
    harness.wait(DEADLINE);
    assert_eq!(harness.outcomes(), [unknown(1, UnknownReason::Unconfirmed)]);
    let resolve = harness.take();
    harness.answer(&resolve[0], LogOutcome::Failed { failure: failure.clone() });
    harness.step(Input::Resolve { ticket: Ticket(1), deadline: harness.now + 1_000 });
    assert_eq!(harness.outcomes(), [rejected(1, Rejection::Failed { failure })]);
}

#[test]
fn unknown_outcome_does_not_block_later_requests() {
    let mut harness = Harness::open(1);
    harness.submit(1);
    harness.wait(DEADLINE);
    harness.take();
    harness.step(Input::Submit { ticket: Ticket(2), body: Bytes::new(), deadline: harness.now + DEADLINE });
    let sent = harness.take();
    assert_eq!(sequences(&sent), "3");
}

#[test]
fn request_on_a_lost_connection_is_unknown() {
    let mut harness = Harness::open(1);
    harness.submit(1);
    let sent = harness.take();
    harness.step(Input::Disconnected { target: Target(sent[0].target), unsent: vec![] });
    for attempt in harness.take() {
        harness.step(Input::Disconnected { target: Target(attempt.target), unsent: vec![attempt.id] });
    }
    harness.now = DEADLINE;
    harness.step(Input::Unsent { ids: harness.sent.iter().map(|sent| sent.id).collect() });
    assert_eq!(harness.outcomes(), [unknown(1, UnknownReason::Unconfirmed)]);
}

#[test]
fn request_never_written_to_any_connection_is_rejected() {
    let mut harness = Harness::open(1);
    harness.submit(1);
    let sent = harness.take();
    harness.step(Input::Disconnected { target: Target(sent[0].target), unsent: vec![sent[0].id] });
    harness.now = DEADLINE;
    let ids = harness.take().iter().map(|sent| sent.id).collect();
    harness.step(Input::Unsent { ids });
    assert_eq!(harness.outcomes(), [rejected(1, Rejection::NeverProposed)]);
}

#[test]
fn invalid_request_is_rejected_and_consumed() {
    let mut harness = Harness::open(1);
    harness.submit(1);
    let sent = harness.take();
    let answer = Answer::Invalid { reason: "too large".to_owned() };
    harness.step(Input::Answered { id: sent[0].id, answer });
    assert_eq!(harness.outcomes(), [rejected(1, Rejection::Invalid { reason: "too large".to_owned() })]);
    assert_eq!(sequences(&harness.take()), "r2");
}

/// Returns a session whose only write is at two replicas, and the ids of the original and the hedge.
fn hedged_write() -> (Harness, [AttemptId; 2]) {
    let mut harness = Harness::open(3);
    harness.submit(1);
    let original = harness.take()[0].id;
    harness.wait(300_000);
    let hedge = harness.take()[0].id;
    (harness, [original, hedge])
}

#[test]
fn invalid_request_is_rejected_although_it_was_hedged() {
    for first in [0, 1] {
        let (mut harness, ids) = hedged_write();
        for id in [ids[first], ids[1 - first]] {
            assert_eq!((harness.outcomes(), harness.take().len()), (vec![], 0));
            harness.step(Input::Answered { id, answer: Answer::Invalid { reason: "too large".to_owned() } });
        }
        assert_eq!(harness.outcomes(), [rejected(1, Rejection::Invalid { reason: "too large".to_owned() })]);
        assert_eq!(sequences(&harness.take()), "r2");
    }
}

#[test]
fn invalid_request_is_unknown_after_one_attempt_timeout_if_its_copy_stays_unanswered() {
    let (mut harness, [_, hedge]) = hedged_write();
    harness.step(Input::Answered { id: hedge, answer: Answer::Invalid { reason: "too large".to_owned() } });
    harness.wait(Options::new([0; 16]).attempt_timeout);
    assert!(harness.now < DEADLINE);
    assert_eq!(harness.outcomes(), [unknown(1, UnknownReason::Unconfirmed)]);
    assert_eq!(sequences(&harness.take()), "r2");
}

#[test]
fn eviction_moves_only_unsent_writes_to_a_new_session() {
    let mut harness = Harness::open(1);
    (1..=100).for_each(|ticket| harness.submit(ticket));
    let sent = harness.take();
    let in_flight = sent.len() as u64;
    harness.answer(&sent[0], LogOutcome::Evicted);
    let outcomes = harness.outcomes();
    assert_eq!(outcomes, (1..=in_flight).map(|ticket| unknown(ticket, UnknownReason::Evicted)).collect::<Vec<_>>());
    let open = harness.take();
    assert_eq!(sequences(&open), "open");

    // A late reply for the old session changes nothing.
    harness.reply(&sent[1]);
    assert_eq!(harness.outcomes(), []);
    harness.answer(&open[0], LogOutcome::SessionOpened { session: SessionId { height: Height::new(90), index: 0 } });
    let sent = harness.take();
    assert_eq!(sent.len() as u64, 100 - in_flight);
    assert!(sequences(&sent).starts_with("1 2 3"));
    harness.step(Input::Resolve { ticket: Ticket(1), deadline: harness.now + 1 });
    assert_eq!(harness.outcomes(), [unknown(1, UnknownReason::Evicted)]);
}

#[test]
fn eviction_while_idle_causes_no_unknown_outcome() {
    let mut harness = Harness::open(1);
    harness.wait(60_000_000);
    let deadline = harness.now + DEADLINE;
    harness.step(Input::Submit { ticket: Ticket(1), body: Bytes::new(), deadline });
    let open = harness.take();
    assert_eq!(sequences(&open), "open");
    harness.answer(&open[0], LogOutcome::SessionOpened { session: SessionId { height: Height::new(90), index: 0 } });
    let sent = harness.take();
    assert_eq!(sequences(&sent), "1");
    harness.reply(&sent[0]);
    assert_eq!(harness.outcomes(), [committed(1)]);
}

#[test]
fn idle_session_keeps_its_sequence_numbers() {
    let mut harness = Harness::open(1);
    harness.wait(60_000_000);
    let deadline = harness.now + DEADLINE;
    harness.step(Input::Submit { ticket: Ticket(1), body: Bytes::new(), deadline });
    let open = harness.take();
    harness.answer(&open[0], LogOutcome::SessionOpened { session: ID });
    assert_eq!(sequences(&harness.take()), "2");
}

#[test]
fn close_waits_for_requests_in_flight() {
    let mut harness = Harness::open(1);
    harness.submit(1);
    harness.step(Input::Close { deadline: DEADLINE });
    harness.submit(2);
    assert_eq!(harness.outcomes(), [rejected(2, Rejection::Closed)]);
    let sent = harness.take();
    assert_eq!(sequences(&sent), "2");
    harness.reply(&sent[0]);
    let close = harness.take();
    assert_eq!(sequences(&close), "close");
    harness.answer(&close[0], LogOutcome::SessionClosed);
    assert!(harness.closed);
}

#[test]
fn close_gives_up_at_its_deadline() {
    let mut harness = Harness::open(1);
    harness.submit(1);
    harness.step(Input::Close { deadline: 5_000_000 });
    harness.wait(5_000_000);
    assert_eq!(harness.outcomes(), [unknown(1, UnknownReason::Closed)]);
    assert!(harness.closed);
}

#[test]
fn preferred_target_takes_over_requests_in_flight() {
    let mut harness = Harness::open(2);
    (1..=3).for_each(|ticket| harness.submit(ticket));
    harness.take();
    harness.step(Input::Prefer { target: Target(77) });
    let sent = harness.take();
    assert_eq!(sequences(&sent), "2 3 4");
    assert!(sent.iter().all(|sent| sent.target == 77));
}
