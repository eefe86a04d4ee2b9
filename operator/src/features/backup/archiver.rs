//! The Deployment that copies a service's committed blocks to its store.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::{Deployment, DeploymentSpec, DeploymentStrategy};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, Time};
use lockstep_api::resource::BACKUP_OF_LABEL;
use serde_json::json;

use super::cluster::Cluster;
use super::task::Task;
use super::{job, pod};
use crate::cluster::error::Error;
use crate::conditions::AVAILABLE;
use crate::model::drift;
use crate::model::object::{HASH, annotation, controller};
use crate::model::observed::OVERDUE_AFTER;
use crate::model::problem::quoted;
use crate::model::validate::Service;

/// The time for which the pod must run before it counts as available. One that keeps exiting then never does.
const MIN_READY_SECONDS: i32 = 30;
/// The value of the component label.
const COMPONENT: &str = "archiver";

/// The state of the Deployment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Archiver {
    /// The service should have none.
    Absent,
    /// Its pod is not available yet.
    Starting,
    /// Its pod runs, which does not mean that blocks reach the store.
    Running,
    /// It is down for this reason.
    Down(String),
}

impl Archiver {
    /// Returns the reason why the archiver is down, if it is.
    pub fn problem(self) -> Option<String> {
        if let Archiver::Down(cause) = self { Some(cause) } else { None }
    }
}

/// Returns true if the service has no backup yet, and its archiver must start first to find block 1.
pub fn precedes_backups(service: &Service) -> bool {
    service.backup.as_ref().is_some_and(|settings| settings.chain) && !has_backup(service)
}

fn has_backup(service: &Service) -> bool {
    service.status.backup.as_ref().is_some_and(|summary| summary.last_backup.is_some())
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
    let mut template = pod::template(service, &Task::Archive { store: &settings.store, chain: settings.chain });
    let selector: BTreeMap<String, String> =
        [("app.kubernetes.io/component", COMPONENT), (BACKUP_OF_LABEL, &service.name)]
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into();
    template.metadata.get_or_insert_default().labels.get_or_insert_default().extend(selector.clone());
    let spec = DeploymentSpec {
        replicas: Some(1),
        selector: LabelSelector { match_labels: Some(selector), match_expressions: None },
        strategy: Some(DeploymentStrategy { type_: Some("Recreate".to_owned()), rolling_update: None }),
        min_ready_seconds: Some(MIN_READY_SECONDS),
        revision_history_limit: Some(1),
        template,
        ..Default::default()
    };
    let metadata = ObjectMeta {
        name: Some(name(service)),
        namespace: Some(service.namespace.clone()),
        labels: Some(pod::labels(service)),
        annotations: Some([(HASH.to_owned(), drift::hash(&json!(spec)))].into()),
        owner_references: Some(vec![service.owner.clone()]),
        ..Default::default()
    };
    Some(Deployment { metadata, spec: Some(spec), status: None })
}

fn name(service: &Service) -> String {
    format!("{}-archiver", service.name)
}

/// Creates, updates or deletes the Deployment.
pub async fn reconcile(cluster: &Cluster<'_>, now: &Time) -> Result<Archiver, Error> {
    let (service, name) = (cluster.service, name(cluster.service));
    if service.status.backup.is_none() {
        return Ok(Archiver::Absent);
    }
    let is_ours = |found: &Deployment| controller(&found.metadata).is_some_and(|owner| owner.uid == service.owner.uid);
    // An orphan with these labels was made for an earlier resource of this name.
    let is_orphan = |found: &Deployment| {
        let label = found.metadata.labels.as_ref().and_then(|labels| labels.get(BACKUP_OF_LABEL));
        controller(&found.metadata).is_none() && label == Some(&service.name)
    };
    let identity = |it: &Deployment| {
        (
            annotation(&it.metadata, HASH).map(str::to_owned),
            it.spec.as_ref().and_then(|spec| spec.replicas),
            is_ours(it),
        )
    };
    match (build(service), cluster.get::<Deployment>(&name).await?) {
        (desired, Some(found)) if !is_ours(&found) && !is_orphan(&found) => {
            let taken = format!("Deployment {name} belongs to something else; rename or delete it");
            Ok(desired.map_or(Archiver::Absent, |_| Archiver::Down(taken)))
        }
        (None, None) => Ok(Archiver::Absent),
        (None, Some(_)) => cluster.delete::<Deployment>(&name).await.map(|()| Archiver::Absent),
        (Some(desired), Some(found)) if identity(&desired) == identity(&found) => examine(cluster, &found, now).await,
        (Some(desired), _) => cluster.apply(&desired).await.map(|()| Archiver::Starting),
    }
}

async fn examine(cluster: &Cluster<'_>, found: &Deployment, now: &Time) -> Result<Archiver, Error> {
    if found.status.as_ref().is_some_and(|status| status.available_replicas > Some(0)) {
        return Ok(Archiver::Running);
    }
    let selector = format!("app.kubernetes.io/component={COMPONENT},{BACKUP_OF_LABEL}={}", cluster.service.name);
    let pod = cluster.pods(&selector).await?.pop();
    let pending = pod.as_ref().filter(|pod| job::is_pending(pod));
    let warning = cluster.warning(pending.map(|pod| &pod.metadata), now).await;
    Ok(problem(found, pod.as_ref(), warning.as_deref(), now).map_or(Archiver::Starting, Archiver::Down))
}

/// Explains why a Deployment is not available, unless it is only starting. `warning` is about its newest `pod`.
pub fn problem(found: &Deployment, pod: Option<&Pod>, warning: Option<&str>, now: &Time) -> Option<String> {
    let Some(pod) = pod else {
        let mut conditions = found.status.as_ref()?.conditions.iter().flatten();
        return conditions.find(|condition| condition.type_ == "ReplicaFailure")?.message.as_deref().map(quoted);
    };
    let overdue = || quoted(warning.unwrap_or("the archiver's pod is not available; see kubectl describe pod"));
    let known = job::start_problem(pod).or_else(|| job::last_error(pod));
    known.or_else(|| (job::age(&pod.metadata, now) > OVERDUE_AFTER).then(overdue))
}
