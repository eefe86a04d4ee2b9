//! The state that the operator keeps in memory for one resource between reconciles.

pub mod failure_detector;
pub mod link_monitor;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use lockstep_api::reason::Reason;

use crate::cluster::epochs::Epochs;
use crate::features::Features;
use crate::model::history::History;
use crate::model::object::{HASH, ObjectKey, annotation};
use crate::model::observed::Observed;
use crate::model::stored::Stored;
use crate::model::validate::Validator;
use crate::state::failure_detector::FailureDetector;
use crate::state::link_monitor::LinkMonitor;

/// The shortest interval between two prompts to create a missing pod.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The in-memory state of one resource. Safety never depends on it, so it is not persisted.
#[derive(Debug, Default)]
pub struct ServiceState {
    /// What validation remembers.
    pub validator: Validator,
    /// What the features remember.
    pub features: Features,
    /// The verified membership changes of a Byzantine service.
    pub epochs: Epochs,
    /// The links between the replicas.
    pub links: LinkMonitor,
    /// True if the last action failed to apply the client Service.
    pub client_service_failed: bool,
    detector: FailureDetector,
    /// The version of each object right after the operator last applied it.
    applied: BTreeMap<ObjectKey, Fingerprint>,
    /// The UID of the pod whose last eviction was blocked.
    blocked_eviction: Option<String>,
    /// The UID of the pod whose replacement failed its last dry run, and the API server's message.
    rejection: Option<(String, String)>,
    /// The time since which a pod has been missing.
    missing_since: Option<Instant>,
    /// The time at which the StatefulSet controller was last prompted to create it.
    retried_at: Option<Instant>,
    /// The reason of the current wait, and when that wait began.
    wait: Option<(Reason, Instant)>,
    /// The error of the last action, until a reconcile succeeds.
    last_error: Option<String>,
    /// The number of consecutive failed reconciles.
    failures: u32,
}

impl ServiceState {
    /// Records which pods were `unreachable` in this reconcile.
    pub fn record_unreachable(&mut self, unreachable: BTreeSet<String>, now: Instant) {
        self.detector.record(unreachable, now);
    }

    /// Discards the misses of all pods.
    pub fn reset_failure_detector(&mut self) {
        self.detector = FailureDetector::default();
    }

    /// Returns the history that applies to `observed`.
    pub fn history(&self, observed: &Observed, rollout_limit_reached: bool, now: Instant) -> History {
        let unchanged = observed
            .objects
            .iter()
            .filter(|(key, object)| self.applied.get(key) == Some(&Fingerprint::of(object.metadata())));
        History {
            down_pods: self.detector.down(now),
            unchanged_objects: unchanged.map(|(key, _)| key.clone()).collect(),
            blocked_eviction: self.blocked_eviction.clone(),
            rejection: self.rejection.clone(),
            client_service_failed: self.client_service_failed,
            rollout_limit_reached,
            last_error: self.last_error.clone(),
            stored: Stored::Searching,
        }
    }

    /// Records the `metadata` that the API server returned for an applied object.
    pub fn object_applied(&mut self, key: ObjectKey, metadata: &ObjectMeta) {
        self.applied.insert(key, Fingerprint::of(metadata));
    }

    /// Records that an action completed.
    pub fn action_completed(&mut self) {
        self.blocked_eviction = None;
        self.rejection = None;
    }

    /// Records that a disruption budget blocked the eviction of the pod with this UID.
    pub fn eviction_blocked(&mut self, pod: String) {
        self.blocked_eviction = Some(pod);
        self.rejection = None;
    }

    /// Records that the API server would reject the replacement of the pod with this UID.
    pub fn replacement_rejected(&mut self, pod: String, message: String) {
        self.blocked_eviction = None;
        self.rejection = Some((pod, message));
    }

    /// Records whether a pod is `missing`, and returns for how long one has been.
    pub fn record_missing(&mut self, missing: bool, now: Instant) -> Duration {
        if !missing {
            self.missing_since = None;
            return Duration::ZERO;
        }
        let since = *self.missing_since.get_or_insert(now);
        now.duration_since(since)
    }

    /// Returns true if the StatefulSet controller may be prompted again, and records that it is.
    pub fn try_prompt_creation(&mut self, now: Instant) -> bool {
        let due = self.retried_at.is_none_or(|last| now.duration_since(last) >= RETRY_INTERVAL);
        if due {
            self.retried_at = Some(now);
        }
        due
    }

    /// Returns how long the service has been waiting for this reason.
    pub fn waited(&self, reason: Reason, now: Instant) -> Duration {
        match self.wait {
            Some((current, since)) if current == reason => now.duration_since(since),
            Some(_) | None => Duration::ZERO,
        }
    }

    /// Records the error of an action, for the next status to report.
    pub fn action_failed(&mut self, error: String) {
        self.last_error = Some(error);
    }

    /// Records that a reconcile succeeded.
    pub fn reconcile_succeeded(&mut self) {
        self.last_error = None;
        self.failures = 0;
    }

    /// Returns the number of consecutive failed reconciles.
    pub fn failures(&self) -> u32 {
        self.failures
    }

    /// Records that a reconcile failed, and returns the number of consecutive failures.
    pub fn reconcile_failed(&mut self) -> u32 {
        self.failures = self.failures.saturating_add(1);
        self.failures
    }

    /// Records the reason of the current wait, and returns how long the service has been waiting for that same reason.
    pub fn record_wait(&mut self, reason: Option<Reason>, now: Instant) -> Duration {
        let since = match self.wait {
            Some((previous, since)) if Some(previous) == reason => since,
            Some(_) | None => now,
        };
        self.wait = reason.map(|reason| (reason, since));
        now.duration_since(since)
    }
}

/// The identity of one version of an object's desired state.
#[derive(Debug, PartialEq, Eq)]
struct Fingerprint {
    hash: Option<String>,
    version: Version,
}

#[derive(Debug, PartialEq, Eq)]
enum Version {
    /// Preferred, because status updates do not change it.
    Generation(i64),
    /// For kinds that have no generation.
    Resource(Option<String>),
}

impl Fingerprint {
    fn of(metadata: &ObjectMeta) -> Self {
        let version = match metadata.generation {
            Some(generation) => Version::Generation(generation),
            None => Version::Resource(metadata.resource_version.clone()),
        };
        Fingerprint { hash: annotation(metadata, HASH).map(str::to_owned), version }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_time_restarts_when_the_reason_changes() {
        let (start, mut state) = (Instant::now(), ServiceState::default());
        let mut waited = |reason, second| state.record_wait(reason, start + Duration::from_secs(second)).as_secs();
        assert_eq!(waited(Some(Reason::Rolling), 0), 0);
        assert_eq!(waited(Some(Reason::Rolling), 7), 7);
        assert_eq!(waited(Some(Reason::ReplicasNotReady), 8), 0);
        assert_eq!(waited(Some(Reason::ReplicasNotReady), 10), 2);
        assert_eq!(waited(None, 11), 0);
        assert_eq!(waited(Some(Reason::ReplicasNotReady), 20), 0);
    }

    #[test]
    fn fingerprint_ignores_status_updates() {
        let fingerprint = |version: &str, generation: Option<i64>| {
            Fingerprint::of(&ObjectMeta { generation, resource_version: Some(version.into()), ..Default::default() })
        };
        assert_eq!(fingerprint("1", Some(1)), fingerprint("2", Some(1)));
        assert_ne!(fingerprint("1", Some(1)), fingerprint("2", Some(2)));
        assert_ne!(fingerprint("1", None), fingerprint("2", None));
    }
}
