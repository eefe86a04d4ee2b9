//! The raw objects and replica reports of an observation.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use lockstep_client::StatusReport;

use crate::model::site::{Place, RemotePod};

/// The sources from which problems are explained, by ordinal. Decisions read them only to choose a leader's
/// successor and to check a lowered memory limit.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Details {
    /// The pods that the StatefulSet controls.
    pub pods: BTreeMap<usize, Pod>,
    /// The volume claims.
    pub claims: BTreeMap<usize, PersistentVolumeClaim>,
    /// The reports of the replicas that responded.
    pub reports: BTreeMap<usize, StatusReport>,
    /// Those of the other sites of a Byzantine service.
    pub remote_reports: BTreeMap<RemotePod, StatusReport>,
}

impl Details {
    /// Returns the local and the remote reports with their places.
    pub fn all_reports(&self) -> impl Iterator<Item = (Place, &StatusReport)> {
        let local = self.reports.iter().map(|(ordinal, report)| (Place::Local(*ordinal), report));
        let remote = self.remote_reports.iter().map(|(pod, report)| (Place::Remote(*pod), report));
        local.chain(remote)
    }
}
