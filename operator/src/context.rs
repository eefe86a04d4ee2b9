//! The clients, settings and state that all reconciles share.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use kube::Client;
use kube::runtime::events::Recorder;

use crate::metrics::Metrics;
use crate::rollout_limit::RolloutLimiter;
use crate::state::ServiceState;
use crate::validate::Defaults;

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
    /// The state of each resource that is not being reconciled right now, by UID.
    pub states: Mutex<HashMap<String, ServiceState>>,
}

impl Context {
    /// Locks the rollout limiter.
    pub fn rollouts(&self) -> MutexGuard<'_, RolloutLimiter> {
        self.rollouts.lock().expect("never poisoned")
    }

    /// Removes and returns the state of a resource, or a new one. The controller never reconciles a resource twice at
    /// the same time, so the caller owns the state until it calls [`Context::put_state`].
    pub fn take_state(&self, uid: &str) -> ServiceState {
        self.states.lock().expect("never poisoned").remove(uid).unwrap_or_default()
    }

    /// Stores the state of a resource for its next reconcile.
    pub fn put_state(&self, uid: String, state: ServiceState) {
        self.states.lock().expect("never poisoned").insert(uid, state);
    }
}
