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
            | Reason::ReplicasNotConnected
            | Reason::SiteUnreachable
            | Reason::MemberWithoutSite
    )
}

/// Adds the reported problems, and those of the running replicas.
pub fn add(draft: &mut Draft<'_>) {
    let Draft { list, problems, .. } = draft;
    // Problems with the spec come first. The sort is stable, so the order of the reports decides the rest.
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
    let is_degraded = list.holds(DEGRADED);
    let is_rebuilt = list.has_reason(DEGRADED, Reason::StateRebuilt);
    if !is_degraded
        && !is_rebuilt
        && let Some(message) = corruption(service, observed)
    {
        list.push(DEGRADED, false, Reason::CorruptionRepaired, &message);
    }
    status.unprovisioned =
        is_degraded && status.genesis.is_none() && observed.claims.values().all(|claim| claim.vacant.is_some());
}

/// Makes the service degraded by each of the `problems`. The first cause stays, and later ones are appended to it.
fn degrade(list: &mut List<'_>, problems: &[Problem]) {
    // A reason without a remedy is a wait.
    for Problem { reason, message } in problems.iter().filter(|problem| problem.reason.remedy().is_some()) {
        if list.holds(DEGRADED) {
            // Pods that are stuck or not ready are only a symptom if their creation is rejected.
            let shows_symptom =
                list.has_reason(DEGRADED, Reason::PodsStuck) || list.has_reason(DEGRADED, Reason::ReplicasNotReady);
            let better_reason = if shows_symptom && *reason == Reason::PodsRejected { Some(*reason) } else { None };
            list.amend(DEGRADED, better_reason, message);
        } else {
            list.push(DEGRADED, true, *reason, message);
        }
    }
}
