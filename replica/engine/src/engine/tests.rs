//! Tests of what an engine reports to its host.

use std::sync::Arc;

use lockstep_consensus::Message;
use lockstep_types::{FaultModel, Genesis, NotReadyCode, ServiceId, Slot, View};
use lockstep_wal::FileDisk;

use super::*;
use crate::{Identity, RejectedMessage};

const NOW: Moment = Moment::from_micros(1_000_000);

/// Starts the first of three voters.
fn start(folder: &tempfile::TempDir) -> Engine<FileDisk> {
    let disk = Arc::new(FileDisk::open(folder.path()).unwrap());
    let mut identity = Identity::start(&*disk, [1; 16]).unwrap();
    let genesis = Genesis {
        service: ServiceId::from_bytes([5; 16]),
        fault_model: FaultModel::Crash,
        voters: vec![identity.replica, ReplicaId::from_bytes([2; 16]), ReplicaId::from_bytes([3; 16])],
        machine: "KeyValue".to_owned(),
        sessions_max: Genesis::SESSIONS_MAX,
        reply_bytes_max: Genesis::REPLY_BYTES_MAX,
        snapshot_bytes: Genesis::SNAPSHOT_BYTES,
    };
    identity.adopt(genesis, &*disk).unwrap();
    Engine::start(disk, &identity, EngineOptions::default(), NOW).unwrap()
}

#[test]
fn only_rejected_peer_messages_are_reported_and_only_once() {
    let folder = tempfile::tempdir().unwrap();
    let mut engine = start(&folder);
    let (epoch, _, _) = engine.epochs();
    let (member, stranger) = (Slot::new(2), Slot::new(9));
    for from in [member, stranger] {
        let message = PeerMessage::Consensus(Message::PreCheck { view: View::ZERO });
        engine.handle(NOW, Event::Peer { from, epoch, message });
    }
    // A follower rejects this too, but it does not come from a peer.
    engine.handle(NOW, Event::HandOver(None));

    let expected = RejectedMessage { from: stranger, reject: Reject::UnknownSlot { slot: stranger } };
    assert_eq!(engine.poll(NOW, LogTime::from_millis(1)).unwrap().rejected, [expected]);
    assert_eq!(engine.poll(NOW, LogTime::from_millis(1)).unwrap().rejected, []);
}

#[test]
fn not_ready_reason_comes_with_its_code() {
    let folder = tempfile::tempdir().unwrap();
    let status = start(&folder).status(NOW);
    assert_eq!(status.not_ready.as_deref(), Some("has not heard from a leader recently"));
    assert_eq!(status.not_ready_code, Some(NotReadyCode::NoLeader));
}
