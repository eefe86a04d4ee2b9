//! A leader that gets nothing decided, as when disks hang: what it keeps of reads and forwarded commands is bounded. Its peers are
//! played by the test.

mod played;

use lockstep_consensus::Message;
use lockstep_engine::{ForwardResult, PeerMessage};
use lockstep_types::{BlockRef, Command};
use played::{Host, said, view};

/// The engine's bounds: of undecided questions about reads, and of commands that wait.
const QUESTIONS_MAX: u64 = 4096;
const OPEN_MAX: u64 = 1 << 16;

/// How many questions of its peer a leader has kept: it answers each when another one takes over.
fn questions_kept(mut host: Host) -> u64 {
    let head = BlockRef::GENESIS;
    host.hear(Message::Heartbeat { view: view(2, 2), round: 1, head, committed: head, acknowledged: head.height });
    host.sent.iter().filter(|message| matches!(message, PeerMessage::ReadIndexReply { .. })).count() as u64
}

#[test]
fn questions_of_a_peer_that_stay_undecided_are_kept_up_to_a_bound() {
    let folder = tempfile::tempdir().unwrap();
    let mut host = Host::leading(folder.path());
    (0..QUESTIONS_MAX + 100).for_each(|id| host.take(said(PeerMessage::ReadIndex { id })));
    assert_eq!(questions_kept(host), QUESTIONS_MAX);
}

#[test]
fn reads_of_clients_that_stay_undecided_leave_room_for_the_question_of_a_peer() {
    let folder = tempfile::tempdir().unwrap();
    let mut host = Host::leading(folder.path());
    // Each in a turn of its own, which makes it a question of its own.
    (0..QUESTIONS_MAX).for_each(|token| host.get_within(token, 500));
    host.take(said(PeerMessage::ReadIndex { id: 1 }));
    assert_eq!(questions_kept(host), 1);
}

#[test]
fn forwarded_commands_of_few_bytes_are_refused_beyond_a_number() {
    let folder = tempfile::tempdir().unwrap();
    let mut host = Host::leading(folder.path());
    // What is noted of each takes far more than its bytes.
    let command = Command::Plain { body: "".into() }.encode();
    (0..=OPEN_MAX).for_each(|id| host.take(said(PeerMessage::Forward { id, command: command.clone() })));
    host.turn();
    host.sent.retain(|message| matches!(message, PeerMessage::ForwardReply { .. }));
    assert_eq!(host.sent, [PeerMessage::ForwardReply { id: OPEN_MAX, result: ForwardResult::Overloaded }]);
}
