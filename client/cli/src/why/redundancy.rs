//! The safety check before `why` advises deleting a replica's data.
//!
//! A replica may be replaced only while a quorum of the other voters is ready and keeps its data. Otherwise the
//! deletion could lose committed writes.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use lockstep_client::ReplicaStatus;

use super::context::Context;
use crate::survey::{self, Row};

/// The voters that are known to hold the service's data.
#[derive(Clone, Debug)]
pub struct Redundancy {
    /// The quorum size. `None` if no replica reported the membership.
    quorum: Option<usize>,
    /// The display names of the voters that are reachable, ready, not retired, and not losing their volumes.
    intact: BTreeSet<String>,
}

impl Redundancy {
    /// Determines the intact voters. `rows` or `claims` is `None` if it could not be read; then no voter counts as
    /// intact.
    pub fn of(rows: Option<&[Row]>, claims: Option<&[PersistentVolumeClaim]>, context: &Context) -> Self {
        let rows = rows.unwrap_or_default();
        let newest = survey::membership(rows).map(|membership| &membership.configuration);
        let votes = |status: &ReplicaStatus| {
            newest.is_some_and(|members| {
                members.slot_of(status.replica).is_some_and(|slot| members.voter(slot).is_some())
            })
        };
        let lost: Option<BTreeSet<String>> =
            claims.map(|claims| claims.iter().filter(|claim| is_losing_data(claim)).map(pod_of).collect());
        let keeps_volume = |name: &String| lost.as_ref().is_some_and(|lost| !lost.contains(name));
        // Count each replica once, even if it responds at several addresses.
        let intact: BTreeMap<_, String> = rows
            .iter()
            .filter_map(|row| Some((row, row.status()?)))
            .filter(|(_, status)| votes(status) && status.is_ready() && status.retired.is_none())
            .map(|(row, status)| (status.replica, context.name(row)))
            .filter(|(_, name)| keeps_volume(name))
            .collect();
        Redundancy { quorum: newest.map(|members| members.quorum()), intact: intact.into_values().collect() }
    }

    /// Returns a warning if the data of `name` must not be deleted, or `None` if that is safe.
    pub fn deletion_warning(&self, name: &str) -> Option<String> {
        let others = self.intact.iter().filter(|other| *other != name).count();
        match self.quorum {
            Some(quorum) if others >= quorum => None,
            Some(quorum) => Some(format!(
                "do not delete anything: {quorum} other voters must be ready with their data intact, but only {others} \
                 could be confirmed; restore the volumes and replicas first"
            )),
            None => Some(
                "do not delete anything: no replica can confirm that other copies of the data exist; restore the \
                 volumes and replicas first"
                    .to_owned(),
            ),
        }
    }
}

/// Returns `true` if a claim's data is lost, or will be deleted with its pod.
fn is_losing_data(claim: &PersistentVolumeClaim) -> bool {
    let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref());
    claim.metadata.deletion_timestamp.is_some() || phase == Some("Lost")
}

/// Returns the name of the pod that uses a claim. Claims are named `data-POD`.
pub fn pod_of(claim: &PersistentVolumeClaim) -> String {
    let name = claim.name_any();
    name.strip_prefix("data-").unwrap_or(&name).to_owned()
}
