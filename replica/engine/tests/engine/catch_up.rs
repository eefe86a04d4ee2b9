//! Tests of a replica that fetches or replays a long log.

use std::path::Path;

use bytes::Bytes;
use lockstep_consensus::Message;
use lockstep_engine::{Answer, BatchLimits, EngineOptions, Operation, PeerMessage, Refusal, Token};
use lockstep_types::{BlockRef, Genesis, Height, NotReadyCode};

use crate::group::{Group, slot};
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

const REFUSED: Answer = Answer::Refused(Refusal::Rebuilding);

#[test]
fn follower_that_catches_up_for_long_refuses_reads() {
    let batch_limits = BatchLimits { serve: 1, ..BatchLimits::default() };
    let mut group = Group::stopped(3, EngineOptions { batch_limits, ..EngineOptions::default() });
    group.genesis.snapshot_bytes = Genesis::SNAPSHOT_BYTES;
    (1..=3).for_each(|number| group.up(number));
    group.until_quiescent();
    let follower = group.follower();
    group.partitions.extend((1..=3).map(|other| (slot(follower), slot(other))));
    group.write_values(300, 1);
    group.shape([follower], 20, 0);
    group.partitions.clear();

    let began = group.now;
    assert_eq!(group.ask(follower, Operation::Barrier), REFUSED);
    assert!(group.now.since(began) < 1_500_000);
    let read = group.send(follower, Operation::Barrier);
    group.turn();
    assert_eq!(group.answers.get(&read), Some(&REFUSED), "a later read does not wait");
    let status = group.status(follower);
    assert_eq!((status.refuses_reads, status.not_ready_code), (true, Some(NotReadyCode::Lagging)));

    group.until("the follower is ready", |group| group.status(follower).not_ready.is_none());
    assert_eq!(group.ask(follower, Operation::Barrier), Answer::Read(Bytes::new()));
}

#[test]
fn follower_that_gets_heartbeats_but_no_blocks_refuses_reads() {
    let folder = tempfile::tempdir().unwrap();
    let (mut host, view) = (Host::following(folder.path()), view(1, 2));
    let head = empty_block(view, BlockRef::GENESIS).reference();
    host.ask(1, Operation::Barrier);
    let mut replies_after = |millis: u64| {
        for _ in 0..millis / 50 {
            host.now = host.now.plus(50_000);
            host.receive(Message::Heartbeat { view, round: 1, head, committed: head, acknowledged: Height::ZERO });
        }
        host.replies.clone()
    };
    assert_eq!(replies_after(2_500), [], "a large block may take this long");
    assert_eq!(replies_after(1_000), [(Token(1), REFUSED)]);
}
