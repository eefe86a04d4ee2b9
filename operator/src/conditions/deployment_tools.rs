//! The conditions Stalled and Reconciling, from which kstatus and so Flux derive the health of a resource.
//!
//! Apart from these, kstatus reads only Ready, which says nothing about the worker, the issuers and the backups.

use lockstep_api::reason::Reason;

use super::list::List;
use super::{BACKED_UP, DEGRADED, DELIVERING, Draft, PROGRESSING, READY, RECONCILING, STALLED, WEB_CONFIGURED};
use crate::model::problem::Problem;

/// Adds at most one of the two conditions. Degraded must not have the warnings of running replicas yet.
pub fn add(draft: &mut Draft<'_>) {
    if let Some(Problem { reason, message }) = stalled(draft) {
        draft.list.push(STALLED, true, reason, &message);
    } else if let Some(Problem { reason, message }) = reconciling(draft) {
        draft.list.push(RECONCILING, true, reason, &message);
    }
}

/// Returns the cause for Stalled. A tool fails a deployment at once for this condition, so it leaves out what usually
/// passes by itself.
fn stalled(Draft { observed, list, .. }: &Draft<'_>) -> Option<Problem> {
    // A node may be added for a pod that cannot be scheduled.
    let cannot_run = observed.pods.values().any(|pod| pod.overdue && pod.stuck.is_some() && !pod.unschedulable);
    let needs_administrator = |cause: &Problem| match cause.reason {
        Reason::PodsStuck | Reason::ReplicasNotReady => cannot_run,
        Reason::StateDiverged | Reason::CertificateRejected | Reason::BackupStuck => false,
        // The other sites may not have received the same commit yet.
        Reason::SiteListsDiffer | Reason::SiteSettingsDiffer | Reason::SiteUnreachable => false,
        // The spec is in force despite these.
        Reason::CertificateExpiring
        | Reason::ConflictingVotes
        | Reason::DeliveryPaused
        | Reason::IssuerKeysStale
        | Reason::PruneFailed
        | Reason::ReplicasNotConnected
        | Reason::StoreNearlyFull => false,
        reason => reason.remedy().is_some(),
    };
    let degraded = if list.holds(READY) { None } else { list.cause(DEGRADED, true) };
    degraded.into_iter().chain(unmet_features(list)).find(needs_administrator)
}

/// Returns the causes of the conditions that are not true for the worker, the issuers and the backups.
fn unmet_features(list: &List<'_>) -> impl Iterator<Item = Problem> {
    [DELIVERING, WEB_CONFIGURED, BACKED_UP].into_iter().filter_map(|type_| list.cause(type_, false))
}

/// Returns the cause for Reconciling: what the operator is doing, or else a feature that has not started yet.
fn reconciling(Draft { service, list, .. }: &Draft<'_>) -> Option<Problem> {
    if let Some(cause) = list.cause(PROGRESSING, true) {
        return Some(cause);
    }
    if service.is_stopped() {
        return None;
    }

    let is_scheduled = service.backup.as_ref().is_some_and(|settings| settings.schedule.is_some());
    let is_pending = |cause: &Problem| match cause.reason {
        Reason::WaitingToDeliver | Reason::FetchingKeys | Reason::WaitingForArchive | Reason::BackupStuck => true,
        Reason::NoBackup => is_scheduled,
        _ => false,
    };
    unmet_features(list).find(is_pending)
}
