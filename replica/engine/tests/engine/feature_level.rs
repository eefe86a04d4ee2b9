//! Tests of the conditions under which a leader raises the feature level of a service with the built-in machine.

use lockstep_engine::{Answer, EngineOptions, Event, Operation};
use lockstep_machine::{Executor, Export};
use lockstep_types::kv::{KvReply, KvRequest};
use lockstep_types::outbox::{DeliveryKey, Stream};
use lockstep_types::{AnnouncedLevels, Change, Command, FeatureLevel, Invalid, Outcome, ReplicaId};

use crate::group::{Group, slot};

const REFUSED: Answer = Answer::Outcome(Outcome::Invalid { reason: Invalid::Malformed });

/// Sends a put with an idempotency key, which needs [`FeatureLevel::MACHINES`].
fn put_with_key(group: &mut Group, at: u32) -> Answer {
    let body = KvRequest::Put { key: "key".into(), value: "value".into() }.encode();
    group.ask(at, Operation::Command(Command::Idempotent { key: "once".into(), body }.encode()))
}

fn written_once() -> Answer {
    Answer::Outcome(Outcome::Replied { reply: KvReply::Written { version: 1 }.encode() })
}

/// Returns a group, its leader and a follower. The leader knows that the other follower supports the latest level.
fn group_with_unknown_follower() -> (Group, u32, u32) {
    let mut group = Group::start(3);
    let follower = group.follower();
    let (leader, other) = group.leader_and_other(follower);
    group.deliver(leader, Event::PeerConnected(slot(other), FeatureLevel::LATEST.into()));
    (group, leader, follower)
}

fn levels(group: &mut Group) -> [FeatureLevel; 3] {
    group.until_equal();
    [1, 2, 3].map(|number| group.status(number).feature_level)
}

#[test]
fn level_is_raised_only_when_a_command_needs_it() {
    let (mut group, leader, follower) = group_with_unknown_follower();
    group.deliver(leader, Event::PeerConnected(slot(follower), FeatureLevel::LATEST.into()));
    group.write(3);
    assert_eq!(levels(&mut group), [FeatureLevel::BASE; 3]);

    assert_eq!(put_with_key(&mut group, follower), written_once());
    assert_eq!(levels(&mut group), [FeatureLevel::MACHINES; 3]);
    assert_eq!(put_with_key(&mut group, leader), written_once());
}

#[test]
fn import_raises_the_level_only_of_an_unused_service() {
    for (writes, level) in [(0, FeatureLevel::LATEST), (1, FeatureLevel::BASE)] {
        let (mut group, leader, follower) = group_with_unknown_follower();
        group.deliver(leader, Event::PeerConnected(slot(follower), FeatureLevel::LATEST.into()));
        group.write(writes);
        let begin = Command::Import(Export::new(&Executor::new(&group.genesis).unwrap()).begin());
        assert_eq!(group.ask(follower, Operation::Command(begin.encode())) == REFUSED, writes > 0);
        assert_eq!(levels(&mut group), [level; 3]);
    }
}

#[test]
fn silent_or_old_member_keeps_the_level_down() {
    let (mut group, leader, follower) = group_with_unknown_follower();
    assert_eq!(put_with_key(&mut group, leader), REFUSED);
    group.deliver(leader, Event::PeerConnected(slot(follower), FeatureLevel::BASE.into()));
    assert_eq!(put_with_key(&mut group, leader), REFUSED);
    assert_eq!(levels(&mut group), [FeatureLevel::BASE; 3]);

    group.deliver(leader, Event::PeerConnected(slot(follower), FeatureLevel::LATEST.into()));
    assert_eq!(put_with_key(&mut group, leader), written_once());
}

#[test]
fn message_of_another_service_is_refused_until_its_result_can_last() {
    let (mut group, leader, follower) = group_with_unknown_follower();
    let key = DeliveryKey::new(Stream::default(), 1, Some(0)).to_string().into();
    let body = KvRequest::Put { key: "key".into(), value: "value".into() }.encode();
    let message = Command::Idempotent { key, body }.encode();
    group.deliver(leader, Event::PeerConnected(slot(follower), FeatureLevel::IMPORTS.into()));
    assert!(matches!(group.ask(leader, Operation::Command(message.clone())), Answer::Refused(_)));
    group.deliver(leader, Event::PeerConnected(slot(follower), FeatureLevel::LATEST.into()));
    assert_eq!(group.ask(leader, Operation::Command(message)), written_once());
}

#[test]
fn downgraded_member_keeps_the_level_down() {
    let (mut group, leader, follower) = group_with_unknown_follower();
    group.deliver(leader, Event::PeerConnected(slot(follower), FeatureLevel::LATEST.into()));
    group.deliver(leader, Event::PeerConnected(slot(follower), FeatureLevel::BASE.into()));
    assert_eq!(put_with_key(&mut group, leader), REFUSED);
}

#[test]
fn silent_standby_keeps_the_level_down() {
    let (mut group, leader, follower) = group_with_unknown_follower();
    group.deliver(leader, Event::PeerConnected(slot(follower), FeatureLevel::LATEST.into()));
    group.change(leader, Change::AddStandby { replica: ReplicaId::from_bytes([4; 16]) }).unwrap();
    assert_eq!(put_with_key(&mut group, leader), REFUSED);

    group.deliver(leader, Event::PeerConnected(slot(4), FeatureLevel::LATEST.into()));
    assert_eq!(put_with_key(&mut group, leader), written_once());
}

#[test]
fn import_that_skips_numbers_succeeds_once_the_last_member_is_upgraded() {
    let (mut group, leader, follower) = group_with_unknown_follower();
    let begin = Command::Import(Export::renumbered(&Executor::new(&group.genesis).unwrap()).begin());
    for level in [FeatureLevel::IMPORTS, FeatureLevel::CLOCKS] {
        group.deliver(leader, Event::PeerConnected(slot(follower), level.into()));
        group.ask(leader, Operation::Command(begin.encode()));
        assert_eq!(levels(&mut group), [level; 3]);
        assert_eq!(group.running(leader).view.import().is_running(), level == FeatureLevel::CLOCKS);
    }
}

#[test]
fn member_that_holds_the_level_keeps_it_down_until_it_releases_it() {
    let (mut group, leader, follower) = group_with_unknown_follower();
    let latest = AnnouncedLevels::from(FeatureLevel::LATEST);
    group.deliver(leader, Event::PeerConnected(slot(follower), latest.held_at(FeatureLevel::BASE)));
    assert_eq!(put_with_key(&mut group, leader), REFUSED);
    group.deliver(leader, Event::PeerConnected(slot(follower), latest));
    assert_eq!(put_with_key(&mut group, leader), written_once());
}

#[test]
fn restore_selects_no_higher_level_than_the_leader_permits() {
    for replicas in [1, 3] {
        let options = EngineOptions { permitted_level: FeatureLevel::DEADLINES, ..EngineOptions::default() };
        let mut group = Group::start_with(replicas, options);
        group.announce_latest_level(1..=replicas);
        let begin = Command::Import(Export::new(&Executor::new(&group.genesis).unwrap()).begin());
        assert_ne!(group.ask(1, Operation::Command(begin.encode())), REFUSED);
        group.until_equal();
        assert_eq!(group.status(1).feature_level, FeatureLevel::DEADLINES);
    }
}
