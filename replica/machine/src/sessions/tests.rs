//! Tests of the session table, one for each case. `model` has the randomized tests.

use super::*;
use crate::testing::{Log, close, execute, open, replied, resolve};

const WINDOW: u64 = SESSION_WINDOW;

fn session(height: u64, index: u32) -> SessionId {
    SessionId { height: Height::new(height), index }
}

fn invalid(reason: Invalid) -> Outcome {
    Outcome::Invalid { reason }
}

#[test]
fn opens_in_one_block_get_different_ids() {
    // The id includes the index, so the sessions never share replies (counterexample "session-id-collision").
    let mut log = Log::new();
    let applied = log.block(&[open(1), open(2), execute(session(1, 1), 1, 0, "a"), execute(session(1, 0), 1, 0, "b")]);
    let opened = |index| Outcome::SessionOpened { session: session(1, index) };
    assert_eq!(applied.outcomes, [opened(0), opened(1), replied(0, "a"), replied(1, "b")]);
}

#[test]
fn open_with_same_nonce_returns_same_session() {
    // The nonce opens a new session only after the first one has ended.
    let mut log = Log::new();
    let applied = log.block(&[open(1), open(1)]);
    let first = Outcome::SessionOpened { session: session(1, 0) };
    assert_eq!(applied.outcomes, [first.clone(), first.clone()]);
    assert_eq!(log.one(open(1)), first);
    let applied = log.block(&[close(session(1, 0)), open(1)]);
    assert_eq!(applied.outcomes[1], Outcome::SessionOpened { session: session(3, 1) });
    assert_eq!(log.executor.stats().sessions, 1);
}

#[test]
fn retry_in_later_block_gets_cached_reply() {
    // The body of the retry is ignored.
    let mut log = Log::new();
    let id = log.open(1);
    let first = log.block(&[execute(id, 1, 0, "a")]);
    assert_eq!((first.executed, first.answered_from_table), (vec![(id, 1)], 0));
    let again = log.block(&[execute(id, 1, 0, "b")]);
    assert_eq!(again.outcomes, [replied(0, "a")]);
    assert_eq!((again.executed, again.answered_from_table), (vec![], 1));
}

#[test]
fn retry_in_same_block_executes_once() {
    let mut log = Log::new();
    let id = log.open(1);
    let applied = log.block(&[execute(id, 1, 0, "a"), execute(id, 1, 0, "a"), resolve(id, 1), execute(id, 2, 0, "b")]);
    assert_eq!(applied.outcomes, [replied(0, "a"), replied(0, "a"), replied(0, "a"), replied(1, "b")]);
    assert_eq!((applied.executed, applied.answered_from_table), (vec![(id, 1), (id, 2)], 2));
}

#[test]
fn reply_acknowledged_in_same_block_is_not_cached() {
    // An acknowledgement takes effect at once, even for a reply that the machine has not produced yet.
    let mut log = Log::new();
    let id = log.open(1);
    let applied = log.block(&[execute(id, 1, 0, "a"), execute(id, 2, 1, "b"), execute(id, 1, 0, "a")]);
    assert_eq!(applied.outcomes, [replied(0, "a"), replied(1, "b"), Outcome::AlreadyAcknowledged]);
    assert_eq!(log.executor.stats().reply_bytes, 9);
}

#[test]
fn request_before_close_in_same_block_gets_reply() {
    let mut log = Log::new();
    let id = log.open(1);
    let applied = log.block(&[execute(id, 1, 0, "a"), close(id), execute(id, 1, 0, "a")]);
    assert_eq!(applied.outcomes, [replied(0, "a"), Outcome::SessionClosed, Outcome::Evicted]);
    let stats = log.executor.stats();
    assert_eq!((stats.sessions, stats.reply_bytes, stats.executed), (0, 0, 1));
}

#[test]
fn request_after_gap_changes_nothing() {
    // The request is neither executed nor stored, and its acknowledgement is ignored.
    let mut log = Log::new();
    let id = log.open(1);
    assert_eq!(log.one(execute(id, 1, 0, "a")), replied(0, "a"));
    assert_eq!(log.one(execute(id, 3, 1, "c")), Outcome::Gap { expected: 2 });
    assert_eq!(log.one(execute(id, 1, 0, "a")), replied(0, "a"));
    assert_eq!(log.one(execute(id, 2, 0, "b")), replied(1, "b"));
    assert_eq!(log.one(execute(id, 3, 1, "c")), replied(2, "c"));
}

#[test]
fn request_beyond_window_needs_acknowledgement() {
    let mut log = Log::new();
    let id = log.open(1);
    for sequence in 1..=WINDOW {
        assert_eq!(log.one(execute(id, sequence, 0, "a")), replied(sequence - 1, "a"));
    }
    assert_eq!(log.one(execute(id, WINDOW + 1, 0, "b")), Outcome::OverWindow { limit: WINDOW });
    assert_eq!(log.one(execute(id, u64::MAX, 0, "b")), Outcome::OverWindow { limit: WINDOW });
    assert_eq!(log.one(execute(id, 1, 0, "a")), replied(0, "a"));
    assert_eq!(log.one(execute(id, WINDOW + 1, 1, "b")), replied(WINDOW, "b"));
}

#[test]
fn extreme_sequence_numbers_are_rejected() {
    // Nothing overflows, and a client cannot acknowledge requests that were never executed.
    let mut log = Log::new();
    let id = log.open(1);
    assert_eq!(log.one(execute(id, u64::MAX, u64::MAX - 1, "a")), Outcome::OverWindow { limit: WINDOW });
    assert_eq!(log.one(execute(id, 20, 19, "a")), Outcome::Gap { expected: 1 });
    assert_eq!(log.one(resolve(id, u64::MAX)), Outcome::Gap { expected: 1 });
    assert_eq!(log.one(execute(id, 1, 0, "a")), replied(0, "a"));
}

#[test]
fn acknowledged_request_is_not_executed_again() {
    let mut log = Log::new();
    let id = log.open(1);
    log.block(&[execute(id, 1, 0, "a"), execute(id, 2, 0, "b"), execute(id, 3, 2, "c")]);
    assert_eq!(log.one(execute(id, 1, 0, "a")), Outcome::AlreadyAcknowledged);
    assert_eq!(log.one(resolve(id, 2)), Outcome::AlreadyAcknowledged);
    assert_eq!(log.one(execute(id, 3, 0, "c")), replied(2, "c"));
    assert_eq!(log.executor.stats().reply_bytes, 9);
}

#[test]
fn retry_applies_its_acknowledgement() {
    let mut log = Log::new();
    let id = log.open(1);
    log.block(&[execute(id, 1, 0, "a"), execute(id, 2, 0, "b")]);
    assert_eq!(log.executor.stats().reply_bytes, 18);
    assert_eq!(log.one(execute(id, 2, 1, "b")), replied(1, "b"));
    assert_eq!(log.executor.stats().reply_bytes, 9);
}

#[test]
fn invalid_sequence_number_changes_nothing() {
    // A sequence number must be at least 1 and above the acknowledged one.
    let mut log = Log::new();
    let id = log.open(1);
    for command in [execute(id, 0, 0, "a"), execute(id, 1, 1, "a"), execute(id, 1, 7, "a"), resolve(id, 0)] {
        assert_eq!(log.one(command), invalid(Invalid::Sequence));
    }
    assert_eq!(log.one(execute(id, 1, 0, "a")), replied(0, "a"));
}

#[test]
fn resolve_of_executed_request_returns_reply() {
    let mut log = Log::new();
    let id = log.open(1);
    log.one(execute(id, 1, 0, "a"));
    let applied = log.block(&[resolve(id, 1)]);
    assert_eq!((applied.outcomes, applied.answered_from_table), (vec![replied(0, "a")], 1));
}

#[test]
fn resolve_cancels_missing_request_permanently() {
    // The request is not executed if it arrives late, but the next one is (counterexample "abandoned-request").
    let mut log = Log::new();
    let id = log.open(1);
    let applied = log.block(&[resolve(id, 1), execute(id, 1, 0, "a")]);
    assert_eq!((applied.outcomes, applied.answered_from_table), (vec![Outcome::Cancelled, Outcome::Cancelled], 1));
    assert_eq!(log.one(execute(id, 1, 0, "a")), Outcome::Cancelled);
    assert_eq!(log.one(resolve(id, 1)), Outcome::Cancelled);
    assert_eq!(log.one(execute(id, 2, 0, "b")), replied(0, "b"));
}

#[test]
fn resolve_after_gap_is_rejected() {
    // Cancelling it would skip the earlier requests, which could then never be executed.
    let mut log = Log::new();
    let id = log.open(1);
    assert_eq!(log.one(resolve(id, 2)), Outcome::Gap { expected: 1 });
    assert_eq!(log.one(execute(id, 1, 0, "a")), replied(0, "a"));
}

#[test]
fn resolve_beyond_full_window_advances_it() {
    // The lost request may have carried the acknowledgement that frees the window. Its sequence number implies that
    // acknowledgement. Rejecting the resolve would block the session permanently.
    let mut log = Log::new();
    let id = log.open(1);
    for sequence in 1..=WINDOW {
        log.one(execute(id, sequence, 0, "a"));
    }
    assert_eq!(log.one(resolve(id, WINDOW + 1)), Outcome::Cancelled);
    assert_eq!(log.one(execute(id, 1, 0, "a")), Outcome::AlreadyAcknowledged);
    assert_eq!(log.one(execute(id, 2, 0, "a")), replied(1, "a"));
    assert_eq!(log.executor.stats().reply_bytes, 9 * (WINDOW - 1));
}

#[test]
fn close_is_idempotent() {
    let mut log = Log::new();
    let id = log.open(1);
    assert_eq!(log.one(close(id)), Outcome::SessionClosed);
    assert_eq!(log.one(close(id)), Outcome::SessionClosed);
    assert_eq!(log.one(close(session(9, 0))), invalid(Invalid::UnknownSession));
}

#[test]
fn ended_and_unknown_sessions_are_distinguished() {
    // An id at or before the command's position has ended. A later id was never assigned.
    let mut log = Log::new();
    let id = log.open(1);
    log.one(close(id));
    assert_eq!(log.one(execute(id, 1, 0, "a")), Outcome::Evicted);
    assert_eq!(log.one(resolve(id, 1)), Outcome::Evicted);
    assert_eq!(log.one(execute(session(5, 0), 1, 0, "a")), Outcome::Evicted);
    assert_eq!(log.one(execute(session(6, 1), 1, 0, "a")), invalid(Invalid::UnknownSession));
    assert_eq!(log.one(resolve(session(8, 0), 1)), invalid(Invalid::UnknownSession));
}

#[test]
fn eviction_by_count_is_lru() {
    // A retry counts as use, and a rejected request does not.
    let mut log = Log::with_limits(3, 1000);
    let ids = [log.open(1), log.open(2), log.open(3)];
    log.block(&[execute(ids[1], 1, 0, "a"), execute(ids[0], 1, 0, "a"), execute(ids[2], 1, 0, "a")]);
    log.block(&[execute(ids[1], 1, 0, "a"), execute(ids[0], 3, 0, "a")]);
    let applied = log.block(&[open(4)]);
    assert_eq!(applied.evicted, [ids[0]]);
    assert_eq!(log.one(execute(ids[0], 1, 0, "a")), Outcome::Evicted);
    assert_eq!(log.one(execute(ids[2], 1, 0, "a")), replied(2, "a"));
    assert_eq!(log.executor.stats().evictions, 1);
}

#[test]
fn eviction_waits_for_the_end_of_the_block() {
    // A block that exceeds the limit still executes the requests of all its sessions.
    let mut log = Log::with_limits(1, 1000);
    let id = log.open(1);
    let applied = log.block(&[open(2), execute(id, 1, 0, "a"), open(3), execute(session(2, 0), 1, 0, "b")]);
    assert_eq!(applied.outcomes[1], replied(0, "a"));
    assert_eq!(applied.outcomes[3], replied(1, "b"));
    assert_eq!(applied.evicted, [id, session(2, 0)]);
    assert_eq!(log.one(execute(session(2, 2), 1, 0, "c")), replied(2, "c"));
}

#[test]
fn eviction_during_open_storm_spares_active_sessions() {
    // Unused sessions evict each other, oldest first (counterexample "session-storm").
    let mut log = Log::with_limits(8, 1000);
    let ids: Vec<SessionId> = (1..=7).map(|nonce| log.open(nonce)).collect();
    ids.iter().for_each(|id| assert!(matches!(log.one(execute(*id, 1, 0, "a")), Outcome::Replied { .. })));
    let applied = log.block(&(20..60).map(open).collect::<Vec<_>>());
    let height = log.executor.applied().get();
    assert_eq!(applied.evicted, (0..39).map(|index| session(height, index)).collect::<Vec<_>>());
    ids.iter().for_each(|id| assert!(matches!(log.one(execute(*id, 2, 1, "a")), Outcome::Replied { .. })));
}

#[test]
fn eviction_of_abandoned_sessions_admits_new_one() {
    // The new session also survives until its first request.
    let mut log = Log::with_limits(4, 1000);
    let ids: Vec<SessionId> = (1..=4).map(|nonce| log.open(nonce)).collect();
    ids.iter().for_each(|id| assert!(matches!(log.one(execute(*id, 1, 0, "a")), Outcome::Replied { .. })));
    let applied = log.block(&[open(9)]);
    assert_eq!(applied.evicted, [ids[0]]);
    log.block(&[]);
    assert_eq!(log.one(execute(session(9, 0), 1, 0, "b")), replied(4, "b"));
}

#[test]
fn eviction_by_reply_bytes_is_lru() {
    // The limit applies to all sessions together. Unused sessions have no replies and are kept.
    let mut log = Log::with_limits(8, 30);
    let ids = [log.open(1), log.open(2), log.open(3)];
    log.block(&[execute(ids[1], 1, 0, "aa"), execute(ids[0], 1, 0, "bb"), execute(ids[0], 2, 0, "cc")]);
    assert_eq!(log.executor.stats().reply_bytes, 30);
    let applied = log.block(&[execute(ids[0], 3, 0, "")]);
    assert_eq!(applied.evicted, []);
    let applied = log.block(&[execute(ids[0], 4, 0, "d")]);
    assert_eq!(applied.evicted, [ids[1]]);
    let stats = log.executor.stats();
    assert_eq!((stats.sessions, stats.reply_bytes), (2, 29));
}

#[test]
fn eviction_with_zero_limits_still_replies() {
    let mut log = Log::with_limits(0, 0);
    let applied = log.block(&[open(1), execute(session(1, 0), 1, 0, "a")]);
    assert_eq!(applied.outcomes[1], replied(0, "a"));
    assert_eq!(applied.evicted, [session(1, 0)]);
    let stats = log.executor.stats();
    assert_eq!((stats.sessions, stats.reply_bytes), (0, 0));
}
