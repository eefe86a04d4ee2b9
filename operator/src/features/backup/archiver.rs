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

fn has_backup(service: &Service) -> bool {
    service
        .backup
        .as_ref()
        .zip(service.status.backup.as_ref())
        .is_some_and(|(settings, it)| health::is_proven(settings, it))
}

/// Returns the Deployment, if the service should have one.
///
/// Unless it keeps the chain, it starts after the first backup. It would otherwise take one more that nothing verifies.
pub fn build(service: &Service) -> Option<Deployment> {
    let settings = service.backup.as_ref().filter(|settings| settings.archive && !service.is_stopped())?;
    let is_available = service.status.condition(AVAILABLE).is_some_and(|condition| condition.status == "True");
    if !(has_backup(service) || (settings.chain && is_available)) {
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
    let is_withdrawn = access.is_refused && has_backup(service);
    let mut desired = build(service).filter(|_| access.obstacle.is_none());
    if is_wanted && !is_withdrawn && (desired.is_none() || !has_backup(service)) {
        let runs = |it: &Deployment| it.status.as_ref().is_some_and(|status| status.available_replicas > Some(0));
        if let Some(existing) = ARCHIVER.existing(cluster).await?.filter(|it| desired.is_none() || runs(it))
            && !has_lost_consent(cluster, &existing).await?
        {
            desired = Some(existing);
        }
    }
    ARCHIVER.reconcile(cluster, desired, now).await
}

/// Returns true if the claim or the Secret of an archiver's store, which the spec may no longer name, refuses it.
async fn has_lost_consent(cluster: &Cluster<'_>, archiver: &Deployment) -> Result<bool, Error> {
    let Some(object) = archiver.spec.as_ref().and_then(|spec| pod::shared(spec.template.spec.as_ref()?)) else {
        return Ok(false);
    };
    let refuses = |found| !consent::is_given(&cluster.service.name, &found) && !object.is_exempt(cluster.service);
    Ok(cluster.shared(object).await?.is_some_and(refuses))
}
