//! Tests that a leader which cannot make progress, for example because disks hang, holds only a bounded number of reads
//! and forwarded commands.

use crate::scripted::{Host, from_peer, view};
use lockstep_consensus::Message;
use lockstep_engine::{ForwardResult, PeerMessage};
use lockstep_types::{BlockRef, Command};

/// The engine's limits on pending read index requests and on pending commands.
const READ_INDEX_REQUESTS_MAX: u64 = 4096;
const PENDING_COMMANDS_MAX: u64 = 1 << 16;

/// Returns the number of the peer's read index requests that the leader was holding. It answers each of them when
/// another replica takes over.
fn held_read_index_requests(mut host: Host) -> u64 {
    let head = BlockRef::GENESIS;
    host.receive(Message::Heartbeat { view: view(2, 2), round: 1, head, committed: head, acknowledged: head.height });
    host.sent.iter().filter(|message| matches!(message, PeerMessage::ReadIndexReply { .. })).count() as u64
}

#[test]
fn pending_peer_read_index_requests_are_bounded() {
    let folder = tempfile::tempdir().unwrap();
    let mut host = Host::leading(folder.path());
    (0..READ_INDEX_REQUESTS_MAX + 100).for_each(|id| host.deliver(from_peer(PeerMessage::ReadIndex { id })));
    // The leader's own first read index takes one place.
    assert_eq!(held_read_index_requests(host), READ_INDEX_REQUESTS_MAX - 1);
}

#[test]
fn pending_client_reads_do_not_crowd_out_peer_requests() {
    let folder = tempfile::tempdir().unwrap();
    let mut host = Host::leading(folder.path());
    // Each read arrives in its own turn, so each gets its own read index request.
    (0..READ_INDEX_REQUESTS_MAX).for_each(|token| host.get_within(token, 500));
    host.deliver(from_peer(PeerMessage::ReadIndex { id: 1 }));
    assert_eq!(held_read_index_requests(host), 1);
}

#[test]
fn small_forwarded_commands_are_limited_by_count() {
    let folder = tempfile::tempdir().unwrap();
    let mut host = Host::leading(folder.path());
    // The bookkeeping for an empty command is far larger than the command, so a byte limit alone would not do.
    let command = Command::Plain { body: "".into() }.encode();
    (0..=PENDING_COMMANDS_MAX)
        .for_each(|id| host.deliver(from_peer(PeerMessage::Forward { id, command: command.clone() })));
    host.turn();
    host.sent.retain(|message| matches!(message, PeerMessage::ForwardReply { .. }));
    assert_eq!(host.sent, [PeerMessage::ForwardReply { id: PENDING_COMMANDS_MAX, result: ForwardResult::Overloaded }]);
}
