//! `spec.etcd`. The doc comments become the field descriptions in the CRD.

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use crate::rules;

/// Settings for the built-in machine Etcd.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct EtcdSettings {
    /// The history that automatic compaction keeps: a number of revisions, such as "10000" (YAML needs the quotes), or
    /// a time, such as 1h. Without this field, the history grows until a client compacts it, as kube-apiserver does.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32))]
    #[x_kube(validation = rules::ETCD_COMPACTION)]
    pub compaction: Option<String>,

    /// The interval at which an idle watch receives the current revision, if it asked for progress notifications.
    /// Defaults to 10m.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32))]
    #[x_kube(validation = rules::ETCD_PROGRESS_INTERVAL)]
    pub progress_interval: Option<String>,
}
