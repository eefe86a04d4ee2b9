//! The clients, settings and state that all reconciles share.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use kube::Client;
use kube::runtime::events::Recorder;

use crate::cluster::events::EventLists;
use crate::cluster::fetch_slots::FetchSlots;
use crate::cluster::metrics::Metrics;
use crate::cluster::rollout_limit::RolloutLimiter;
use crate::model::validate::Defaults;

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
    /// The registries from which code may be pulled. If there are none, all are allowed.
    pub allowed_registries: Vec<String>,
    /// The interval between two reconciles of an idle service.
    pub poll: Duration,
    /// The operator's metrics.
    pub metrics: Metrics,
    /// The limit on concurrent rollouts, which spans all services.
    pub rollouts: Mutex<RolloutLimiter>,
    /// The limit on concurrent fetches of code and keys, which spans all services.
    pub fetch_slots: FetchSlots,
    /// The budget for lists of events, which spans all services.
    pub event_lists: EventLists,
    /// The backup resources of all services.
    pub backups: crate::cluster::backups::Cache,
    /// The nodes of all services.
    pub nodes: crate::cluster::nodes::Cache,
}

impl Context {
    /// Locks the rollout limiter.
    pub fn rollouts(&self) -> MutexGuard<'_, RolloutLimiter> {
        self.rollouts.lock().expect("never poisoned")
    }
}
