//! The clients, settings and state that all reconciles share.

use std::collections::{HashMap, HashSet};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use kube::Client;
use kube::runtime::events::Recorder;

use crate::code::FetchSlots;
use crate::metrics::Metrics;
use crate::obstacles::EventLists;
use crate::rollout_limit::RolloutLimiter;
use crate::state::ServiceState;
use crate::validate::Defaults;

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

/// The context of every reconcile.
pub struct Context {
    /// The client for the API server.
    pub client: Client,
    /// A client that does not retry, for requests that rest on a fresh observation and must not take effect much later.
    pub no_retry: Client,
    /// The publisher of events.
    pub recorder: Recorder,
    /// The values for fields that a resource leaves unset.
    pub defaults: Defaults,
    /// The interval between two reconciles of an idle service.
    pub poll: Duration,
    /// The operator's metrics.
    pub metrics: Metrics,
    /// The limit on concurrent rollouts, which spans all services.
    pub rollouts: Mutex<RolloutLimiter>,
    /// The limit on concurrent fetches of code, which spans all services.
    pub fetch_slots: FetchSlots,
    /// The budget for lists of events, which spans all services.
    pub event_lists: EventLists,
    /// The backup resources of all services.
    pub backups: crate::backup::watch::Cache,
    /// The state of each resource that is not being reconciled right now.
    pub states: Mutex<HashMap<Target, ServiceState>>,
}

impl Context {
    /// Locks the rollout limiter.
    pub fn rollouts(&self) -> MutexGuard<'_, RolloutLimiter> {
        self.rollouts.lock().expect("never poisoned")
    }

    /// Removes and returns the state of a resource, or a new one. The controller never reconciles a resource twice at
    /// the same time, so the caller owns the state until it calls [`Context::put_state`].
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
            self.rollouts().release(&deleted.uid);
            // Metrics are labelled by name, so a new resource of the same name takes over the series.
            if !existing.iter().any(|other| other.namespace == deleted.namespace && other.name == deleted.name) {
                self.metrics.remove_resource(&deleted.namespace, &deleted.name);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use crate::fake_api::{FakeApi, Reply};

    #[tokio::test]
    async fn deleted_resource_leaves_no_state_rollout_or_metric() {
        let mut context = FakeApi::new(|_: &str, _: &str| Reply::NotFound).context();
        context.rollouts = RolloutLimiter::new(1).into();
        let target = |name: &str, uid: &str| Target { namespace: "apps".into(), name: name.into(), uid: uid.into() };
        for known in [target("deleted", "1"), target("recreated", "2"), target("kept", "3")] {
            context.metrics.set_ready(&known.namespace, &known.name, false);
            context.put_state(known, ServiceState::default());
        }
        assert!(context.rollouts().try_admit("1", Instant::now()));

        context.retain(&[target("recreated", "4"), target("kept", "3")].into());

        assert_eq!(context.states.lock().unwrap().keys().collect::<Vec<_>>(), [&target("kept", "3")]);
        assert!(context.rollouts().try_admit("3", Instant::now()));
        let mut page = String::new();
        prometheus_client::encoding::text::encode(&mut page, &context.metrics.registry()).unwrap();
        let has_series = |name: &str| page.contains(&format!("\"{name}\""));
        assert!(!has_series("deleted") && has_series("recreated") && has_series("kept"), "{page}");
    }
}
