//! Keys and events that use the spare part of the quota.

use lockstep_machine::{Export, Retention, Sandbox};
use lockstep_types::control::Control;
use lockstep_types::retention::RetentionPeriods;
use lockstep_types::source::Source;
use lockstep_types::{Capacity, Command, FeatureLevel, ImportReply};

use crate::quota::{AMPLE, set_quota};
use crate::script::*;

const HOUR: u32 = 3600;

/// Has fixed space for two keys and two events.
fn cramped(level: FeatureLevel, quota_bytes: u64) -> Sandbox {
    let mut service = with_retention(Retention { key_bytes: 600, event_bytes: 400, ..Retention::default() });
    service.raise_level(level);
    service.block(&[Command::SetCapacity { capacity: AMPLE }, set_quota(quota_bytes)]);
    service
}

fn keep(service: &mut Sandbox, key_seconds: u32, event_seconds: u32) {
    service.control(&Control::SetRetention(RetentionPeriods::new(key_seconds, event_seconds))).unwrap();
}

fn wait(service: &mut Sandbox, seconds: u32) {
    service.advance(u64::from(seconds) * 1000);
}

/// Adds a key and an event in each of so many minutes.
fn work(service: &mut Sandbox, minutes: u32) {
    for _ in 0..minutes {
        let key = service.executor().applied().to_string();
        service.command(keyed(&key, "emit topic payload")).unwrap();
        wait(service, 60);
    }
}

/// Returns the numbers of keys and of events.
fn kept(service: &Sandbox) -> (u64, u64) {
    let status = service.executor().machine_status();
    (status.idempotency_keys, status.last_event - status.compacted_event)
}

fn is_cut_short(service: &Sandbox) -> (bool, bool) {
    let tables = service.executor().tables();
    (tables.keys.is_cut_short(), tables.events.is_cut_short())
}

pub fn with_marks() -> Sandbox {
    let mut service = service();
    service.raise_level(FeatureLevel::DEADLINES);
    keep(&mut service, 2 * HOUR, HOUR);
    work(&mut service, 3);
    service
}

#[test]
fn keys_last_a_day_from_level_6_on() {
    for (level, keys, is_short) in [(FeatureLevel::CLOCKS, 2, true), (FeatureLevel::DEADLINES, 100, false)] {
        let mut service = cramped(level, 1 << 20);
        work(&mut service, 100);
        assert_eq!((kept(&service).0.min(100), is_cut_short(&service).0), (keys, is_short), "{level}");
        wait(&mut service, 24 * HOUR);
        assert_eq!(kept(&service).0, 0);
    }
}

#[test]
fn both_last_for_their_periods_through_restarts() {
    let mut service = cramped(FeatureLevel::DEADLINES, 1 << 20);
    keep(&mut service, HOUR / 2, HOUR);
    for _ in 0..10 {
        work(&mut service, 20);
        service.restart().unwrap();
    }
    assert_eq!((kept(&service), is_cut_short(&service)), ((29, 59), (false, false)));
    crate::spill::check_on_disk(service.executor());

    wait(&mut service, HOUR);
    assert_eq!(kept(&service), (0, 1), "the fixed part of the history stays");
}

#[test]
fn both_make_way_for_the_state_and_say_so() {
    let mut service = cramped(FeatureLevel::DEADLINES, 100_000);
    keep(&mut service, 10 * HOUR, 10 * HOUR);
    work(&mut service, 100);
    assert_eq!((kept(&service), is_cut_short(&service)), ((100, 100), (false, false)));

    service.call("fill large 80000").unwrap();
    work(&mut service, 10);
    let (keys, events) = kept(&service);
    assert!((30..35).contains(&keys) && (20..25).contains(&events), "{keys} keys, {events} events");
    assert_eq!(is_cut_short(&service), (true, true));
    assert_eq!(service.executor().tables().keys.age, Some(keys * 60_000_000));
}

#[test]
fn one_block_removes_only_a_part_of_a_large_excess() {
    let mut service = cramped(FeatureLevel::DEADLINES, 1 << 30);
    keep(&mut service, 0, HOUR);
    for block in 0..10 {
        let calls = (0..2000).map(|call| keyed(&format!("{block}/{call}"), "emit topic payload"));
        service.block(&Vec::from_iter(calls));
    }
    wait(&mut service, 600);
    service.block(&[set_quota(1000)]);
    assert_eq!(service.command(keyed("new", "nothing")).unwrap(), "");
    let (keys, events) = kept(&service);
    assert!((12_000..14_000).contains(&keys) && (9_000..11_000).contains(&events), "{keys} keys, {events} events");
    (0..20).for_each(|_| wait(&mut service, 1));
    assert!(kept(&service) <= (2, 2), "{:?}", kept(&service));
}

#[test]
fn tables_shrink_as_fast_as_the_state_grows() {
    let mut service = cramped(FeatureLevel::DEADLINES, 12 << 20);
    (0..50).for_each(|key| _ = service.command(keyed(&key.to_string(), "reply 100000")).unwrap());
    wait(&mut service, 600);
    service.block(&Vec::from_iter((0..11).map(|key| plain(&format!("fill {key} 1000000")))));
    let stats = service.executor().stats();
    assert!(stats.key_bytes > 0 && stats.state_bytes + 2 * stats.key_bytes <= 12 << 20, "{stats:?}");
}

#[test]
fn low_disk_stops_the_growth_and_loses_no_more() {
    let mut service = cramped(FeatureLevel::DEADLINES, 1 << 30);
    for key in 0..200 {
        if key == 60 {
            service.block(&[Command::SetCapacity { capacity: Capacity { disk_low: true, ..AMPLE } }]);
        }
        service.command(keyed(&key.to_string(), &format!("reply {}", 50_000 + key))).unwrap();
        wait(&mut service, 60);
    }
    let bytes = service.executor().stats().key_bytes;
    assert!((3_000_000..=3 << 20).contains(&bytes), "{bytes}");
}

#[test]
fn holdings_of_many_sources_stay_bounded_and_follow_from_the_entries() {
    let mut service = cramped(FeatureLevel::DEADLINES, 1 << 30);
    let holders_after = |blocks: std::ops::Range<u32>, service: &mut Sandbox| {
        for block in blocks {
            let call =
                |client: u32| Source { client, connection: 1 }.wrap(&keyed(&client.to_string(), "nothing").encode());
            service.encoded_block(&Vec::from_iter((block * 2000..(block + 1) * 2000).map(call)));
        }
        service.executor().tables().key_holders
    };
    assert_eq!(holders_after(0..10, &mut service), 40_000);
    // Keys are released 256 at a time.
    let holders = 2 * (70_001 - 18 * 256);
    assert_eq!(holders_after(10..35, &mut service), holders);
    service.restart().unwrap();
    assert_eq!(service.executor().tables().key_holders, holders);
    assert_eq!(restored(&service, 1 << 20).executor().tables().key_holders, holders);
}

fn restored(source: &Sandbox, part_bytes: usize) -> Sandbox {
    let mut target = Sandbox::new(std::sync::Arc::clone(source.executor().machine()));
    target.raise_level(FeatureLevel::DEADLINES);
    target.block(&[Command::SetCapacity { capacity: AMPLE }]);
    let export = Export::with_part_bytes(source.executor(), part_bytes);
    let replies: Vec<ImportReply> = export.steps().map(|it| crate::import::step(&mut target, it)).collect();
    assert_eq!(replies.last(), Some(&ImportReply::Finished));
    target
}

#[test]
fn restore_keeps_the_periods_and_the_history() {
    let mut source = cramped(FeatureLevel::DEADLINES, 1 << 20);
    keep(&mut source, 0, HOUR);
    work(&mut source, 30);
    let mut target = restored(&source, 300);
    assert_eq!(kept(&target), (30, 30));
    wait(&mut target, HOUR - 600);
    assert_eq!(kept(&target), (30, 9));
}
