//! The inputs of a decision that come from this process's memory and cannot be observed in the cluster.

use std::collections::BTreeSet;

use crate::model::object::ObjectKey;
use crate::model::stored::Stored;

/// The knowledge that earlier reconciles contribute to the current one.
///
/// A newly started operator has the default value. That can delay an action or repeat one, but it never makes an unsafe
/// action possible.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// The UIDs of the pods that the [failure detector](crate::state::failure_detector) considers to be down.
    pub down_pods: BTreeSet<String>,
    /// The objects that have not changed since the operator last applied them.
    pub unchanged_objects: BTreeSet<ObjectKey>,
    /// The UID of the pod whose last eviction was blocked by a disruption budget.
    pub blocked_eviction: Option<String>,
    /// The UID of the pod whose replacement failed its last dry run, and the API server's message.
    pub rejection: Option<(String, String)>,
    /// True if the last action failed to apply the client Service.
    pub client_service_failed: bool,
    /// True if the rollouts of other services exhaust the limit on concurrent rollouts.
    pub rollout_limit_reached: bool,
    /// The error of the last action, if it failed and no reconcile has succeeded since.
    pub last_error: Option<String>,
    /// What the search of the store has found. The search adds it after the other fields are known.
    pub stored: Stored,
}
