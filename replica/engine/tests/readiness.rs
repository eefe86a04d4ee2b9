//! A replica whose disk hangs executes what others commit, and must not look well for that.

mod group;

use group::{Group, slot};
use lockstep_engine::Operation;
use lockstep_types::Command;

fn blames_its_disk(group: &Group, number: u32) -> bool {
    group.status(number).not_ready.is_some_and(|why| why.contains("its disk has not finished a write"))
}

#[test]
fn follower_with_a_hung_disk_is_not_ready() {
    let mut group = Group::start(3);
    let (follower, began) = (group.follower(), group.now);
    group.hosts.get_mut(&slot(follower)).unwrap().stalled = true;
    group.write(1);
    group.until("it says so", |group| blames_its_disk(group, follower));
    assert!(group.now.since(began) < 2 * group.options.rules.slow_disk);
    group.hosts.get_mut(&slot(follower)).unwrap().stalled = false;
    group.until("it is ready again", |group| group.status(follower).not_ready.is_none());
}

#[test]
fn hung_disk_that_the_whole_service_waits_for_is_named_later() {
    let mut group = Group::start(1);
    let began = group.now;
    group.hosts.get_mut(&slot(1)).unwrap().stalled = true;
    group.send(1, Operation::Command(Command::Snapshot.encode()));
    group.until("it says so", |group| blames_its_disk(group, 1));
    assert!(group.now.since(began) > 2 * group.options.rules.slow_disk, "one that is only slow stays ready");
}
