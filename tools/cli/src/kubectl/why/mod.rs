//! `kubectl lockstep why`: adds findings from Kubernetes objects to those from the replicas' statuses.

mod cluster;
mod conditions;
mod pods;
#[cfg(test)]
mod tests;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;

use crate::commands::why::{Context, Diagnosis, Redundancy, replica_findings};
use crate::kubectl::k8s::gather::ClusterState;
use crate::view::Row;

/// Diagnoses a service on Kubernetes. `rows` holds the replicas' statuses, or the reason why they could not be queried.
pub fn of_cluster(state: &ClusterState, rows: Result<&[Row], &str>, context: &Context) -> Diagnosis {
    let pods_losing_data: Option<Vec<String>> =
        state.claims.as_ref().map(|claims| claims.iter().filter(|claim| is_losing_data(claim)).map(pod_of).collect());
    let redundancy = Redundancy::of(rows.ok(), pods_losing_data.as_deref(), context);
    let from_cluster = cluster::findings(state, context, &redundancy);

    let findings = if state.is_stopped() {
        // A stopped service has no replicas to report on.
        let mut findings = from_cluster;
        findings.push(conditions::stopped(state, context));
        findings
    } else {
        let combined = match rows {
            Ok(rows) => cluster::join(state, from_cluster, replica_findings(rows, context, &redundancy), &redundancy),
            Err(why) => cluster::without_replicas(from_cluster, state, why),
        };
        conditions::withdraw_waits(combined)
    };
    Diagnosis { is_unconfirmed: rows.is_err(), ..Diagnosis::new(&context.service, findings) }
}

/// Returns `true` if a claim's data is lost, or will be deleted with its pod.
fn is_losing_data(claim: &PersistentVolumeClaim) -> bool {
    let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref());
    claim.metadata.deletion_timestamp.is_some() || phase == Some("Lost")
}

/// Returns the name of the pod that uses a claim. Claims are named `data-POD`.
fn pod_of(claim: &PersistentVolumeClaim) -> String {
    let name = claim.name_any();
    name.strip_prefix("data-").unwrap_or(&name).to_owned()
}
