//! The status of a `ReplicatedService`. The doc comments become the field descriptions in the CRD.
//!
//! The status holds no value that changes continuously, such as a log height, so a steady service causes no writes to
//! the API server.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The state of the service, as last observed by the operator.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicatedServiceStatus {
    /// The generation of the spec that this status reflects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,

    /// The number of pods.
    #[serde(default)]
    pub replicas: i32,

    /// The number of ready replicas: voters that have caught up and are in contact with a leader.
    #[serde(default)]
    pub ready_replicas: i32,

    /// The number of voters. It differs from spec.replicas during scaling.
    #[serde(default)]
    pub voters: i32,

    /// The label selector of the pods, for the scale subresource.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,

    /// The service's id (32 hexadecimal digits), generated at bootstrap. It is needed to adopt retained volumes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_id: Option<String>,

    /// The genesis (the service's immutable initial configuration) in hexadecimal. It is recorded once, before any
    /// replica receives it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 4096))]
    pub genesis: Option<String>,

    /// The pod of the current leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader: Option<String>,

    /// The voters, and the standbys that are waiting for promotion.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["replicaId".into()]))]
    pub members: Vec<Member>,

    /// The operation in progress, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub operation: Option<Operation>,

    /// The capacity of the largest volume. spec.storage.size can be reduced to this value, but no further.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32))]
    pub volume_size: Option<String>,

    /// Ready: every replica is up to date and ready. Available: requests commit. FaultTolerant: one more replica may
    /// fail. Progressing: the operator is making a change. Degraded: something is wrong, and the message says what to
    /// do.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
}

impl ReplicatedServiceStatus {
    /// Returns the condition of this type.
    pub fn condition(&self, type_: &str) -> Option<&Condition> {
        self.conditions.iter().find(|condition| condition.type_ == type_)
    }
}

/// A voter or standby.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Member {
    /// The pod that runs the member. Absent if none is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod: Option<String>,
    /// The member's number within the service, from 1. Never reused.
    pub slot: i64,
    /// The replica's identity (32 hexadecimal digits), generated with its data directory.
    pub replica_id: String,
    /// True for a non-voting member.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub standby: bool,
}

/// An operation in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Operation {
    /// The kind of operation.
    pub kind: OperationKind,
    /// The object of the operation, such as a pod, or a member's slot and identity.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// The identity of the replica being added.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub newcomer: Option<String>,
    /// The pod of the replica being added.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod: Option<String>,
    /// The next step.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub step: Option<OperationStep>,
    /// The time at which the operation started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<Time>,
    /// What the operation is waiting for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waiting_for: Option<String>,
}

/// The next step of a membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum OperationStep {
    /// Add the new replica as a non-voting member.
    AddStandby,
    /// Send the new replica its genesis and slot.
    Join,
    /// Wait for the new replica to catch up.
    CatchUp,
    /// Promote the new replica to a voter.
    Promote,
    /// Transfer leadership away from the member that is to be removed.
    HandOver,
    /// Remove the member.
    Remove,
}

/// The kind of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum OperationKind {
    /// Creating the service and sending the genesis to all replicas.
    Bootstrap,
    /// Replacing outdated pods, one at a time.
    Roll,
    /// Replacing a member whose volume is lost with a new replica.
    ReplaceMember,
    /// Adding voters, one at a time.
    ScaleUp,
    /// Removing members one at a time, then their pods and volumes.
    ScaleDown,
    /// Expanding the volumes.
    GrowVolumes,
    /// Waiting for replicas to recover by themselves.
    Recover,
}
