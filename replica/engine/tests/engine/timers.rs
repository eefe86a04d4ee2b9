//! Tests of the ticks that drive timers on an idle service.

use crate::group::machine::{SET_TIMER, TIMER_MS, plain, start};
use crate::group::{Group, slot};

#[test]
fn idle_ticks_run_only_while_a_timer_is_set() {
    let (mut group, _) = start();
    let leader = group.leader().unwrap();
    let head = group.status(leader).head;
    group.run_for_ms(2_000);
    assert_eq!(group.status(leader).head, head, "a service without timers writes nothing");

    let sent = group.now;
    group.ask(leader, plain(SET_TIMER));
    group.until("the timer fires", |group| group.topics(leader) == ["fired"]);
    let waited_ms = group.now.since(sent) / 1_000;
    assert!((TIMER_MS..TIMER_MS + 20).contains(&waited_ms), "the timer fired after {waited_ms} ms");
    assert_eq!(group.status(leader).head.above(head), 4, "one request, and a tick every half second");

    group.run_for_ms(2_000);
    assert_eq!(group.status(leader).head.above(head), 4);
}

#[test]
fn outage_does_not_count_toward_a_timer() {
    let (mut group, _) = start();
    group.ask(group.leader().unwrap(), plain(SET_TIMER));
    (1..=3).for_each(|number| group.down(number));
    group.run_for_ms(10 * TIMER_MS);
    (1..=3).for_each(|number| group.up(number));
    let restarted = group.now;
    group.until("the timer fires", |group| (1..=3).all(|number| group.topics(number) == ["fired"]));
    assert!(group.now.since(restarted) >= TIMER_MS * 1_000);
}

#[test]
fn outage_does_not_count_although_the_leader_keeps_proposing() {
    let (mut group, _) = start();
    group.announce_latest_level(1..=3);
    let leader = group.leader().unwrap();
    group.ask(leader, plain(SET_TIMER));
    group.run_for_ms(5);
    let clock_ms = |group: &Group| group.running(leader).engine.state().unwrap().context().clock / 1_000;
    let (before, committed) = (clock_ms(&group), group.status(leader).committed);
    group.hosts.iter_mut().for_each(|(at, host)| host.stalled = *at != slot(leader));
    // Each write renews the timer, so one is set throughout.
    for _ in 0..20 {
        group.run_for_ms(900);
        group.send(leader, plain(SET_TIMER));
    }
    assert_eq!(group.status(leader).committed, committed);
    group.hosts.values_mut().for_each(|host| host.stalled = false);
    group.run_for_ms(100);
    assert!(group.status(leader).applied.above(committed) > 10);
    let counted = clock_ms(&group) - before;
    assert!(counted <= 1_500 + 100, "{counted} ms of an 18 s outage have counted");
    group.run_for_ms(TIMER_MS);
    assert_eq!(group.topics(leader), ["fired"]);
}
