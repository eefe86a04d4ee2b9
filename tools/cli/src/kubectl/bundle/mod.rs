//! Collects the bundle of a service on Kubernetes: objects, events, replica and operator logs, statuses and metrics.

mod log;

use std::fmt::Debug;
use std::path::PathBuf;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{Event, PersistentVolumeClaim, Pod, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::CliError;
use crate::commands::bundle::{Archive, Contents, Redactor, add_replicas, begin};
use crate::commands::why::Diagnosis;
use crate::kubectl::k8s::access::Access;
use crate::kubectl::k8s::forward::{METRICS_PORT, page};
use crate::kubectl::k8s::gather::{
    self, ClusterState, OPERATOR, OPERATOR_LABELS, REPLICA, api_message, event_summary, event_time,
};
use crate::view::Row;

/// The timeout for fetching one replica's metrics.
const METRICS_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of events in a bundle. The newest are kept.
const EVENTS_MAX: usize = 5_000;
/// The size at which a metrics page is truncated.
const METRICS_BYTES_MAX: usize = 4 << 20;

/// Writes the bundle. `rows` holds the replicas' statuses, or the reason why they could not be queried.
///
/// # Errors
/// Fails if the archive cannot be written.
pub async fn of_cluster(
    access: &Access,
    state: &ClusterState,
    rows: Result<&[Row], &str>,
    diagnosis: &Diagnosis,
    file: Option<PathBuf>,
) -> Result<Contents, CliError> {
    let name = state.resource.name_any();
    // The token is read only so that it can be redacted. If the user may not read it, redaction relies on patterns.
    let token = access.token(&name).await.ok();
    let mut archive = begin(file, &name, Redactor::new(token))?;
    add_replicas(&mut archive, rows.unwrap_or_default(), diagnosis)?;
    if let Err(why) = rows {
        archive.note_missing("replicas/*.status.json", why);
    }
    if let Ok(version) = access.client.apiserver_version().await {
        archive.add("kubernetes-version.txt", &version.git_version)?;
    }

    let redactor = archive.redactor().clone();
    let redactor = &redactor;
    archive.add("resource.yaml", &yaml(redactor, &state.resource)?)?;
    archive.add("events.txt", &events(&state.events))?;
    let labels = format!("app.kubernetes.io/name=lockstep,app.kubernetes.io/instance={name}");
    let namespace = access.namespace.as_str();
    let client = || access.client.clone();
    let sets = list_as_yaml(redactor, Api::<StatefulSet>::namespaced(client(), namespace), &labels).await;
    archive.add_or_note_missing("statefulsets.yaml", sets)?;
    let pods = list_as_yaml(redactor, Api::<Pod>::namespaced(client(), namespace), &labels).await;
    archive.add_or_note_missing("pods.yaml", pods)?;
    let claims = list_as_yaml(redactor, Api::<PersistentVolumeClaim>::namespaced(client(), namespace), &labels).await;
    archive.add_or_note_missing("persistentvolumeclaims.yaml", claims)?;
    let services = list_as_yaml(redactor, Api::<Service>::namespaced(client(), namespace), &labels).await;
    archive.add_or_note_missing("services.yaml", services)?;
    let budgets = list_as_yaml(redactor, Api::<PodDisruptionBudget>::namespaced(client(), namespace), &labels).await;
    archive.add_or_note_missing("poddisruptionbudgets.yaml", budgets)?;

    for pod in state.pods.iter().flatten() {
        add_logs(&mut archive, access, ("replicas", REPLICA), namespace, pod).await?;
        add_metrics(&mut archive, access, &pod.name_any()).await?;
    }
    add_operator(&mut archive, access).await?;
    archive.finish()
}

/// Lists the objects that match `labels` and returns them as redacted YAML.
async fn list_as_yaml<K>(redactor: &Redactor, api: Api<K>, labels: &str) -> Result<String, String>
where
    K: Clone + DeserializeOwned + Debug + Serialize,
{
    let found = api.list(&ListParams::default().labels(labels)).await.map_err(|error| api_message(&error))?;
    let texts: Result<Vec<String>, CliError> = found.items.iter().map(|object| yaml(redactor, object)).collect();
    texts.map(|texts| texts.join("---\n")).map_err(|error| error.to_string())
}

fn yaml<K: Serialize>(redactor: &Redactor, object: &K) -> Result<String, CliError> {
    let value = serde_json::to_value(object).map_err(CliError::failed)?;
    serde_saphyr::to_string(&redactor.object(value)).map_err(CliError::failed)
}

/// Formats the newest [`EVENTS_MAX`] events, ordered by when they were last seen.
fn events(events: &[Event]) -> String {
    let mut events: Vec<&Event> = events.iter().collect();
    events.sort_by_key(|event| event_time(event));
    let line = |event: &&Event| {
        let kind = event.involved_object.kind.as_deref();
        let name = event.involved_object.name.as_deref();
        format!(
            "{}  {}  {}/{}  {}\n",
            event_time(event).map(|time| time.to_string()).unwrap_or_default(),
            event.type_.as_deref().unwrap_or("-"),
            kind.unwrap_or("-"),
            name.unwrap_or("-"),
            event_summary(event)
        )
    };
    let older = events.len().saturating_sub(EVENTS_MAX);
    let head = if older > 0 { format!("{older} older events omitted\n") } else { String::new() };
    head + &events[older..].iter().map(line).collect::<String>()
}

/// Adds the log of a pod's container under `directory`, and that of its previous instance if it has restarted.
async fn add_logs(
    archive: &mut Archive,
    access: &Access,
    (directory, container): (&str, &str),
    namespace: &str,
    pod: &Pod,
) -> Result<(), CliError> {
    let api: Api<Pod> = Api::namespaced(access.client.clone(), namespace);
    let name = pod.name_any();
    let restarted = gather::container(pod, container).is_some_and(|container| container.restart_count > 0);
    for (previous, suffix) in [(false, "log"), (true, "previous.log")] {
        if previous && !restarted {
            continue;
        }
        let log = log::of_pod(&api, &name, container, previous).await;
        archive.add_log(&format!("{directory}/{name}.{suffix}"), log)?;
    }
    Ok(())
}

async fn add_metrics(archive: &mut Archive, access: &Access, pod: &str) -> Result<(), CliError> {
    let read = timeout(METRICS_TIMEOUT, page(access, pod, METRICS_PORT, "/metrics", METRICS_BYTES_MAX)).await;
    let read = read.unwrap_or_else(|_| Err(format!("no response within {METRICS_TIMEOUT:?}")));
    let text = read.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    archive.add_or_note_missing(&format!("replicas/{pod}.metrics.txt"), text)
}

async fn add_operator(archive: &mut Archive, access: &Access) -> Result<(), CliError> {
    let api: Api<Deployment> = Api::all(access.client.clone());
    let deployments = list_as_yaml(archive.redactor(), api, OPERATOR_LABELS).await;
    archive.add_or_note_missing("operator/deployments.yaml", deployments)?;
    let pods: Api<Pod> = Api::all(access.client.clone());
    match pods.list(&ListParams::default().labels(OPERATOR_LABELS)).await {
        Ok(found) => {
            for pod in &found.items {
                let namespace = pod.namespace().unwrap_or_default();
                add_logs(archive, access, ("operator", OPERATOR), &namespace, pod).await?;
            }
        }
        Err(error) => archive.note_missing("operator/*.log", &api_message(&error)),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn yaml_omits_environment_values() {
        let pod: Pod = serde_json::from_value(json!({
            "metadata": {"name": "kv-0"},
            "spec": {"containers": [{"name": "replica", "env": [{"name": "TOKEN", "value": "planted-0123456789"}]}]},
        }))
        .expect("a pod");
        let text = yaml(&Redactor::new([]), &pod).expect("YAML");
        assert!(text.contains("kind: Pod") && !text.contains("planted"), "{text}");
    }

    #[test]
    fn events_are_sorted_by_time() {
        let event = |name: &str, time: &str| -> Event {
            serde_json::from_value(json!({"metadata": {}, "type": "Warning", "reason": "Failed", "message": "no image",
                "involvedObject": {"kind": "Pod", "name": name}, "lastTimestamp": time}))
            .expect("an event")
        };
        let text = events(&[event("kv-1", "2027-01-15T09:00:00Z"), event("kv-0", "2027-01-15T08:00:00Z")]);
        let expected = "2027-01-15T08:00:00Z  Warning  Pod/kv-0  no image (Failed)\n\
                        2027-01-15T09:00:00Z  Warning  Pod/kv-1  no image (Failed)\n";
        assert_eq!(text, expected);
    }

    #[test]
    fn oldest_events_are_dropped_at_limit() {
        let events_of = |count: usize| -> Vec<Event> {
            let event = |number: usize| {
                let time = format!("2027-01-15T{:02}:{:02}:{:02}Z", number / 3600, number / 60 % 60, number % 60);
                serde_json::from_value(json!({"metadata": {}, "message": format!("message {number}"),
                    "involvedObject": {"kind": "Pod", "name": "kv-0"}, "lastTimestamp": time}))
                .expect("an event")
            };
            (0..count).map(event).collect()
        };
        let text = events(&events_of(EVENTS_MAX + 2));
        assert!(text.starts_with("2 older events omitted\n2027-01-15T00:00:02Z"), "{}", &text[..80]);
        assert!(text.contains("message 5001") && text.lines().count() == EVENTS_MAX + 1);
        assert!(!events(&events_of(2)).contains("omitted"));
    }
}
