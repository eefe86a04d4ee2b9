//! Adds problems to the conditions that describe the decision. A problem never hides what they already report.

use lockstep_api::reason::Reason;

use super::health::{corruption, warnings};
use super::{DEGRADED, Draft, READY, Report};
use crate::model::problem::Problem;

impl Report for Problem {
    fn write(&self, draft: &mut Draft<'_>) {
        draft.problems.push(self.clone());
    }
}

/// Adds the reported problems, and those of the running replicas.
pub fn add(Draft { service, observed, status, list, problems, .. }: &mut Draft<'_>) {
    // `kubectl get` and `kubectl lockstep list` show only the message of Ready.
    if let Some(first) = problems.iter().find(|problem| problem.reason != Reason::Stalled && !list.holds(READY)) {
        list.amend(READY, None, &first.message);
    }
    for Problem { reason, message } in problems.iter().chain(&warnings(service, observed)) {
        if list.holds(DEGRADED) {
            let is_symptom =
                [Reason::PodsStuck, Reason::ReplicasNotReady].iter().any(|it| list.has_reason(DEGRADED, *it));
            list.amend(DEGRADED, (is_symptom && *reason == Reason::PodsRejected).then_some(*reason), message);
        } else {
            list.push(DEGRADED, true, *reason, message);
        }
    }
    let (is_degraded, is_rebuilt) = (list.holds(DEGRADED), list.has_reason(DEGRADED, Reason::StateRebuilt));
    if let Some(message) = corruption(service, observed).filter(|_| !is_degraded && !is_rebuilt) {
        list.push(DEGRADED, false, Reason::CorruptionRepaired, &message);
    }
    status.unprovisioned =
        is_degraded && status.genesis.is_none() && observed.claims.values().all(|claim| claim.vacant.is_some());
}
