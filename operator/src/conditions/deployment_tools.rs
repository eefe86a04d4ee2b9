//! The conditions Stalled and Reconciling, from which kstatus and so Flux derive the health of a resource.
//!
//! Apart from these, kstatus reads only Ready, which says nothing about the worker, the issuers and the backups.

use lockstep_api::reason::Reason;

use super::{BACKED_UP, DEGRADED, DELIVERING, Draft, PROGRESSING, READY, RECONCILING, STALLED, WEB_CONFIGURED};
use crate::model::problem::Problem;

/// Adds at most one of the two conditions. Degraded must not have the warnings of running replicas yet.
pub fn add(draft: &mut Draft<'_>) {
    let found = stalled(draft).map(|cause| (STALLED, cause)).or_else(|| Some((RECONCILING, reconciling(draft)?)));
    if let Some((type_, Problem { reason, message })) = found {
        draft.list.push(type_, true, reason, &message);
    }
}

/// A tool fails a deployment at once for this condition, so it leaves out what usually passes by itself.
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
        | Reason::StoreNearlyFull => false,
        reason => reason.remedy().is_some(),
    };
    let degraded = list.cause(DEGRADED, true).filter(|_| !list.holds(READY));
    [degraded, list.cause(DELIVERING, false), list.cause(WEB_CONFIGURED, false), list.cause(BACKED_UP, false)]
        .into_iter()
        .flatten()
        .find(needs_administrator)
}

fn reconciling(Draft { service, list, .. }: &Draft<'_>) -> Option<Problem> {
    let is_scheduled = service.backup.as_ref().is_some_and(|settings| settings.schedule.is_some());
    let is_pending = |cause: &Problem| match cause.reason {
        Reason::WaitingToDeliver | Reason::FetchingKeys | Reason::WaitingForArchive | Reason::BackupStuck => true,
        Reason::NoBackup => is_scheduled,
        _ => false,
    };
    let companions = [list.cause(DELIVERING, false), list.cause(WEB_CONFIGURED, false), list.cause(BACKED_UP, false)]
        .into_iter()
        .flatten();
    list.cause(PROGRESSING, true).or_else(|| companions.filter(|_| !service.is_stopped()).find(is_pending))
}
