//! The time that machines see, and timers and idempotency keys under wrong wall clocks, in both fault models.

use bytes::Bytes;
use lockstep_engine::{Answer, EngineOptions, Event, Operation};
use lockstep_proof::Request;
use lockstep_types::{AnnouncedLevels, Command, FeatureLevel, Outcome};

use crate::group::byzantine::ADMIN;
use crate::group::machine::{EMIT, SET_TIMER, TIME, TIMER_MS, plain, start};
use crate::group::{Group, slot, small_segments};

const HOUR: u64 = 3_600_000_000;
/// A step that is longer than the life of an idempotency key.
const STEP_MS: i64 = 25 * 3_600_000;

fn crash_service() -> Group {
    let (mut group, _) = start();
    group.announce_latest_level(1..=3);
    group.ask(1, plain(EMIT));
    group
}

/// Starts four voters that have not announced any feature level.
fn old_byzantine_service() -> Group {
    let mut group = Group::stopped_byzantine(small_segments());
    (1..=4).for_each(|number| drop(group.up_with_background(number)));
    group.until_ready(&[1, 2, 3, 4]);
    group
}

pub fn byzantine_service() -> Group {
    let mut group = old_byzantine_service();
    group.announce_latest_level(1..=4);
    assert_eq!(level_after_a_block(&mut group), FeatureLevel::LATEST);
    group
}

fn level_after_a_block(group: &mut Group) -> FeatureLevel {
    group.signed(1, ADMIN, Request::MachineStatus).unwrap();
    group.status(1).feature_level
}

fn set_clocks(group: &mut Group, replicas: impl IntoIterator<Item = u32>, offset_ms: i64) {
    replicas.into_iter().for_each(|number| group.hosts.get_mut(&slot(number)).unwrap().wall_offset_ms = offset_ms);
    group.turn();
}

/// Lets time pass in which no replica runs.
fn skip(group: &mut Group, microseconds: u64) {
    group.now = group.now.plus(microseconds);
    group.run_for_ms(1_500);
}

fn restart_all(group: &mut Group, count: u32, outage: u64) {
    (1..=count).for_each(|number| group.down(number));
    group.now = group.now.plus(outage);
    (1..=count).for_each(|number| group.up(number));
}

#[track_caller]
fn time_of(answer: Answer) -> i64 {
    let (Answer::Read(reply) | Answer::Outcome(Outcome::Replied { reply })) = answer else { panic!("{answer:?}") };
    str::from_utf8(&reply).unwrap().parse().unwrap()
}

#[track_caller]
fn assert_current(group: &Group, answer: Answer) {
    let error = time_of(answer) - group.true_time_ms().cast_signed();
    assert!(error.abs() < 1_000, "the machine's time is {error} ms ahead");
}

#[track_caller]
fn assert_all_see_the_current_time(group: &mut Group) {
    for operation in [Operation::Read(TIME.into()), plain(TIME)] {
        for number in 1..=3 {
            let answer = group.ask(number, operation.clone());
            assert_current(group, answer);
        }
    }
}

#[test]
fn query_on_an_idle_service_sees_the_current_time() {
    let mut group = crash_service();
    group.run_for_ms(3_000);
    assert_all_see_the_current_time(&mut group);
}

#[test]
fn first_call_after_an_outage_sees_the_current_time() {
    let mut group = crash_service();
    restart_all(&mut group, 3, HOUR);
    group.announce_latest_level(1..=3);
    group.until_ready(&[1, 2, 3]);
    assert_all_see_the_current_time(&mut group);
}

#[test]
fn one_wrong_clock_is_outvoted_and_reported() {
    for (wrong, offset_ms) in [(1, STEP_MS), (2, STEP_MS), (3, STEP_MS), (1, -STEP_MS), (2, -STEP_MS)] {
        let mut group = crash_service();
        set_clocks(&mut group, [wrong], offset_ms);
        skip(&mut group, HOUR);
        assert_all_see_the_current_time(&mut group);
        assert!((group.status(wrong).clock.offset_ms - offset_ms).abs() < 10);
    }
}

#[test]
fn step_of_all_clocks_counts_only_if_it_lasts() {
    let mut group = crash_service();
    set_clocks(&mut group, 1..=3, STEP_MS);
    group.run_for_ms(2_000);
    assert_all_see_the_current_time(&mut group);

    skip(&mut group, HOUR);
    group.ask(1, plain(EMIT));
    set_clocks(&mut group, 1..=3, 0);
    skip(&mut group, HOUR);
    assert_eq!(group.status(1).clock.log_ahead_ms.div_ceil(3_600_000), 24);
}

#[test]
fn time_stands_still_after_all_clocks_were_ahead_for_30_seconds() {
    let mut group = crash_service();
    set_clocks(&mut group, 1..=3, STEP_MS);
    skip(&mut group, 28_000_000);
    assert_all_see_the_current_time(&mut group);
    group.run_for_ms(1_000);
    let ahead = time_of(group.ask(1, plain(TIME)));

    set_clocks(&mut group, 1..=3, 0);
    skip(&mut group, HOUR);
    let seen = [Operation::Read(TIME.into()), plain(TIME)].map(|operation| time_of(group.ask(1, operation)));
    assert_eq!(seen, [ahead; 2]);
}

/// Makes a call with an idempotency key, outside of any earlier session.
fn keyed(group: &mut Group, key: String, body: &'static [u8]) {
    if !group.running(1).engine.is_byzantine() {
        let answer =
            group.ask(1, Operation::Command(Command::Idempotent { key: key.into(), body: body.into() }.encode()));
        return assert!(matches!(answer, Answer::Outcome(Outcome::Replied { .. })), "{answer:?}");
    }
    let (session, body) = (group.open_session(1, ADMIN).id, Bytes::from(body));
    let outcome =
        group.signed(1, ADMIN, Request::Keyed { session, sequence: 1, acknowledged: 0, key: key.into(), body });
    assert!(matches!(outcome, Ok(Outcome::Replied { .. })), "{outcome:?}");
}

#[test]
fn no_step_of_any_number_of_clocks_expires_a_key_or_freezes_a_timer() {
    let crash = (1..=3).map(|stepped| (crash_service(), stepped, vec!["right"; 2]));
    let byzantine = (1..=4).map(|stepped| (byzantine_service(), stepped, vec!["right"]));
    for (mut group, stepped, mut expected) in crash.chain(byzantine) {
        keyed(&mut group, "once".into(), EMIT);
        for offset_ms in [STEP_MS, 0, -STEP_MS] {
            set_clocks(&mut group, 1..=stepped, offset_ms);
            skip(&mut group, HOUR);
            keyed(&mut group, "once".into(), EMIT);
            keyed(&mut group, offset_ms.to_string(), SET_TIMER);
            group.run_for_ms(TIMER_MS - 100);
            assert_eq!(group.topics(1), expected, "{stepped} clocks at {offset_ms}");
            group.run_for_ms(200);
            expected.push("fired");
            assert_eq!(group.topics(1), expected, "{stepped} clocks at {offset_ms}");
        }
    }
}

#[test]
fn byzantine_query_sees_the_current_time_after_an_outage() {
    let mut group = byzantine_service();
    restart_all(&mut group, 4, HOUR);
    group.until_ready(&[1, 2, 3, 4]);
    let outcome = group.signed(1, ADMIN, Request::Query(TIME.into())).unwrap();
    assert_current(&group, Answer::Outcome(outcome));
    assert_eq!(group.byzantine.faults, [], "the replicas remember the level");
}

#[test]
fn upgraded_byzantine_service_waits_for_its_last_member_but_not_for_ever() {
    for is_upgraded in [true, false] {
        let mut group = old_byzantine_service();
        restart_all(&mut group, 4, 0);
        group.announce_latest_level(1..=3);
        group.down(4);
        skip(&mut group, HOUR / 2);
        assert_eq!(level_after_a_block(&mut group), FeatureLevel::QUOTAS);
        group.announce_latest_level(is_upgraded.then_some(4));
        skip(&mut group, if is_upgraded { HOUR / 1_000 } else { HOUR / 2 });
        assert_eq!(level_after_a_block(&mut group), FeatureLevel::LATEST);
        assert_eq!(group.byzantine.faults, []);
    }
}

#[test]
fn held_byzantine_service_stays_at_its_level_whatever_its_peers_claim() {
    let options = EngineOptions { permitted_level: FeatureLevel::DEADLINES, ..small_segments() };
    let mut group = Group::byzantine(options);
    let held = AnnouncedLevels::from(FeatureLevel::LATEST).held_at(FeatureLevel::DEADLINES);
    // A new service, and then one that has restarted, with one member that claims to permit all.
    for is_restarted in [false, true] {
        if is_restarted {
            restart_all(&mut group, 4, 0);
        }
        for (at, peer) in (1..=4).flat_map(|at| (1..=3).map(move |peer| (at, peer))).filter(|(at, peer)| at != peer) {
            group.deliver(at, Event::PeerConnected(slot(peer), held));
        }
        group.announce_latest_level([4]);
        skip(&mut group, 2 * HOUR);
        assert_eq!(level_after_a_block(&mut group), FeatureLevel::DEADLINES);
    }
    assert_eq!(group.byzantine.faults, []);

    group.options.permitted_level = FeatureLevel::LATEST;
    restart_all(&mut group, 4, 0);
    group.announce_latest_level(1..=4);
    skip(&mut group, HOUR / 1_000);
    assert_eq!(level_after_a_block(&mut group), FeatureLevel::LATEST);
}

#[test]
fn member_of_the_previous_release_holds_back_only_the_newest_level_and_only_for_an_hour() {
    let mut group = old_byzantine_service();
    restart_all(&mut group, 4, 0);
    group.announce_latest_level(1..=3);
    (1..=3).for_each(|at| group.deliver(at, Event::PeerConnected(slot(4), FeatureLevel::CLOCKS.into())));
    group.down(4);
    for level in [FeatureLevel::CLOCKS, FeatureLevel::LATEST] {
        skip(&mut group, HOUR / 2 + HOUR / 1_000);
        assert_eq!(level_after_a_block(&mut group), level);
    }
    restart_all(&mut group, 3, 0);
    group.until_ready(&[1, 2, 3]);
    assert_eq!(level_after_a_block(&mut group), FeatureLevel::LATEST);
    assert_eq!(group.byzantine.faults, []);
}

#[test]
fn level_stays_while_the_quorum_needs_a_member_of_the_older_release() {
    let mut group = old_byzantine_service();
    restart_all(&mut group, 4, 0);
    group.announce_latest_level(1..=3);
    group.down(3);
    skip(&mut group, 2 * HOUR);
    assert_eq!(level_after_a_block(&mut group), FeatureLevel::QUOTAS);
}
