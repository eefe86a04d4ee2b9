//! A Deployment that keeps one pod running beside the replicas, such as the archiver or the delivery worker.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::{Deployment, DeploymentSpec, DeploymentStrategy};
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, Time};
use serde_json::json;

use crate::build;
use crate::cluster::error::Error;
use crate::cluster::namespace::Cluster;
use crate::model::command_pod::{age, is_pending, is_unready, last_error, start_problem};
use crate::model::drift;
use crate::model::object::{HASH, annotation, controller, with_user_labels};
use crate::model::observed::OVERDUE_AFTER;
use crate::model::problem::quoted;
use crate::model::validate::Service;

/// The cause for a pod whose readiness probe fails.
pub const UNREADY: &str = "its pod runs, but cannot use the service; see kubectl logs";

/// The state of the Deployment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Health {
    /// The service should have none.
    Absent,
    /// Its pod is not available yet.
    Starting,
    /// Its pod runs, which does not mean that its work succeeds.
    Running,
    /// It is down for this reason.
    Down(String),
}

impl Health {
    /// Returns the reason why it is down, if it is.
    pub fn problem(self) -> Option<String> {
        if let Health::Down(cause) = self { Some(cause) } else { None }
    }
}

/// One kind of such a Deployment.
pub struct Companion {
    /// The end of its name, and the value of its pod's component label.
    pub component: &'static str,
    /// The label whose value names the service.
    pub label: &'static str,
    /// The time for which the pod must run before it counts as available. One that keeps exiting then never does.
    pub min_ready_seconds: i32,
}

impl Companion {
    /// Returns the name of the Deployment.
    pub fn name(&self, service: &Service) -> String {
        format!("{}-{}", service.name, self.component)
    }

    fn selector<'a>(&self, service: &'a Service) -> [(&str, &'a str); 2] {
        [("app.kubernetes.io/component", self.component), (self.label, &service.name)]
    }

    /// Builds the Deployment, which has these `labels` itself.
    pub fn build(
        &self,
        service: &Service,
        labels: BTreeMap<String, String>,
        mut template: PodTemplateSpec,
    ) -> Deployment {
        let selector = self.selector(service).map(|(key, value)| (key.to_owned(), value.to_owned()));
        template.metadata.get_or_insert_default().labels.get_or_insert_default().extend(selector.clone());
        let spec = DeploymentSpec {
            replicas: Some(1),
            selector: LabelSelector { match_labels: Some(selector.into()), match_expressions: None },
            strategy: Some(DeploymentStrategy { type_: Some("Recreate".to_owned()), rolling_update: None }),
            min_ready_seconds: Some(self.min_ready_seconds),
            revision_history_limit: Some(1),
            template,
            ..Default::default()
        };
        let annotations = Some([(HASH.to_owned(), drift::hash(&json!(spec)))].into());
        let labels = Some(with_user_labels(service, labels));
        let metadata = ObjectMeta { labels, annotations, ..build::meta(service, self.name(service)) };
        Deployment { metadata, spec: Some(spec), status: None }
    }

    /// Returns the Deployment if the resource owns it. As the desired one, it stays as it is.
    pub async fn existing(&self, cluster: &Cluster<'_>) -> Result<Option<Deployment>, Error> {
        let found = cluster.get::<Deployment>(&self.name(cluster.service)).await?;
        Ok(found.filter(|found| is_owned_by(cluster.service, found)))
    }

    /// Creates, updates or deletes the Deployment.
    pub async fn reconcile(
        &self,
        cluster: &Cluster<'_>,
        desired: Option<Deployment>,
        now: &Time,
    ) -> Result<Health, Error> {
        let service = cluster.service;
        let name = self.name(service);
        // An orphan with these labels was made for an earlier resource of this name.
        let is_orphan = |found: &Deployment| {
            let label = found.metadata.labels.as_ref().and_then(|labels| labels.get(self.label));
            controller(&found.metadata).is_none() && label == Some(&service.name)
        };
        // The hash does not show that someone has scaled or orphaned the Deployment.
        let fingerprint = |deployment: &Deployment| {
            let replicas = deployment.spec.as_ref().and_then(|spec| spec.replicas);
            (annotation(&deployment.metadata, HASH).map(str::to_owned), replicas, is_owned_by(service, deployment))
        };
        match (desired, cluster.get::<Deployment>(&name).await?) {
            (desired, Some(found)) if !is_owned_by(service, &found) && !is_orphan(&found) => {
                if desired.is_none() {
                    return Ok(Health::Absent);
                }
                Ok(Health::Down(format!("Deployment {name} belongs to something else; rename or delete it")))
            }
            (None, None) => Ok(Health::Absent),
            (None, Some(_)) => cluster.delete::<Deployment>(&name).await.map(|()| Health::Absent),
            (Some(desired), Some(found)) if fingerprint(&desired) == fingerprint(&found) => {
                self.examine(cluster, &found, now).await
            }
            (Some(desired), _) => cluster.apply(&desired).await.map(|()| Health::Starting),
        }
    }

    /// Returns the health of a Deployment that has the desired spec.
    async fn examine(&self, cluster: &Cluster<'_>, found: &Deployment, now: &Time) -> Result<Health, Error> {
        let status = found.status.clone().unwrap_or_default();
        let is_rolling_out =
            status.observed_generation < found.metadata.generation || status.updated_replicas < status.replicas;
        if is_rolling_out {
            return Ok(Health::Starting);
        }
        if status.available_replicas > Some(0) {
            return Ok(Health::Running);
        }

        let selector = self.selector(cluster.service).map(|(key, value)| format!("{key}={value}")).join(",");
        let newest = cluster.pods(&selector).await?.pop();
        // A pod that makes way for its successor is no problem before its deadline.
        let pod = newest.filter(|pod| pod.metadata.deletion_timestamp.as_ref().is_none_or(|deadline| deadline < now));
        let pending = pod.as_ref().filter(|pod| is_pending(pod));
        let warning = cluster.warning(pending.map(|pod| &pod.metadata), now).await;
        Ok(problem(found, pod.as_ref(), warning.as_deref(), now).map_or(Health::Starting, Health::Down))
    }
}

fn is_owned_by(service: &Service, deployment: &Deployment) -> bool {
    controller(&deployment.metadata).is_some_and(|owner| owner.uid == service.owner.uid)
}

/// Explains why a Deployment is not available, unless it is only starting. `warning` is about its newest `pod`.
pub fn problem(found: &Deployment, pod: Option<&Pod>, warning: Option<&str>, now: &Time) -> Option<String> {
    let Some(pod) = pod else {
        let mut conditions = found.status.as_ref()?.conditions.iter().flatten();
        return conditions.find(|condition| condition.type_ == "ReplicaFailure")?.message.as_deref().map(quoted);
    };
    if let Some(problem) = start_problem(pod) {
        return Some(problem);
    }
    if is_unready(pod, now) {
        return Some(UNREADY.to_owned());
    }
    if let Some(error) = last_error(pod) {
        return Some(error);
    }
    if age(&pod.metadata, now) > OVERDUE_AFTER {
        return Some(quoted(warning.unwrap_or("its pod is not available; see kubectl describe pod")));
    }
    None
}
