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

    /// The maximum number of operations in a branch of a transaction, as with etcd's --max-txn-ops: from 1 to 16384.
    /// Defaults to 128.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = rules::ETCD_MAX_TXN_OPS)]
    pub max_txn_ops: Option<i32>,

    /// The time after which an unused token of an etcd user expires, such as 90s or 1h. Defaults to 5m.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32))]
    #[x_kube(validation = rules::ETCD_TOKEN_TTL)]
    pub token_ttl: Option<String>,

    /// Whether etcd's clients may use TLS without a client certificate. Such a client can do everything in etcd's API
    /// until you enable its authentication. Needs spec.tls. Defaults to false.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_certificate_optional: Option<bool>,

    /// Whether etcd's API accepts any client certificate from a trusted CA, and takes its common name as the etcd user,
    /// as with etcd's --client-cert-auth. Needs spec.tls. Defaults to false.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub common_name_users: Option<bool>,
}
