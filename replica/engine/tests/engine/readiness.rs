//! Tests that a replica with a hung disk reports itself as not ready, even though it still applies the blocks that the
//! others commit.

use crate::group::{Group, slot};
use lockstep_engine::Operation;
use lockstep_types::Command;

fn reports_hung_disk(group: &Group, number: u32) -> bool {
    group.status(number).not_ready.is_some_and(|reason| reason.contains("its disk has not finished a write"))
}

#[test]
fn follower_with_a_hung_disk_is_not_ready() {
    let mut group = Group::start(3);
    let (follower, began) = (group.follower(), group.now);
    group.hosts.get_mut(&slot(follower)).unwrap().stalled = true;
    group.write(1);
    group.until("the replica reports its disk", |group| reports_hung_disk(group, follower));
    assert!(group.now.since(began) < 2 * group.options.consensus.slow_disk);
    group.hosts.get_mut(&slot(follower)).unwrap().stalled = false;
    group.until("the replica is ready again", |group| group.status(follower).not_ready.is_none());
}

#[test]
fn hung_disk_of_sole_voter_is_reported_later() {
    let mut group = Group::start(1);
    let began = group.now;
    group.hosts.get_mut(&slot(1)).unwrap().stalled = true;
    group.send(1, Operation::Command(Command::Snapshot.encode()));
    group.until("the replica reports its disk", |group| reports_hung_disk(group, 1));
    assert!(
        group.now.since(began) > 2 * group.options.consensus.slow_disk,
        "a disk that is merely slow must not cost readiness"
    );
}
