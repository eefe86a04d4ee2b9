//! Tests of a replica that fetches a long log from a peer.

use lockstep_engine::{BatchLimits, EngineOptions};

use crate::group::Group;

#[test]
fn lagging_replica_applies_blocks_while_it_fetches_the_rest() {
    let batch_limits = BatchLimits { serve: 2, ..BatchLimits::default() };
    let mut group = Group::start_with(3, EngineOptions { batch_limits, ..EngineOptions::default() });
    let follower = group.follower();
    group.until_quiescent();
    let missed_from = group.status(follower).head;
    group.down(follower);
    group.write_values(16, 1);
    let tip = group.status(group.leader().expect("there is a leader")).head;
    group.up(follower);
    group.until("the replica applies a missed block", |group| group.status(follower).applied > missed_from);
    let status = group.status(follower);
    assert_eq!(status.snapshots.counters.installed, 0);
    assert!(status.head.above(missed_from) < tip.above(missed_from) / 2, "{} of {tip} were fetched", status.head);
}
