//! Idempotency keys, and the feature level that enables them for the built-in machine.

use std::sync::Arc;

use lockstep_machine::{BLOCK_STEPS_MAX, ChunkSizes, KeyValue, Retention, Sandbox};
use lockstep_types::kv::{KvReply, KvRequest};
use lockstep_types::{Capacity, Command, Failure, FailureCode, FeatureLevel, Invalid, Outcome};

use crate::script::*;

/// Has space for two keys, which it keeps for at least one second and at most ten.
fn small_table() -> Sandbox {
    with_retention(Retention {
        key_bytes: 500,
        key_age_min: 1_000_000,
        key_age_max: 10_000_000,
        ..Retention::default()
    })
}

#[test]
fn retry_gets_the_first_reply() {
    let mut service = service();
    let applied = service.block(&[keyed("a", "count"), keyed("b", "count"), keyed("a", "count")]);
    assert_eq!((applied.outcomes, applied.answered_from_table), (vec![replied("1"), replied("2"), replied("1")], 1));
    service.restart().unwrap();
    assert_eq!(service.command(keyed("a", "count")).unwrap(), "1");
    assert_eq!(service.call("count").unwrap(), "3");
}

#[test]
fn retry_gets_the_first_failure() {
    let mut service = service();
    assert_eq!(service.command(keyed("a", "require x")), Err(Failure::rejected("x")));
    service.call("put x 1").unwrap();
    assert_eq!(service.command(keyed("a", "require x")), Err(Failure::rejected("x")));
}

#[test]
fn key_with_another_request_is_refused() {
    let mut service = service();
    let outcomes = service.block(&[keyed("a", "count"), keyed("a", "put x 1"), keyed("a", "count")]).outcomes;
    assert_eq!(outcomes, [replied("1"), failed(FailureCode::KeyReused), replied("1")]);
    assert!(service.query("x").is_err());
}

#[test]
fn request_that_did_not_run_keeps_its_key_free() {
    let mut service = service_without_code();
    assert_eq!(service.command(keyed("a", "count")), Err(FailureCode::NoCode.into()));
    deploy(&mut service, "nothing").unwrap();
    let outcomes = service.block(&[plain(&format!("work {BLOCK_STEPS_MAX}")), keyed("a", "count")]).outcomes;
    assert_eq!(outcomes[1], failed(FailureCode::Busy));
    assert_eq!(service.command(keyed("a", "count")).unwrap(), "1");
}

#[test]
fn full_table_refuses_new_keys_rather_than_forget_young_ones() {
    let mut service = small_table();
    service.block(&[keyed("a", "count"), keyed("b", "count")]);
    service.restart().unwrap();
    service.advance(999);
    assert_eq!(
        service.block(&[keyed("c", "count"), keyed("a", "count")]).outcomes,
        [failed(FailureCode::Busy), replied("1")]
    );
    service.advance(1);
    assert_eq!(service.block(&[keyed("c", "count"), keyed("b", "count")]).outcomes, [replied("3"), replied("2")]);
}

#[test]
fn key_is_forgotten_at_the_maximum_age() {
    let mut service = small_table();
    service.command(keyed("a", "count")).unwrap();
    service.advance(9_999);
    assert_eq!(service.command(keyed("a", "count")).unwrap(), "1");
    service.advance(1);
    assert_eq!(service.executor().machine_status().idempotency_keys, 0);
    assert_eq!(service.command(keyed("a", "count")).unwrap(), "2");
}

#[test]
fn key_lasts_two_minutes_in_a_full_table_and_otherwise_a_day() {
    for (key_bytes, minutes) in [(1, 2), (Retention::default().key_bytes, 24 * 60)] {
        let mut service = with_retention(Retention { key_bytes, ..Retention::default() });
        service.command(keyed("a", "count")).unwrap();
        for (milliseconds, is_kept) in [(minutes * 60_000 - 1, true), (1, false)] {
            service.advance(milliseconds);
            let outcomes = service.block(&[keyed("b", "count"), keyed("a", "count")]).outcomes;
            assert_eq!(outcomes[1] == replied("1"), is_kept, "{minutes} minutes: {outcomes:?}");
        }
    }
}

#[test]
fn built_in_machine_needs_a_feature_level_for_keys() {
    let mut service = Sandbox::new(Arc::new(KeyValue));
    let format = |service: &Sandbox| service.executor().freeze().chunks(ChunkSizes::default()).next().unwrap()[1];
    let put =
        Command::Idempotent { key: "k".into(), body: KvRequest::Put { key: "a".into(), value: "1".into() }.encode() };
    let malformed = Outcome::Invalid { reason: Invalid::Malformed };
    assert_eq!(
        service.block(&[Command::Tick { elapsed: 1 }, put.clone()]).outcomes,
        [malformed.clone(), malformed.clone()]
    );
    assert_eq!(format(&service), 1);

    let raise = Command::SetFeatureLevel { level: FeatureLevel::MACHINES };
    let applied = service.block(&[put.clone(), raise.clone(), put.clone(), put.clone()]);
    let written = Outcome::Replied { reply: KvReply::Written { version: 1 }.encode() };
    assert_eq!([&applied.outcomes[0], &applied.outcomes[2], &applied.outcomes[3]], [&malformed, &written, &written]);
    assert!(applied.snapshot_point);
    assert_eq!(format(&service), 2);

    service.restart().unwrap();
    let applied = service.block(&[raise, Command::SetFeatureLevel { level: FeatureLevel::BASE }, put]);
    assert_eq!(
        (applied.snapshot_point, &applied.outcomes[2]),
        (false, &written),
        "the level neither repeats nor falls"
    );
}

#[test]
#[should_panic(expected = "the service uses feature level 8, but this release supports only 7")]
fn level_of_a_later_release_makes_the_block_unavailable() {
    service().block(&[Command::SetFeatureLevel { level: FeatureLevel::new(8) }]);
}

#[test]
fn young_keys_grow_the_table_up_to_the_capacity() {
    let mut service = small_table();
    let fill = |service: &mut Sandbox| {
        (0..).take_while(|key| service.command(keyed(&format!("{key:02}"), "put a b")).is_ok()).count()
    };
    assert_eq!((fill(&mut service), service.executor().wanted_level()), (2, FeatureLevel::DEADLINES));
    for (table_bytes, keys) in [(1400, 5), (1 << 30, 21)] {
        service.block(&[LEVEL_5, Command::SetCapacity { capacity: Capacity { table_bytes, ..crate::quota::AMPLE } }]);
        assert_eq!(fill(&mut service), keys);
    }
    service.restart().unwrap();
    for (millis, keys) in [(999, 21), (1, 1)] {
        service.advance(millis);
        assert_eq!(service.executor().machine_status().idempotency_keys, keys);
    }
}
