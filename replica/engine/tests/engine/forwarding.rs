//! Tests of requests that a follower forwards to its leader. None may be left unanswered, refused too early or executed
//! twice.

use crate::scripted::{Host, PEER, from_peer, heartbeat, view};
use lockstep_consensus::Message;
use lockstep_engine::{Answer, BootReport, Event, ForwardResult, PeerMessage, Refusal, Token};
use lockstep_types::{BlockRef, Epoch, Outcome, ReplicaId, Slot, block};

fn read_index_requests(host: &Host) -> usize {
    host.sent.iter().filter(|message| matches!(message, PeerMessage::ReadIndex { .. })).count()
}

fn forwards(host: &Host) -> Vec<u64> {
    let id = |message: &PeerMessage| match message {
        PeerMessage::Forward { id, .. } => Some(*id),
        _ => None,
    };
    host.sent.iter().filter_map(id).collect()
}

/// Returns a follower that has the read index for which it asks at startup.
fn rebuilt_follower(folder: &std::path::Path) -> Host {
    let mut host = Host::following(folder);
    host.turn();
    for message in std::mem::take(&mut host.sent) {
        if let PeerMessage::ReadIndex { id } = message {
            host.deliver(from_peer(PeerMessage::ReadIndexReply { id, height: Some(lockstep_types::Height::ZERO) }));
        }
    }
    host.turn();
    assert!(!host.engine.is_rebuilding());
    host
}

#[test]
fn read_queued_behind_lost_request_is_still_sent() {
    let folder = tempfile::tempdir().unwrap();
    let mut host = rebuilt_follower(folder.path());
    host.get_within(1, 500);
    // The first read index request is lost. The second read queues behind it.
    host.get_within(2, 60_000);
    assert_eq!(read_index_requests(&host), 1);
    host.follow_for(1_300);
    assert_eq!(host.replies, [(Token(1), Answer::Refused(Refusal::Deadline { never_proposed: true }))]);
    assert_eq!(read_index_requests(&host), 2, "the second request is sent once the first has timed out");
}

#[test]
fn abandoned_read_is_refused_but_a_command_is_kept() {
    let folder = tempfile::tempdir().unwrap();
    let mut host = Host::following(folder.path());
    host.get_within(1, 60_000);
    host.put(2);
    host.deliver(Event::Abandoned(vec![Token(1), Token(2), Token(3)]));
    host.turn();
    assert_eq!(host.replies, [(Token(1), Answer::Refused(Refusal::Deadline { never_proposed: true }))]);
}

#[test]
fn forward_reply_is_accepted_after_reconnect() {
    let folder = tempfile::tempdir().unwrap();
    let mut host = Host::following(folder.path());
    host.put(1);
    let id = forwards(&host)[0];
    host.deliver(Event::PeerDisconnected(PEER));
    host.turn();
    // The new connection delivers a heartbeat and the reply before the engine is polled again.
    host.deliver(from_peer(PeerMessage::Consensus(heartbeat())));
    let outcome = Outcome::Replied { reply: "done".into() };
    host.deliver(from_peer(PeerMessage::ForwardReply { id, result: ForwardResult::Outcome(outcome.clone()) }));
    host.turn();
    assert_eq!(host.replies, [(Token(1), Answer::Outcome(outcome))]);
    assert_eq!(forwards(&host).len(), 1, "an answered request is not forwarded again");
}

#[test]
fn replica_that_is_cut_off_holds_no_request_until_a_peer_returns() {
    let folder = tempfile::tempdir().unwrap();
    let mut host = Host::following(folder.path());
    let wait = |host: &mut Host, tenths: u32| {
        for _ in 0..tenths {
            host.now = host.now.plus(100_000);
            host.turn();
        }
    };
    host.deliver(Event::PeerDisconnected(PEER));
    wait(&mut host, 40);
    host.put(1);
    host.get_within(2, 10_000);
    wait(&mut host, 1);
    let refused = |token| (Token(token), Answer::Refused(Refusal::NoLeader { never_proposed: true }));
    assert_eq!(host.replies, [refused(1), refused(2)]);

    // An election may follow a new connection.
    let report = BootReport { boot: 1, nonce: 0, at_boot: Default::default() };
    host.engine.admit_peer(host.now, ReplicaId::from_bytes([2; 16]), report).unwrap();
    host.put(3);
    wait(&mut host, 20);
    assert_eq!(host.replies.len(), 2);
    wait(&mut host, 12);
    assert_eq!(host.replies[2..], [refused(3)]);
}

#[test]
fn old_request_survives_brief_loss_of_leader() {
    let folder = tempfile::tempdir().unwrap();
    let mut host = Host::following(folder.path());
    host.open_session(1);
    host.follow_for(4_000);
    host.deliver(Event::PeerDisconnected(PEER));
    for _ in 0..4 {
        host.now = host.now.plus(100_000);
        host.turn();
    }
    assert_eq!(host.replies, []);
    // After three seconds without a leader, the request is refused.
    for _ in 0..30 {
        host.now = host.now.plus(100_000);
        host.turn();
    }
    assert_eq!(host.replies, [(Token(1), Answer::Refused(Refusal::NoLeader { never_proposed: false }))]);
}

#[test]
fn unanswered_session_command_is_forwarded_again() {
    let folder = tempfile::tempdir().unwrap();
    let mut host = Host::following(folder.path());
    host.open_session(1);
    host.follow_for(1_300);
    assert_eq!(forwards(&host).len(), 2);
}

#[test]
fn sessionless_write_is_sent_once_then_times_out() {
    let folder = tempfile::tempdir().unwrap();
    let mut host = Host::following(folder.path());
    host.put(1);
    host.follow_for(2_500);
    assert_eq!(host.replies, []);
    host.follow_for(1_000);
    assert_eq!(host.replies, [(Token(1), Answer::Refused(Refusal::LeaderLost))]);
    assert_eq!(forwards(&host).len(), 1);
}

#[test]
fn sessionless_write_fails_sooner_after_disconnect() {
    let folder = tempfile::tempdir().unwrap();
    let mut host = Host::following(folder.path());
    let began = host.now;
    host.put(1);
    host.deliver(Event::PeerDisconnected(PEER));
    for _ in 0..12 {
        assert!(
            host.replies.is_empty() || host.now >= began.plus(1_000_000),
            "the reply may still arrive on the next connection"
        );
        host.now = host.now.plus(100_000);
        host.turn();
    }
    assert_eq!(host.replies, [(Token(1), Answer::Refused(Refusal::LeaderLost))]);
}

/// Forwards a write without a session, and lets r3 replace the leader 500 ms later.
fn replace_leader_after_write(host: &mut Host, old_leader_responds: bool) {
    host.put(1);
    host.now = host.now.plus(480_000);
    if old_leader_responds {
        host.deliver(from_peer(PeerMessage::Consensus(heartbeat())));
    }
    host.turn();
    assert_eq!(host.replies, []);
    host.now = host.now.plus(20_000);
    let head = BlockRef::GENESIS;
    let first = Message::Heartbeat { view: view(2, 3), round: 1, head, committed: head, acknowledged: head.height };
    host.deliver(Event::Peer { from: Slot::new(3), epoch: Epoch::FIRST, message: PeerMessage::Consensus(first) });
    host.turn();
}

#[test]
fn sessionless_write_fails_as_soon_as_its_silent_leader_is_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let mut host = Host::following(folder.path());
    replace_leader_after_write(&mut host, false);
    assert_eq!(host.replies, [(Token(1), Answer::Refused(Refusal::LeaderLost))]);
    assert_eq!(forwards(&host).len(), 1);
}

#[test]
fn sessionless_write_waits_for_a_replaced_leader_that_responds() {
    let folder = tempfile::tempdir().unwrap();
    let mut host = Host::following(folder.path());
    replace_leader_after_write(&mut host, true);
    let (id, outcome) = (forwards(&host)[0], Outcome::Replied { reply: "done".into() });
    host.deliver(from_peer(PeerMessage::ForwardReply { id, result: ForwardResult::Outcome(outcome.clone()) }));
    host.turn();
    assert_eq!(host.replies, [(Token(1), Answer::Outcome(outcome))]);
}

#[test]
fn sessionless_write_is_retried_if_never_sent() {
    let folder = tempfile::tempdir().unwrap();
    let mut host = Host::following(folder.path());
    host.put(1);
    host.deliver(Event::Unsent(PEER, forwards(&host)[0]));
    host.follow_for(1_300);
    assert_eq!((forwards(&host).len(), host.replies.len()), (2, 0));
}

#[test]
fn expired_request_is_not_proposed() {
    let folder = tempfile::tempdir().unwrap();
    let mut host = Host::leading(folder.path());
    let first = host.proposed.len();
    // Without acknowledgements the window fills, and later requests queue.
    for token in 0..2_000 {
        host.open_session_within(token, 100);
    }
    let proposed = host.proposed.len();
    assert!(proposed > first && proposed < 2_000, "{proposed} blocks");
    host.now = host.now.plus(200_000);
    host.turn();
    assert_eq!(host.replies.len(), 2_000);
    host.open_session_within(2_000, 500);
    host.acknowledge(view(1, 1));
    let later: usize =
        host.proposed[proposed..].iter().map(|block| block::decode_body(&**block.body()).unwrap().len()).sum();
    assert_eq!(later, 1, "only the request that has not expired is proposed");
}

#[test]
fn sessionless_write_is_retried_if_never_proposed() {
    let folder = tempfile::tempdir().unwrap();
    let mut host = Host::following(folder.path());
    host.put(1);
    let id = forwards(&host)[0];
    host.deliver(from_peer(PeerMessage::ForwardReply { id, result: ForwardResult::NotLeader }));
    host.follow_for(1_300);
    assert_eq!((forwards(&host).len(), host.replies.len()), (2, 0));
}

#[test]
fn sessionless_write_fails_if_outcome_is_unknown() {
    let folder = tempfile::tempdir().unwrap();
    let mut host = Host::following(folder.path());
    host.put(1);
    host.open_session(2);
    for id in forwards(&host) {
        host.deliver(from_peer(PeerMessage::ForwardReply { id, result: ForwardResult::Unknown }));
    }
    host.turn();
    assert_eq!(host.replies, [(Token(1), Answer::Refused(Refusal::LeaderLost))]);
    assert_eq!(forwards(&host).len(), 3, "the session command is safe to forward again");
}

#[test]
fn declined_read_is_retried_at_most_ten_times_a_second() {
    let folder = tempfile::tempdir().unwrap();
    let mut host = rebuilt_follower(folder.path());
    host.get_within(1, 60_000);
    for _ in 0..40 {
        host.follow_for(50);
        let asked = host.sent.iter().rev().find_map(|message| match message {
            PeerMessage::ReadIndex { id } => Some(*id),
            _ => None,
        });
        // A leader with suspected divergence replies without a height.
        host.deliver(from_peer(PeerMessage::ReadIndexReply {
            id: asked.expect("a read index request was sent"),
            height: None,
        }));
        host.turn();
    }
    let asked = read_index_requests(&host);
    assert!((10..=21).contains(&asked), "{asked} times in two seconds");
}
