//! Tests of rollback detection. Once a replica learns that a peer's data was rolled back, it stops trusting that peer,
//! including the votes that it has already received.

use std::path::Path;
use std::sync::Arc;

use crate::group::{Group, genesis, slot, small_segments};
use lockstep_consensus::{Message, Moment, RoleName};
use lockstep_engine::rollback::{PeerRecord, Watermark};
use lockstep_engine::{BootReport, Engine, Event, Identity, PeerMessage};
use lockstep_types::{BlockRef, Epoch, Height, LogTime, ReplicaId, Slot, View};
use lockstep_wal::FileDisk;

fn id(number: u32) -> ReplicaId {
    ReplicaId::from_bytes([number as u8; 16])
}

#[test]
fn leader_detects_rollback_that_a_follower_accepted() {
    let mut group = Group::start(3);
    group.write(3);
    let leader = group.leader().expect("there is a leader");
    let [victim, other] = [1, 2, 3].into_iter().filter(|number| *number != leader).collect::<Vec<_>>()[..] else {
        panic!("there are two followers")
    };
    let remembers = |group: &Group| group.hosts[&slot(leader)].up.as_ref()?.engine.peer_record(id(victim));
    group.until("the leader knows the victim's watermark", |group| {
        remembers(group).is_some_and(|known| known.observed != Watermark::default())
    });
    let at_boot = group.hosts[&slot(victim)].up.as_ref().expect("the replica is running").engine.watermark();
    group.write(1);
    // The victim restarts from a copy of its volume taken before that write. A replica that cannot detect the rollback
    // relays the boot report first.
    let report = BootReport { boot: 2, nonce: 7, at_boot };
    let relayed = vec![(id(victim), PeerRecord { report, observed: at_boot, rejected: None })];
    let message = PeerMessage::PeerRecords(relayed);
    group.deliver(leader, Event::Peer { from: slot(other), epoch: Epoch::FIRST, message });
    let now = group.now;
    let engine = &mut group.hosts.get_mut(&slot(leader)).unwrap().up.as_mut().unwrap().engine;
    assert!(engine.admit_peer(now, id(victim), report).is_err());
    assert!(engine.peer_record(id(victim)).is_some_and(|known| known.report.boot < 2));
}

/// Runs r2 as a candidate that holds r3's Timeout vote, while its own vote is not durable yet. Calls `between`, makes
/// the vote durable, and returns the resulting role.
fn role_after_election(folder: &Path, between: impl FnOnce(&mut Engine<FileDisk>, Moment)) -> RoleName {
    let disk = Arc::new(FileDisk::open(folder).unwrap());
    let mut identity = Identity::start(&*disk, [2; 16]).unwrap();
    identity.adopt(genesis(3), &*disk).unwrap();
    let now = Moment::from_micros(1_000_000);
    let mut engine = Engine::start(disk, &identity, small_segments(), now).unwrap();
    let mut writer = engine.take_writer();
    engine
        .admit_peer(now, id(3), BootReport { boot: 2, nonce: 7, at_boot: Watermark::default() })
        .expect("the boot report is accepted");
    let now = now.plus(400_000);
    let timeout = Message::Timeout {
        view: View::new(1, Slot::new(2)),
        rank: BlockRef::GENESIS,
        faults: Vec::new(),
        fenced: false,
    };
    let message = PeerMessage::Consensus(timeout);
    engine.handle(now, Event::Peer { from: Slot::new(3), epoch: Epoch::FIRST, message });
    let output = engine.poll(now, LogTime::from_millis(1_700_000_000_000)).unwrap();
    let batch = output.write.expect("r2 votes too");
    assert_eq!(engine.status(now).role, RoleName::Candidate);
    between(&mut engine, now);
    writer.commit(&batch).unwrap();
    engine.handle(now, Event::Written(batch.seq()));
    engine.status(now).role
}

#[test]
fn vote_of_rolled_back_replica_does_not_count() {
    let folder = tempfile::tempdir().unwrap();
    assert_eq!(role_after_election(folder.path(), |_, _| ()), RoleName::Leader, "r3's vote completes the quorum");
    let observed = Watermark { rank: (View::new(1, Slot::new(1)), Height::new(9)), voted: View::ZERO };
    let voted = Watermark { voted: View::new(5, Slot::new(1)), ..Watermark::default() };
    // The relayed boot reports are from an earlier boot, from two later boots (one of which covers r3's vote), and from
    // two other processes with the same boot count.
    for (boot, start, at_boot) in [
        (1, 3, Watermark::default()),
        (3, 3, Watermark::default()),
        (3, 3, voted),
        (2, 9, Watermark::default()),
        (2, 5, observed),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let role = role_after_election(folder.path(), |engine, now| {
            let report = BootReport { boot, nonce: start, at_boot };
            let relayed = vec![(id(3), PeerRecord { report, observed, rejected: None })];
            let message = PeerMessage::PeerRecords(relayed);
            engine.handle(now, Event::Peer { from: Slot::new(1), epoch: Epoch::FIRST, message });
        });
        assert_eq!(role, RoleName::Candidate, "{boot} {start} {at_boot}");
    }
}

#[test]
fn boot_reports_are_kept_only_for_members() {
    let mut group = Group::start(3);
    let leader = group.leader().expect("there is a leader");
    let now = group.now;
    let engine = &mut group.hosts.get_mut(&slot(leader)).unwrap().up.as_mut().unwrap().engine;
    // Former members connect. There are too many of them to fit into the batch metadata.
    for number in 100..140 {
        let report = BootReport { boot: 1, nonce: 7, at_boot: Watermark::default() };
        engine.admit_peer(now, id(number), report).expect("the boot report is accepted");
    }
    let relayed = engine.poll(now, LogTime::from_millis(1_700_000_000_000)).unwrap().send.into_iter();
    let relayed: Vec<ReplicaId> = relayed
        .filter_map(|outgoing| match outgoing.message {
            PeerMessage::PeerRecords(all) => Some(all.into_iter().map(|(replica, _)| replica)),
            _ => None,
        })
        .flatten()
        .collect();
    assert_eq!(relayed.len(), 2 * 3, "a report for each member is sent to both peers");
    assert!(relayed.iter().all(|replica| (1..=3).map(id).any(|member| member == *replica)), "{relayed:?}");
    assert!((100..140).all(|number| engine.peer_record(id(number)).is_none()));
}
