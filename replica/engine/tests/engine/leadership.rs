//! Tests of view changes: the requests of a leader that is deposed, and the message order of a follower that votes to
//! leave its view.

use crate::group::Group;
use crate::scripted::{Host, empty_block, from_peer, view};
use lockstep_consensus::{Message, RoleName};
use lockstep_engine::EngineOptions;
use lockstep_engine::{Operation, PeerMessage};
use lockstep_types::BlockRef;
use lockstep_types::kv::KvRequest;

#[test]
fn delayed_ack_is_sent_before_retransmitted_timeout() {
    let folder = tempfile::tempdir().unwrap();
    let mut host = Host::following(folder.path());
    let block = empty_block(view(1, 2), BlockRef::GENESIS);
    let rank = block.reference();
    // The write is so slow that the Timeout is due for retransmission in the same step in which it becomes durable.
    host.write_latency = 1_000_000;
    host.deliver(from_peer(PeerMessage::Consensus(Message::Propose {
        view: view(1, 2),
        block,
        committed: BlockRef::GENESIS,
    })));
    host.receive(Message::Timeout { view: view(2, 3), rank, faults: Vec::new(), fenced: false });
    let is_ack = |message: &PeerMessage| matches!(message, PeerMessage::Consensus(Message::Ack { .. }));
    let is_timeout = |message: &PeerMessage| matches!(message, PeerMessage::Consensus(Message::Timeout { .. }));
    let vote = host.sent.iter().position(is_timeout).expect("the replica voted");
    let last = host.sent.iter().rposition(is_ack).expect("the replica acknowledged the block");
    assert!(last < vote, "acknowledged after voting to leave the view: {:?}", host.sent);
}

#[test]
fn request_at_reused_height_is_not_leaked() {
    let folder = tempfile::tempdir().unwrap();
    let mut host = Host::leading(folder.path());
    for token in 1..=3 {
        host.put(token);
    }
    let no_op = host.proposed[0].reference();
    // r2 leads view 2.2, replaces all three blocks and transfers leadership back to r1, which proposes at the same
    // heights again.
    let other = empty_block(view(2, 2), no_op);
    host.receive(Message::Propose { view: view(2, 2), block: other.clone(), committed: no_op });
    host.receive(Message::HandOver { view: view(2, 2), next: view(3, 1) });
    host.receive(Message::Timeout { view: view(3, 1), rank: other.reference(), faults: Vec::new(), fenced: false });
    host.acknowledge(view(3, 1));
    host.put(4);
    for _ in 0..20 {
        host.now = host.now.plus(50_000);
        host.turn();
        host.acknowledge(view(3, 1));
    }
    let status = host.engine.status(host.now);
    assert_eq!((status.role, status.applied), (RoleName::Leader, status.head));
    assert_eq!(status.requests, 0, "a request is still held though everything is applied");
}

#[test]
fn read_during_step_down_goes_to_new_leader() {
    let folder = tempfile::tempdir().unwrap();
    let mut host = Host::leading(folder.path());
    // The process was paused for longer than the election timeout.
    host.now = host.now.plus(1_000_000);
    host.ask(9, Operation::Read(KvRequest::Get { key: "k".into() }.encode()));
    assert_eq!(host.engine.status(host.now).role, RoleName::Candidate);

    let head = host.proposed[0].reference();
    let heartbeat = Message::Heartbeat { view: view(3, 2), round: 1, head, committed: head, acknowledged: head.height };
    host.receive(heartbeat);
    assert!(
        host.sent.iter().any(|message| matches!(message, PeerMessage::ReadIndex { .. })),
        "the read is sent to the new leader"
    );
}

#[test]
fn idle_leader_announces_a_commit_only_if_it_is_configured_to() {
    for announces_commits in [false, true] {
        let mut group = Group::start_with(3, EngineOptions { announces_commits, ..EngineOptions::default() });
        group.until_equal();
        let follower = group.follower();
        let (leader, _) = group.leader_and_other(follower);
        let is_prompt = (0..10).all(|number| {
            group.put(leader, format!("key{number}"), 1);
            group.turn();
            group.turn();
            group.status(follower).applied == group.status(leader).applied
        });
        assert_eq!(is_prompt, announces_commits);
    }
}
