//! Synthetic replica statuses for the tests of the command line and the kubectl plugin.

use lockstep_client::{Membership, ReplicaStatus, Role, SnapshotsStatus};
use lockstep_types::{FaultModel, Genesis, Height, ReplicaId, ServiceId, Slot, View};

use crate::commands::why::{Context, Diagnosis, Finding, Reason, Severity};
use crate::output::tools::Tools;
use crate::view::Row;

/// Returns a genesis with three voters, whose IDs repeat the bytes 1, 2 and 3.
pub fn genesis() -> Genesis {
    Genesis {
        service: ServiceId::from_bytes([9; 16]),
        fault_model: FaultModel::Crash,
        voters: (1..=3).map(|number| ReplicaId::from_bytes([number; 16])).collect(),
        machine: "KeyValue".to_owned(),
        sessions_max: Genesis::SESSIONS_MAX,
        reply_bytes_max: Genesis::REPLY_BYTES_MAX,
        snapshot_bytes: Genesis::SNAPSHOT_BYTES,
    }
}

/// Returns the row of a ready follower.
pub fn row(slot: u32, snapshots: SnapshotsStatus) -> Row {
    let status = ReplicaStatus {
        version: "1.2.3".to_owned(),
        role: Role::Follower,
        view: View::new(2, Slot::new(1)),
        slot: Some(Slot::new(slot)),
        head: Height::new(30),
        committed: Height::new(20),
        applied: Height::new(10),
        not_ready: None,
        snapshots,
        ..ReplicaStatus::unborn(ReplicaId::from_bytes([slot as u8; 16]), 1)
    };
    Row::new(format!("host-{slot}:7400"), Some(status.replica), Ok(status))
}

/// Returns the replica ID that repeats `number`.
pub fn id(number: u8) -> ReplicaId {
    ReplicaId::from_bytes([number; 16])
}

/// Returns a healthy replica in pod `kv-(slot - 1)`. Replica r1 is the leader.
pub fn replica(slot: u8) -> Row {
    let mut row = row(u32::from(slot), SnapshotsStatus::default());
    row.address = format!("kv-{}.kv-peers.apps.svc:7400", slot - 1);
    if let Ok(status) = &mut row.response {
        let configuration = genesis().configuration();
        status.service = Some(genesis().service);
        status.membership = Some(Membership { configuration, height: Height::ZERO, settled: true });
        status.role = if slot == 1 { Role::Leader } else { Role::Follower };
        status.leader = Some(id(1));
        status.leader_head = Some(status.applied);
    }
    row
}

/// Returns [`replica`] with a changed status.
pub fn with(slot: u8, change: impl FnOnce(&mut ReplicaStatus)) -> Row {
    let mut row = replica(slot);
    change(row.response.as_mut().expect("a reachable replica"));
    row
}

/// Returns [`replica`] without a status.
pub fn unreachable(slot: u8) -> Row {
    let row = replica(slot);
    Row { response: Err("connection refused".to_owned()), ..row }
}

/// Returns the context of a service named kv.
pub fn context(has_operator: bool) -> Context {
    match has_operator {
        true => Context::of_cluster(&Tools::new(None, None), "apps", "kv", Default::default()),
        false => Context { service: "kv".to_owned(), ..Context::local() },
    }
}

/// Returns the first finding.
///
/// # Panics
/// It has another severity or reason.
#[track_caller]
pub fn first(diagnosis: &Diagnosis, severity: Severity, reason: Reason) -> Finding {
    let finding = diagnosis.findings.first().cloned().expect("at least one finding");
    assert_eq!((finding.severity, finding.reason), (severity, reason), "{}", diagnosis.text());
    assert_eq!(diagnosis.fine, severity == Severity::Note);
    finding
}
