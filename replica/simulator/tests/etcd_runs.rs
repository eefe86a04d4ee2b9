//! Seeds with the etcd machine, and tests that its checkers reject wrong histories.

use bytes::Bytes;
use lockstep_etcd::{Operation, Request, pb};
use lockstep_simulator::checkers::etcd::EtcdChecker;
use lockstep_simulator::{Counters, Scenario, Violation, run, try_without};

/// The test runs more than the minimum number of seeds only while a case has not occurred.
const SEEDS_MIN: u64 = 20;
const SEEDS_MAX: u64 = 200;
const SECOND: u64 = 1_000_000;

#[test]
fn seeds_pass_and_reach_every_case() {
    let mut counters = Counters::default();
    for seed in 0..SEEDS_MAX {
        let report = try_without(seed, Scenario::Etcd, &[]);
        assert_eq!(report.failure.map(|failure| failure.violation), None, "make simulate SEED={seed} ETCD=1");
        counters.merge(&report.counters);
        if seed + 1 >= SEEDS_MIN && counters.missing(Scenario::Etcd).is_empty() {
            break;
        }
    }
    assert_eq!(counters.missing(Scenario::Etcd), [], "{SEEDS_MAX} seeds never caused these events");
}

#[test]
fn same_seed_gives_the_same_trace() {
    assert_eq!(run(1, Scenario::Etcd, false).digest, run(1, Scenario::Etcd, false).digest);
}

fn execute(checker: &mut EtcdChecker, request: Request) {
    checker.execute(&request, checker.now(), &mut Counters::default()).expect("the request succeeds");
}

fn put_all(keys: &[&'static str]) -> Request {
    let put = |key: &&'static str| Operation::RequestPut(pb::PutRequest { key: (*key).into(), ..Default::default() });
    let success = keys.iter().map(|key| pb::RequestOp { request: Some(put(key)) }).collect();
    Request::Operation(Operation::RequestTxn(pb::TxnRequest { success, ..Default::default() }))
}

/// Returns a history that creates `a` in revision 2, `b` and `c` in revision 3, and `d` in revision 4.
fn history() -> EtcdChecker {
    let mut checker = EtcdChecker::new(0);
    [&["a"][..], &["b", "c"], &["d"]].into_iter().for_each(|keys| execute(&mut checker, put_all(keys)));
    checker
}

fn watch_from(start_revision: i64) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: "a".into(), range_end: "z".into(), start_revision, ..Default::default() }
}

/// Checks a response with the events of these keys of [`history`].
fn receive(from: i64, keys: &str, revision: i64) -> Result<i64, &'static str> {
    let event = |key: u8| {
        let mod_revision = [2, 3, 3, 4][usize::from(key - b'a')];
        let (key, create_revision) = (Bytes::from(vec![key]), mod_revision);
        let kv = pb::KeyValue { key, create_revision, mod_revision, version: 1, ..Default::default() };
        pb::Event { kv: Some(kv), ..Default::default() }
    };
    let header = Some(pb::ResponseHeader { revision, ..Default::default() });
    let response = pb::WatchResponse { header, events: keys.bytes().map(event).collect(), ..Default::default() };
    property(history().check_events(&watch_from(from), &response))
}

fn property<T>(result: Result<T, Violation>) -> Result<T, &'static str> {
    result.map_err(|violation| violation.property)
}

#[test]
fn complete_responses_are_accepted() {
    assert_eq!(receive(2, "abcd", 4), Ok(5));
    assert_eq!(receive(3, "bc", 3), Ok(4));
    assert_eq!(receive(5, "", 4), Ok(5));
}

#[test]
fn gaps_duplicates_and_wrong_orders_are_rejected() {
    for (from, keys) in [(2, "ad"), (2, "bcd"), (3, "abcd"), (2, "abcdd"), (2, "acbd")] {
        assert_eq!(receive(from, keys, 4), Err("watches have no gap or duplicate"), "{keys} from revision {from}");
    }
    assert_eq!(receive(5, "", 3), Err("watches have no gap or duplicate"));
}

#[test]
fn split_revision_is_rejected() {
    assert_eq!(receive(2, "ab", 3), Err("a revision is never split"));
}

#[test]
fn progress_beyond_an_undelivered_event_is_rejected() {
    for (from, keys, revision) in [(4, "", 4), (2, "abc", 4), (5, "", 5)] {
        assert_eq!(receive(from, keys, revision), Err("progress never runs ahead"), "{keys} from revision {from}");
    }
}

#[test]
fn cancellation_needs_a_compacted_revision() {
    let mut checker = history();
    execute(&mut checker, Request::Compact { revision: 3 });
    assert_eq!(checker.check_cancellation(&watch_from(2), 3), Ok(()));
    for (from, compact_revision) in [(3, 3), (3, 4)] {
        let result = checker.check_cancellation(&watch_from(from), compact_revision);
        assert_eq!(property(result), Err("only compaction cancels a watch"));
    }
}

/// Grants a lease of two seconds and lets time pass. Then commits the ticks that expire the lease.
fn expire(with_leader: u64, without_leader: u64) -> Result<(), &'static str> {
    let mut checker = EtcdChecker::new(0);
    execute(&mut checker, Request::Grant { id: 1, ttl: 2 });
    checker.pass(with_leader, true);
    checker.pass(without_leader, false);
    property((0..5).try_for_each(|_| checker.tick(SECOND / 2, &mut Counters::default())))
}

#[test]
fn early_expiry_is_rejected() {
    assert_eq!(expire(2_500_000, 0), Ok(()));
    assert_eq!(expire(2_499_000, 0), Err("no lease expires early"));
    assert_eq!(expire(2_499_000, 60 * SECOND), Err("an outage expires no lease"));
}
