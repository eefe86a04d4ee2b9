//! Tests of the state quota, and of the refusals for low disk space.

use std::num::NonZeroU64;

use lockstep_machine::{Sandbox, TIMER_RETRY_MS};
use lockstep_types::quota::ENTRY_OVERHEAD;
use lockstep_types::{Capacity, Command, Digest, FailureCode, FeatureLevel, Invalid, Outcome, SessionId};

use crate::script::*;

pub const RAISE: Command = Command::SetFeatureLevel { level: FeatureLevel::QUOTAS };
pub const AMPLE: Capacity = Capacity { state_bytes: 1 << 30, floor_bytes: 0, table_bytes: 1 << 30, disk_low: false };

pub fn set_quota(bytes: u64) -> Command {
    Command::SetQuota { bytes: NonZeroU64::new(bytes) }
}

pub fn open_session(service: &mut Sandbox) -> SessionId {
    match service.block(&[Command::OpenSession { nonce: [1; 16] }]).outcomes[0] {
        Outcome::SessionOpened { session } => session,
        ref outcome => panic!("unexpected outcome: {outcome}"),
    }
}

fn size(service: &Sandbox) -> u64 {
    service.executor().stats().state_bytes
}

fn outcome(service: &mut Sandbox, command: Command) -> Outcome {
    service.block(&[command]).outcomes.remove(0)
}

/// Returns a service that has run `script` and is now far above its quota.
fn overfull(script: &str) -> Sandbox {
    let mut service = service();
    assert_eq!(service.block(&[RAISE, plain(script), set_quota(1)]).outcomes[1], replied(""));
    service
}

#[test]
fn size_counts_keys_and_timers_and_survives_a_restore() {
    let mut service = service();
    service.block(&[plain("put a 123;put bb 1;put a 1234;put gone 1;delete gone;after 9 nothing;emit free event")]);
    service.block(&[plain("fill big 5000;after 9 count;fail"), keyed("free", "nothing")]);
    let expected = (5 + 3 + 2 * ENTRY_OVERHEAD) + 2 * (7 + ENTRY_OVERHEAD);
    assert_eq!(size(&service), expected);
    service.restart().unwrap();
    assert_eq!(size(&service), expected);
    service.block(&[plain("delete a;delete bb;cancel nothing")]);
    assert_eq!(size(&service), 0);
}

#[test]
fn state_grows_exactly_to_its_quota() {
    let mut service = service();
    let quota = 101 + ENTRY_OVERHEAD;
    let applied = service.block(&[RAISE, set_quota(quota), plain("fill a 101;emit lost x"), plain("fill a 100")]);
    assert_eq!(applied.outcomes[2..], [failed(FailureCode::QuotaExceeded), replied("")]);
    assert_eq!((size(&service), events(&service, 0)), (quota, Some(String::new())));
}

#[test]
fn state_above_its_quota_accepts_every_call_that_does_not_grow_it() {
    let mut service = overfull("put a 123;put b 123;put c 123");
    service.restart().unwrap();
    for script in ["put a 1234", "put d 1", "after 5 nothing", "delete a;fill d 4"] {
        assert_eq!(outcome(&mut service, plain(script)), failed(FailureCode::QuotaExceeded), "{script}");
    }
    for script in ["put a 456", "put a 4", "delete b;put d 789", "delete c;emit deleted c", "emit alone x"] {
        assert_eq!(outcome(&mut service, keyed(script, script)), replied(""), "{script}");
    }
    assert_eq!(contents(&service), "a=4 d=789");
    open_session(&mut service);
}

#[test]
fn explicit_quota_overrides_the_capacity_until_it_is_removed() {
    let mut service = service();
    service
        .block(&[RAISE, Command::SetCapacity { capacity: Capacity { state_bytes: 100, floor_bytes: 300, ..AMPLE } }]);
    let commands = [plain("fill a 50"), plain("fill b 50"), set_quota(1000), plain("fill b 50"), set_quota(0)];
    let outcomes = service.block(&commands).outcomes;
    assert_eq!([&outcomes[0], &outcomes[3]], [&replied(""); 2]);
    assert_eq!(outcomes[1], failed(FailureCode::QuotaExceeded));
    assert_eq!(service.executor().quota().bytes(), Some(300));
}

#[test]
fn timer_on_a_full_service_may_replace_itself_but_not_grow_the_state() {
    let mut service = overfull("after 10 after 9999 nothing;after 20 fill a 500");
    let failures: Vec<_> = service.advance(20).into_iter().flat_map(|applied| applied.failed_timers).collect();
    let [failure] = &failures[..] else { panic!("{failures:?}") };
    assert_eq!((&failure.name[..], failure.failure.code), (&b"fill a 500"[..], FailureCode::QuotaExceeded));
    service.block(&[set_quota(0)]);
    service.advance(TIMER_RETRY_MS);
    assert_eq!(service.query("a").map(|value| value.len()), Ok(500));
}

#[test]
fn migration_on_a_full_service_may_write_a_little() {
    let mut service = service_without_code();
    service.block(&[RAISE, set_quota(1)]);
    deploy(&mut service, "put schema 2").unwrap();
    assert_eq!(deploy(&mut service, "fill a 600000;fill b 600000"), Err(FailureCode::QuotaExceeded.into()));
}

#[test]
fn low_disk_refuses_growth_below_the_quota() {
    let mut service = service();
    let low = Command::SetCapacity { capacity: Capacity { disk_low: true, ..AMPLE } };
    let applied = service.block(&[RAISE, plain("put a 1"), low, plain("put b 1"), plain("delete a")]);
    assert_eq!(applied.outcomes[3..], [failed(FailureCode::DiskFull), replied("")]);
}

#[test]
fn refusal_is_final_but_never_hides_an_earlier_execution() {
    let mut service = service();
    service.block(&[RAISE]);
    let session = open_session(&mut service);
    let execute = |sequence| Command::Execute { session, sequence, acknowledged: 0, body: "count".into() };
    let refuse = |sequence| Command::RefuseExecute { session, sequence, acknowledged: 0 };
    let refuse_key = |key: &'static str| Command::RefuseIdempotent { key: key.into(), request: Digest::of(b"count") };
    let full = || failed(FailureCode::DiskFull);

    let applied = service.block(&[execute(1), refuse(1), refuse(2), execute(2), execute(3)]);
    assert_eq!(applied.outcomes, [replied("1"), replied("1"), full(), full(), replied("2")]);
    let applied = service.block(&[keyed("a", "count"), refuse_key("a"), refuse_key("b"), keyed("b", "count")]);
    assert_eq!(applied.outcomes, [replied("3"), replied("3"), full(), full()]);
}

#[test]
fn capacity_bounds_idempotency_keys_and_cached_replies() {
    let mut service = service();
    service.block(&[RAISE, Command::SetCapacity { capacity: Capacity { table_bytes: 1000, ..AMPLE } }]);
    let applied = service.block(&[keyed("a", "reply 1000"), keyed("b", "nothing")]);
    assert_eq!(applied.outcomes[1], failed(FailureCode::Busy));
    let session = open_session(&mut service);
    let execute = Command::Execute { session, sequence: 1, acknowledged: 0, body: "reply 1001".into() };
    assert_eq!(service.block(&[execute]).evicted, [session]);
}

#[test]
fn quota_commands_are_invalid_below_their_level() {
    let mut service = service();
    let applied = service.block(&[set_quota(1), Command::SetCapacity { capacity: AMPLE }, plain("put a 1")]);
    let malformed = Outcome::Invalid { reason: Invalid::Malformed };
    assert_eq!(applied.outcomes, [malformed.clone(), malformed, replied("")]);
}
