//! The spec of a `ReplicatedService` in release 0.1.0. [`resource`](crate::resource) shares the nested types that are
//! defined here. They cannot change, and their doc comments become the field descriptions in the CRD.

use std::collections::BTreeMap;
use std::fmt;

use k8s_openapi::api::core::v1::ResourceRequirements;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use crate::frozen::{FaultModel, PodOptions, ReplicatedService, ReplicatedServiceSpec, StateMachine};
use crate::quantity::Amount;
use crate::{rules, schema};

/// The volumes that hold each replica's log and snapshots.
#[derive(KubeSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[expect(clippy::exhaustive_structs, reason = "released")]
pub struct Storage {
    /// The size of each replica's volume, such as 1Gi. It can grow if the storage class allows expansion. It cannot
    /// shrink, but an increase that no volume has received can be reverted. Any size is accepted while
    /// status.unprovisioned is true.
    #[serde(deserialize_with = "schema::size")]
    #[schemars(with = "schema::Size")]
    #[x_kube(validation = rules::SIZE_QUANTITY)]
    pub size: String,

    /// The storage class of the volumes. Defaults to the cluster's default class. As in a claim, the empty string
    /// selects volumes without a class. Later, you can remove the field or set it to status.storageClassName. Any
    /// class is accepted while status.unprovisioned is true.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub storage_class_name: Option<String>,

    /// How long to wait, such as 10m, before replacing a replica whose volume is on an unreachable node. If unset, such
    /// a replica is never replaced. Set it for node-local volumes. It applies only if the PersistentVolume's node
    /// affinity names a host (kubernetes.io/hostname) that is gone or not ready, and the replica responds to neither
    /// the operator nor the leader. Zonal and other network volumes never qualify. The wait starts when the operator
    /// first observes this and records it on the claim. Afterwards, if the other replicas form a quorum, the operator
    /// deletes the claim, force-deletes the pod and adds a new replica. Requires an operator that watches all
    /// namespaces, because it must read nodes and persistent volumes.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 8))]
    #[x_kube(validation = rules::REPLACE_AFTER)]
    pub replace_after: Option<String>,

    /// What happens to the volumes when this resource is deleted. Keep: they are retained, and a new resource of the
    /// same name can adopt them through spec.serviceId. Delete: they are deleted permanently. A change takes effect
    /// within seconds, provided that the operator is running.
    #[serde(default)]
    pub on_delete: OnDelete,
}

/// Snapshot frequency and log retention.
#[derive(KubeSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[expect(clippy::exhaustive_structs, reason = "released")]
pub struct Snapshots {
    /// The amount of log between two snapshots, from 4Ki to 1Ti. Smaller values cause more disk writes, and larger
    /// values keep more log on each volume. In the crash model, the default of 64Mi is a minimum: the interval grows to
    /// 0.7 times the size of the state if the volume has the space. Any other value is fixed. Immutable.
    #[serde(default = "Snapshots::every_bytes_default", deserialize_with = "schema::size")]
    #[schemars(with = "schema::Size")]
    #[x_kube(validation = rules::EVERY_BYTES_QUANTITY, validation = rules::EVERY_BYTES_FIXED)]
    pub every_bytes: String,

    /// How much log the leader retains below its snapshots for a lagging but responsive replica, from 0 to 1Pi. A
    /// replica that lags further must install a snapshot. With a very small value, it may never catch up under heavy
    /// writes. With a large state, the amount grows by the same factor as the default snapshot interval. Changing this
    /// causes a rolling restart.
    #[serde(default = "Snapshots::retain_log_bytes_default", deserialize_with = "schema::size")]
    #[schemars(with = "schema::Size")]
    #[x_kube(validation = rules::RETAIN_LOG_BYTES_QUANTITY)]
    pub retain_log_bytes: String,
}

impl Snapshots {
    /// Returns `every_bytes` as a number of bytes.
    ///
    /// # Errors
    /// The validation message, if the field is not a quantity that fits in a `u64`.
    pub fn every(&self) -> Result<u64, String> {
        let bytes = Amount::parse(&self.every_bytes).and_then(Amount::bytes);
        bytes.ok_or_else(|| format!("spec.snapshots.everyBytes: {}", rules::EVERY_BYTES_QUANTITY.1))
    }

    /// Returns `retain_log_bytes` as a number of bytes.
    ///
    /// # Errors
    /// As for [`Self::every`].
    pub fn retain_log(&self) -> Result<u64, String> {
        let bytes = Amount::parse(&self.retain_log_bytes).and_then(Amount::bytes);
        bytes.ok_or_else(|| format!("spec.snapshots.retainLogBytes: {}", rules::RETAIN_LOG_BYTES_QUANTITY.1))
    }

    fn every_bytes_default() -> String {
        "64Mi".to_owned()
    }

    fn retain_log_bytes_default() -> String {
        "256Mi".to_owned()
    }
}

impl Default for Snapshots {
    fn default() -> Self {
        Snapshots { every_bytes: Self::every_bytes_default(), retain_log_bytes: Self::retain_log_bytes_default() }
    }
}

/// What happens to the volumes when the resource is deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[expect(clippy::exhaustive_enums, reason = "released")]
pub enum OnDelete {
    /// The volumes are retained.
    #[default]
    Keep,
    /// The volumes are deleted permanently.
    Delete,
}

/// The image pull policy, as in a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[expect(clippy::exhaustive_enums, reason = "released")]
pub enum ImagePullPolicy {
    /// Pull whenever a pod starts.
    Always,
    /// Pull only if the node does not have the image.
    IfNotPresent,
    /// Never pull. The image must already be on the node.
    Never,
}

impl fmt::Display for ImagePullPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The CPU and memory of each replica.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[expect(clippy::exhaustive_structs, reason = "released")]
pub struct Resources {
    /// The resources that the scheduler reserves for each replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<BTreeMap<String, schema::ResourceAmount>>")]
    pub requests: Option<BTreeMap<String, Quantity>>,

    /// The resource limits of each replica. A replica that exceeds its memory limit is killed and restarted.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<BTreeMap<String, schema::ResourceAmount>>")]
    pub limits: Option<BTreeMap<String, Quantity>>,
}

impl From<Resources> for ResourceRequirements {
    fn from(Resources { requests, limits }: Resources) -> Self {
        ResourceRequirements { requests, limits, claims: None }
    }
}
