//! The Deployment that copies a service's committed blocks to its store.

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use lockstep_api::resource::BACKUP_OF_LABEL;

use super::access::Access;
use super::task::Task;
use super::{health, pod};
use crate::cluster::deployment::Companion;
pub use crate::cluster::deployment::Health as Archiver;
use crate::cluster::error::Error;
use crate::cluster::namespace::Cluster;
use crate::conditions::AVAILABLE;
use crate::model::consent;
use crate::model::validate::Service;

const ARCHIVER: Companion = Companion { component: "archiver", label: BACKUP_OF_LABEL, min_ready_seconds: 30 };

/// Returns true if the service has no backup yet, and its archiver must start first to find block 1.
pub fn precedes_backups(service: &Service) -> bool {
    service.backup.as_ref().is_some_and(|settings| settings.chain) && !has_backup(service)
}

/// Returns true if a backup has been verified with the present settings of the store.
fn has_backup(service: &Service) -> bool {
    match (&service.backup, &service.status.backup) {
        (Some(settings), Some(summary)) => health::is_proven(settings, summary),
        _ => false,
    }
}

/// Returns the Deployment, if the service should have one.
///
/// Unless it keeps the chain, it starts after the first backup. It would otherwise take one more that nothing verifies.
pub fn build(service: &Service) -> Option<Deployment> {
    let settings = service.backup.as_ref()?;
    if !settings.archive || service.is_stopped() {
        return None;
    }
    let is_available = service.status.condition(AVAILABLE).is_some_and(|condition| condition.status == "True");
    let may_start = has_backup(service) || (settings.chain && is_available);
    if !may_start {
        return None;
    }
    let template = pod::template(service, &Task::Archive { store: &settings.store, chain: settings.chain });
    Some(ARCHIVER.build(service, pod::labels(service), template))
}

/// Creates, updates or deletes the Deployment.
///
/// After a change of the store, the running archiver stays until a backup has shown that the new one works.
pub async fn reconcile(cluster: &Cluster<'_>, access: &Access, now: &Time) -> Result<Archiver, Error> {
    let service = cluster.service;
    let is_wanted = service.backup.as_ref().is_some_and(|settings| settings.archive) && !service.is_stopped();
    // Until the first backup, the running archiver may use the former store, which this refusal does not concern.
    let is_withdrawn = access.is_refused && has_backup(service);
    let mut desired = if access.obstacle.is_none() { build(service) } else { None };

    let lacks_proven_successor = desired.is_none() || !has_backup(service);
    if is_wanted
        && !is_withdrawn
        && lacks_proven_successor
        && let Some(existing) = ARCHIVER.existing(cluster).await?
    {
        // An archiver that does not run gives way to any successor, proven or not.
        let is_running = existing.status.as_ref().is_some_and(|status| status.available_replicas > Some(0));
        let is_worth_keeping = is_running || desired.is_none();
        if is_worth_keeping && !has_lost_consent(cluster, &existing).await? {
            desired = Some(existing);
        }
    }
    ARCHIVER.reconcile(cluster, desired, now).await
}

/// Returns true if the claim or the Secret of an archiver's store, which the spec may no longer name, refuses it.
async fn has_lost_consent(cluster: &Cluster<'_>, archiver: &Deployment) -> Result<bool, Error> {
    let pod_spec = archiver.spec.as_ref().and_then(|spec| spec.template.spec.as_ref());
    let Some(object) = pod_spec.and_then(pod::shared) else { return Ok(false) };
    let Some(found) = cluster.shared(object).await? else { return Ok(false) };
    Ok(!consent::is_given(&cluster.service.name, &found) && !object.is_exempt(cluster.service))
}
