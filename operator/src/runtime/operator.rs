//! What the process holds across reconciles: the context, and the state of each resource.

use std::collections::{HashMap, HashSet};
use std::sync::Mutex;

use crate::cluster::context::Context;
use crate::state::ServiceState;

/// A resource, as the watch identifies it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Target {
    /// The resource's namespace.
    pub namespace: String,
    /// The resource's name.
    pub name: String,
    /// The resource's UID, which tells it apart from an earlier resource of the same name.
    pub uid: String,
}

/// The running operator.
pub struct Operator {
    /// What all reconciles share.
    pub context: Context,
    /// The state of each resource that is not being reconciled right now.
    states: Mutex<HashMap<Target, ServiceState>>,
}

impl Operator {
    /// Creates an operator that knows no resource yet.
    pub fn new(context: Context) -> Self {
        Operator { context, states: Mutex::default() }
    }

    /// Removes and returns the state of a resource, or a new one. The controller never reconciles a resource twice at
    /// the same time, so the caller owns the state until it calls [`Self::put_state`].
    pub fn take_state(&self, target: &Target) -> ServiceState {
        self.states.lock().expect("never poisoned").remove(target).unwrap_or_default()
    }

    /// Stores the state of a resource for its next reconcile.
    pub fn put_state(&self, target: Target, state: ServiceState) {
        self.states.lock().expect("never poisoned").insert(target, state);
    }

    /// Drops the state, the rollout slot and the metrics of every resource that is not in `existing`.
    pub fn retain(&self, existing: &HashSet<Target>) {
        let mut states = self.states.lock().expect("never poisoned");
        for (deleted, _) in states.extract_if(|target, _| !existing.contains(target)) {
            self.context.rollouts().release(&deleted.uid);
            // Metrics are labelled by name, so a new resource of the same name takes over the series.
            let is_recreated =
                existing.iter().any(|other| other.namespace == deleted.namespace && other.name == deleted.name);
            if !is_recreated {
                self.context.metrics.remove_resource(&deleted.namespace, &deleted.name);
            }
        }
    }
}

#[cfg(test)]
mod tests {

    use std::time::Instant;

    use super::*;
    use crate::cluster::fake_api::{FakeApi, Reply};
    use crate::cluster::rollout_limit::RolloutLimiter;

    #[tokio::test]
    async fn deleted_resource_leaves_no_state_rollout_or_metric() {
        let mut context = FakeApi::new(|_: &str, _: &str| Reply::NotFound).context();
        context.rollouts = RolloutLimiter::new(1).into();
        let operator = Operator::new(context);
        let context = &operator.context;
        let target = |name: &str, uid: &str| Target { namespace: "apps".into(), name: name.into(), uid: uid.into() };
        for known in [target("deleted", "1"), target("recreated", "2"), target("kept", "3")] {
            context.metrics.set_ready(&known.namespace, &known.name, false);
            operator.put_state(known, ServiceState::default());
        }
        assert!(context.rollouts().try_admit("1", Instant::now()));

        operator.retain(&[target("recreated", "4"), target("kept", "3")].into());

        assert_eq!(operator.states.lock().unwrap().keys().collect::<Vec<_>>(), [&target("kept", "3")]);
        assert!(context.rollouts().try_admit("3", Instant::now()));
        let mut page = String::new();
        prometheus_client::encoding::text::encode(&mut page, &context.metrics.registry()).unwrap();
        let has_series = |name: &str| page.contains(&format!("\"{name}\""));
        assert!(!has_series("deleted") && has_series("recreated") && has_series("kept"), "{page}");
    }
}
