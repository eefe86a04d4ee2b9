//! Tests of the conditions under which a leader raises the feature level of a service with the built-in machine.

use lockstep_engine::{Answer, Event, Operation};
use lockstep_machine::{Executor, Export};
use lockstep_types::kv::{KvReply, KvRequest};
use lockstep_types::outbox::{DeliveryKey, Stream};
use lockstep_types::{Change, Command, FeatureLevel, Invalid, Outcome, ReplicaId};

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
    group.deliver(leader, Event::PeerConnected(slot(other), FeatureLevel::LATEST));
    (group, leader, follower)
}

fn levels(group: &mut Group) -> [FeatureLevel; 3] {
    group.until_equal();
    [1, 2, 3].map(|number| group.status(number).feature_level)
}

#[test]
fn level_is_raised_only_when_a_command_needs_it() {
    let (mut group, leader, follower) = group_with_unknown_follower();
    group.deliver(leader, Event::PeerConnected(slot(follower), FeatureLevel::LATEST));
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
        group.deliver(leader, Event::PeerConnected(slot(follower), FeatureLevel::LATEST));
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
    group.deliver(leader, Event::PeerConnected(slot(follower), FeatureLevel::BASE));
    assert_eq!(put_with_key(&mut group, leader), REFUSED);
    assert_eq!(levels(&mut group), [FeatureLevel::BASE; 3]);

    group.deliver(leader, Event::PeerConnected(slot(follower), FeatureLevel::LATEST));
    assert_eq!(put_with_key(&mut group, leader), written_once());
}

#[test]
fn message_of_another_service_is_refused_until_its_result_can_last() {
    let (mut group, leader, follower) = group_with_unknown_follower();
    let key = DeliveryKey::new(Stream::default(), 1, Some(0)).to_string().into();
    let body = KvRequest::Put { key: "key".into(), value: "value".into() }.encode();
    let message = Command::Idempotent { key, body }.encode();
    group.deliver(leader, Event::PeerConnected(slot(follower), FeatureLevel::IMPORTS));
    assert!(matches!(group.ask(leader, Operation::Command(message.clone())), Answer::Refused(_)));
    group.deliver(leader, Event::PeerConnected(slot(follower), FeatureLevel::LATEST));
    assert_eq!(group.ask(leader, Operation::Command(message)), written_once());
}

#[test]
fn downgraded_member_keeps_the_level_down() {
    let (mut group, leader, follower) = group_with_unknown_follower();
    group.deliver(leader, Event::PeerConnected(slot(follower), FeatureLevel::LATEST));
    group.deliver(leader, Event::PeerConnected(slot(follower), FeatureLevel::BASE));
    assert_eq!(put_with_key(&mut group, leader), REFUSED);
}

#[test]
fn silent_standby_keeps_the_level_down() {
    let (mut group, leader, follower) = group_with_unknown_follower();
    group.deliver(leader, Event::PeerConnected(slot(follower), FeatureLevel::LATEST));
    group.change(leader, Change::AddStandby { replica: ReplicaId::from_bytes([4; 16]) }).unwrap();
    assert_eq!(put_with_key(&mut group, leader), REFUSED);

    group.deliver(leader, Event::PeerConnected(slot(4), FeatureLevel::LATEST));
    assert_eq!(put_with_key(&mut group, leader), written_once());
}

#[test]
fn import_that_skips_numbers_succeeds_once_the_last_member_is_upgraded() {
    let (mut group, leader, follower) = group_with_unknown_follower();
    let begin = Command::Import(Export::renumbered(&Executor::new(&group.genesis).unwrap()).begin());
    for level in [FeatureLevel::IMPORTS, FeatureLevel::CLOCKS] {
        group.deliver(leader, Event::PeerConnected(slot(follower), level));
        group.ask(leader, Operation::Command(begin.encode()));
        assert_eq!(levels(&mut group), [level; 3]);
        assert_eq!(group.running(leader).view.import().is_running(), level == FeatureLevel::CLOCKS);
    }
}
