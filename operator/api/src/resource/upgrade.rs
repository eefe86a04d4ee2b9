//! `spec.upgrade`. The doc comments become the field descriptions in the CRD.

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use crate::rules;

/// Settings with which a new release or other pod settings can be tried, and taken back.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct UpgradeSettings {
    /// The number of pods that a rollout replaces, from the highest ordinal down. The others keep their image and
    /// settings until you raise or remove this field, also when Kubernetes recreates them. With 0, no rollout starts.
    /// Of several sites, only the first has canaries. By default, a rollout replaces all pods.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = rules::CANARY_REPLICAS)]
    pub canary_replicas: Option<i32>,

    /// The release to which the service must be able to go back: 0.1.3 or 0.1.4. The service then stays at or below the
    /// feature level of that release, and lacks what a higher level adds. The field cannot lower a level that the service
    /// already has. A change restarts the replicas one at a time. By default, the service raises its level by itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 16))]
    #[x_kube(validation = rules::COMPATIBLE_WITH)]
    pub compatible_with: Option<String>,
}
