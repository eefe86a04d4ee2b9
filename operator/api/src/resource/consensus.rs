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
    /// network by themselves. Raise it if pauses of nodes or lost packets cause elections. Defaults to 500.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = rules::ELECTION_TIMEOUT)]
    pub election_timeout_ms: Option<i32>,
}
