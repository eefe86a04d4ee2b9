//! `spec.consensus`. The doc comments become the field descriptions in the CRD.

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use crate::rules;

/// Settings for the protocol between the replicas.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct ConsensusSettings {
    /// The shortest time in milliseconds for which the replicas wait for a silent leader. They extend it on a slow
    /// network by themselves. Raise it if pauses of nodes or lost packets cause elections. Defaults to 500. A change
    /// restarts the replicas one at a time.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = rules::ELECTION_TIMEOUT)]
    pub election_timeout_ms: Option<i32>,

    /// The zone in which the leader should run, as in the node label topology.kubernetes.io/zone. While the service is
    /// steady, the operator transfers leadership to a healthy voter there. It needs the Crash fault model, and an
    /// operator that may read nodes. A change restarts no replica. By default, any voter leads.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 63))]
    #[x_kube(validation = rules::LEADER_ZONE)]
    pub preferred_leader_zone: Option<String>,
}
