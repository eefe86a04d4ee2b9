//! Tests of the diagnosis on synthetic replica statuses and Kubernetes objects.

mod cluster;
mod replacing;
mod replicas;

use lockstep_client::{Membership, Role, SnapshotsStatus};
use lockstep_types::{Change, Configuration, Height, ReplicaId};

use super::finding::{Finding, Reason, Severity};
use super::*;
use crate::k8s::tools::Tools;
use crate::survey::{self, tests::genesis};

fn id(number: u8) -> ReplicaId {
    ReplicaId::from_bytes([number; 16])
}

fn with_standby() -> Configuration {
    genesis().configuration().apply(&Change::AddStandby { replica: id(4) }).expect("a valid change")
}

/// Returns a healthy replica in pod `kv-(slot - 1)`. Replica r1 is the leader.
fn replica(slot: u8) -> Row {
    let mut row = survey::tests::row(u32::from(slot), SnapshotsStatus::default());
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

fn with(slot: u8, change: impl FnOnce(&mut lockstep_client::ReplicaStatus)) -> Row {
    let mut row = replica(slot);
    change(row.response.as_mut().expect("a reachable replica"));
    row
}

fn unreachable(slot: u8) -> Row {
    let row = replica(slot);
    Row { response: Err("connection refused".to_owned()), ..row }
}

fn context(has_operator: bool) -> Context {
    match has_operator {
        true => Context::of_cluster(&Tools::new(None, None), "apps", "kv", Default::default()),
        false => Context { service: "kv".to_owned(), ..Context::local() },
    }
}

fn local(rows: &[Row]) -> Diagnosis {
    of_replicas(rows, &context(false))
}

#[track_caller]
fn first(diagnosis: &Diagnosis, severity: Severity, reason: Reason) -> Finding {
    let finding = diagnosis.findings.first().cloned().expect("at least one finding");
    assert_eq!((finding.severity, finding.reason), (severity, reason), "{}", diagnosis.text());
    assert_eq!(diagnosis.fine, severity == Severity::Note);
    finding
}
