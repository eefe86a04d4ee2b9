//! Tests of a replica that fetches or replays a long log.

use std::path::Path;

use bytes::Bytes;
use lockstep_consensus::Message;
use lockstep_engine::{BatchLimits, EngineOptions, PeerMessage};
use lockstep_types::BlockRef;

use crate::group::Group;
use crate::scripted::{Host, empty_block, from_peer, view};

/// Returns a follower that has just learned that thousands of its blocks are committed. Also returns its head, and the
/// body of that block.
fn replaying(folder: &Path) -> (Host, BlockRef, Bytes) {
    let (mut host, view) = (Host::following(folder), view(1, 2));
    let (mut head, mut body) = (BlockRef::GENESIS, Bytes::new());
    for _ in 0..4000 {
        let block = empty_block(view, head);
        (head, body) = (block.reference(), block.body().clone());
        host.deliver(from_peer(PeerMessage::Consensus(Message::Propose { view, block, committed: BlockRef::GENESIS })));
    }
    host.turn();
    host.receive(Message::Heartbeat { view, round: 2, head, committed: head, acknowledged: head.height });
    (host, head, body)
}

#[test]
fn blocks_that_wait_for_a_replay_leave_the_memory() {
    let folder = tempfile::tempdir().unwrap();
    let (host, head, body) = replaying(folder.path());
    assert!(host.engine.progress().applied < head.height);
    assert!(body.is_unique());
}

#[test]
fn follower_avoids_leadership_until_its_replay_has_ended() {
    for has_ended in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        let (mut host, head, _) = replaying(folder.path());
        while has_ended && host.engine.progress().applied < head.height {
            host.turn();
        }
        host.receive(Message::Timeout { view: view(2, 3), rank: head, faults: Vec::new(), fenced: false });
        let vote = host.sent.iter().find_map(|message| match message {
            PeerMessage::Consensus(Message::Timeout { fenced, .. }) => Some(*fenced),
            _ => None,
        });
        assert_eq!(vote, Some(!has_ended));
    }
}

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
