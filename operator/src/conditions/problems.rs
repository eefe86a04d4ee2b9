//! Adds problems to the conditions that describe the decision. A problem never hides what they already report.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use lockstep_api::resource::Status;

use super::health::{CORRUPTION_REPAIRED, corruption, warnings};
use super::{DEGRADED, List, PODS_REJECTED, PODS_STUCK, READY, STATE_REBUILT};
use crate::observed::Observed;
use crate::validate::Service;

/// Something that is wrong, whatever the operator has decided.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The reason for the Degraded condition.
    pub reason: &'static str,
    /// The cause and the remedy.
    pub message: String,
}

/// Adds the `obstacles` to pods and claims, and the problems of the running replicas.
pub fn add_problems(status: &mut Status, service: &Service, observed: &Observed, obstacles: &[Problem], now: &Time) {
    let ready = status.condition(READY).filter(|ready| ready.status != "True").cloned();
    let is_rebuilt = status.condition(DEGRADED).is_some_and(|degraded| degraded.reason == STATE_REBUILT);
    let conditions = std::mem::take(&mut status.conditions);
    let mut list = List { previous: &service.status.conditions, generation: service.generation, now, conditions };

    // `kubectl get` and `kubectl lockstep list` show only the message of Ready.
    if let Some((ready, first)) = ready.zip(obstacles.iter().find(|problem| problem.reason != super::STALLED)) {
        list.push(READY, false, &ready.reason, &format!("{}; {}", ready.message, first.message));
    }
    for Problem { reason, message } in obstacles.iter().chain(&warnings(service, observed)) {
        match list.holds(DEGRADED) {
            None => list.push(DEGRADED, true, reason, message),
            Some((earlier, text)) => {
                let is_symptom = *reason == PODS_REJECTED && [PODS_STUCK, "ReplicasNotReady"].contains(&&*earlier);
                list.push(DEGRADED, true, if is_symptom { reason } else { &earlier }, &format!("{text}; {message}"));
            }
        }
    }
    let is_degraded = list.holds(DEGRADED).is_some();
    if let Some(message) = corruption(service, observed).filter(|_| !is_degraded && !is_rebuilt) {
        list.push(DEGRADED, false, CORRUPTION_REPAIRED, &message);
    }
    status.unprovisioned =
        is_degraded && status.genesis.is_none() && observed.claims.values().all(|claim| claim.vacant.is_some());
    status.conditions = list.conditions;
}
