//! Adds problems to the conditions that describe the decision. A problem never hides what they already report.

use lockstep_api::reason::Reason;

use super::health::{corruption, warnings};
use super::list::List;
use super::{DEGRADED, Draft, READY, Report, deployment_tools};
use crate::model::problem::Problem;

impl Report for Problem {
    fn write(&self, draft: &mut Draft<'_>) {
        draft.problems.push(self.clone());
    }
}

/// Returns true if the problem means that a part of the spec is not in force. The others are about a running service.
fn is_unmet(problem: &Problem) -> bool {
    !matches!(
        problem.reason,
        Reason::CertificateExpiring
            | Reason::CertificateRejected
            | Reason::ConflictingVotes
            | Reason::SiteUnreachable
            | Reason::MemberWithoutSite
    )
}

/// Adds the reported problems, and those of the running replicas.
pub fn add(draft: &mut Draft<'_>) {
    let Draft { list, problems, .. } = draft;
    problems.sort_by_key(|problem| !is_unmet(problem));
    // `kubectl get` and `kubectl lockstep list` show only the message of Ready.
    match problems.first() {
        Some(first) if list.holds(READY) && is_unmet(first) => list.push(READY, false, first.reason, &first.message),
        Some(first) if !list.holds(READY) && first.reason != Reason::Stalled => list.amend(READY, None, &first.message),
        Some(_) | None => {}
    }
    degrade(list, problems);
    deployment_tools::add(draft);

    let Draft { service, observed, status, list, .. } = draft;
    degrade(list, &warnings(service, observed));
    let (is_degraded, is_rebuilt) = (list.holds(DEGRADED), list.has_reason(DEGRADED, Reason::StateRebuilt));
    if let Some(message) = corruption(service, observed).filter(|_| !is_degraded && !is_rebuilt) {
        list.push(DEGRADED, false, Reason::CorruptionRepaired, &message);
    }
    status.unprovisioned =
        is_degraded && status.genesis.is_none() && observed.claims.values().all(|claim| claim.vacant.is_some());
}

fn degrade(list: &mut List<'_>, problems: &[Problem]) {
    // A reason without a remedy is a wait.
    for Problem { reason, message } in problems.iter().filter(|problem| problem.reason.remedy().is_some()) {
        if list.holds(DEGRADED) {
            let is_symptom =
                [Reason::PodsStuck, Reason::ReplicasNotReady].iter().any(|it| list.has_reason(DEGRADED, *it));
            list.amend(DEGRADED, (is_symptom && *reason == Reason::PodsRejected).then_some(*reason), message);
        } else {
            list.push(DEGRADED, true, *reason, message);
        }
    }
}
