//! The status of a `ReplicatedService` in release 0.1.0. [`resource`](crate::resource) shares the nested types that are
//! defined here. They cannot change, and their doc comments become the field descriptions in the CRD.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use crate::frozen::ReplicatedServiceStatus;

/// A voter or standby.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[expect(clippy::exhaustive_structs, reason = "released")]
pub struct Member {
    /// The pod that runs the member. Absent if none is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 128))]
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
#[expect(clippy::exhaustive_structs, reason = "released")]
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
#[expect(clippy::exhaustive_enums, reason = "released")]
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
#[expect(clippy::exhaustive_enums, reason = "released")]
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
