//! Reads the Kubernetes objects that belong to a service, for `why` and `bundle`.
//!
//! Only the resource itself is required. Anything else that cannot be read is recorded and skipped.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ContainerStatus, Event, PersistentVolumeClaim, Pod};
use kube::api::{ListParams, LogParams, ObjectMeta};
use kube::{Api, Resource, ResourceExt};
use lockstep_api::resource::ReplicatedService;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout};

use super::access::{Access, causes};
use crate::CliError;
use crate::view::replica_messages::last_log_error;

/// The time that the operator gets to observe a new generation before it counts as behind.
const OPERATOR_TIMEOUT: Duration = Duration::from_secs(5);
/// The polling interval while waiting for the operator.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time that provisioning a volume may take before it counts as a problem.
const PROVISIONING_SECONDS: i64 = 30;
/// The number of trailing log lines that are searched for the reason of a crash.
const LAST_LINES: i64 = 20;
/// The length in characters at which that reason is truncated.
const LOG_ERROR_CHARS_MAX: usize = 600;

/// The timeout for fetching those lines.
const LOG_TIMEOUT: Duration = Duration::from_secs(5);

/// The name of the replica's container. A pod may also have sidecars.
pub const REPLICA: &str = "replica";
/// The name of the operator's container in the chart.
pub const OPERATOR: &str = "operator";

/// The label selector for the chart's operator Deployment.
pub const OPERATOR_LABELS: &str = "app.kubernetes.io/name=lockstep-operator";

/// Returns the label selector for a service's pods and volume claims.
pub fn selector(service: &str) -> String {
    format!("app.kubernetes.io/name=lockstep,app.kubernetes.io/instance={service},app.kubernetes.io/component=replica")
}

/// The Kubernetes objects that belong to a service, as read at one time.
#[derive(Clone, Debug)]
pub struct ClusterState {
    /// The `ReplicatedService`.
    pub resource: ReplicatedService,
    /// The replicas' pods. `None` if they could not be listed.
    pub pods: Option<Vec<Pod>>,
    /// The replicas' volume claims. `None` if they could not be listed.
    pub claims: Option<Vec<PersistentVolumeClaim>>,
    /// The events in the namespace.
    pub events: Vec<Event>,
    /// The operator Deployments in all namespaces. `None` if they could not be listed.
    pub operators: Option<Vec<Deployment>>,
    /// The last log error of each crashing replica, by pod name.
    pub last_log_errors: BTreeMap<String, String>,
    /// One message for each kind of object that could not be listed.
    pub unread: Vec<String>,
    /// The time of the observation.
    pub now: Timestamp,
}

impl ClusterState {
    /// Returns the service's namespace.
    pub fn namespace(&self) -> String {
        self.resource.namespace().unwrap_or_default()
    }

    /// Returns `true` if the resource asks for no pods.
    pub fn is_stopped(&self) -> bool {
        self.resource.spec.replicas == 0
    }

    /// Returns the newest warning event for an object of this name.
    pub fn warning(&self, kind: &str, name: &str) -> Option<&Event> {
        self.newest_event(kind, &ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() }, is_warning)
    }

    /// Returns an object's newest event that `matches`. The UID, if known, excludes earlier objects of the same name.
    pub fn newest_event(&self, kind: &str, object: &ObjectMeta, matches: impl Fn(&Event) -> bool) -> Option<&Event> {
        let is_about_object = |event: &Event| {
            let involved = &event.involved_object;
            let is_earlier_object = involved.uid.is_some() && object.uid.is_some() && involved.uid != object.uid;
            involved.kind.as_deref() == Some(kind) && involved.name == object.name && !is_earlier_object
        };
        self.events
            .iter()
            .filter(|event| is_about_object(event) && matches(event))
            .max_by_key(|event| event_time(event))
    }

    /// Returns the event that says why a pending claim gets no volume.
    pub fn provisioning_problem(&self, claim: &PersistentVolumeClaim) -> Option<&Event> {
        let kind = "PersistentVolumeClaim";
        if claim.status.as_ref()?.phase.as_deref() != Some("Pending") {
            return None;
        }
        if let Some(warning) = self.newest_event(kind, &claim.metadata, is_warning) {
            return Some(warning);
        }

        // A missing provisioner and a missing default class cause only events of type Normal. They count only
        // once provisioning is overdue.
        let created = claim.metadata.creation_timestamp.as_ref();
        let is_recent = created.is_some_and(|time| self.now.as_second() - time.0.as_second() <= PROVISIONING_SECONDS);
        if is_recent {
            return None;
        }
        let is_wait = |event: &Event| matches!(event.reason.as_deref(), Some("ExternalProvisioning" | "FailedBinding"));
        self.newest_event(kind, &claim.metadata, is_wait)
    }
}

/// Returns `true` for an event of type Warning.
pub fn is_warning(event: &Event) -> bool {
    event.type_.as_deref() == Some("Warning")
}

/// Returns `true` if a pod has the name of one of the service's replicas. Other pods may have their labels.
pub fn is_replica(service: &str, pod: &Pod) -> bool {
    let name = pod.name_any();
    name.strip_prefix(service)
        .and_then(|rest| rest.strip_prefix('-'))
        .is_some_and(|ordinal| ordinal.parse::<u8>().is_ok())
}

/// Returns the time at which an event was last seen.
pub fn event_time(event: &Event) -> Option<Timestamp> {
    let series = event.series.as_ref().and_then(|series| series.last_observed_time.as_ref()).map(|time| time.0);
    let last = event.last_timestamp.as_ref().map(|time| time.0);
    let first = event.event_time.as_ref().map(|time| time.0);
    let created = event.metadata.creation_timestamp.as_ref().map(|time| time.0);
    [series, last, first, created].into_iter().flatten().max()
}

/// Formats an event's message and reason on one line.
pub fn event_summary(event: &Event) -> String {
    let reason = event.reason.as_deref().unwrap_or("a warning");
    match event.message.as_deref().map(str::trim).filter(|message| !message.is_empty()) {
        Some(message) => format!("{message} ({reason})"),
        None => reason.to_owned(),
    }
}

/// Reads the objects that belong to `service`.
///
/// # Errors
/// Fails if the resource has to be read again and that fails.
pub async fn gather(access: &Access, service: ReplicatedService) -> Result<ClusterState, CliError> {
    let resource = wait_for_operator(access, service).await?;
    let name = resource.name_any();
    let labelled = ListParams::default().labels(&selector(&name));
    let mut unread = Vec::new();
    let pods: Option<Vec<Pod>> = list(namespaced(access), &labelled, "pods", &mut unread).await;
    let pods: Option<Vec<Pod>> = pods.map(|pods| pods.into_iter().filter(|pod| is_replica(&name, pod)).collect());
    let claims: Option<Vec<PersistentVolumeClaim>> =
        list(namespaced(access), &labelled, "persistentvolumeclaims", &mut unread).await;
    let events: Option<Vec<Event>> = list(namespaced(access), &ListParams::default(), "events", &mut unread).await;
    let operators = ListParams::default().labels(OPERATOR_LABELS);
    let everywhere = Api::all(access.client.clone());
    let operators: Option<Vec<Deployment>> =
        list(everywhere, &operators, "the operator's deployments", &mut unread).await;
    let last_log_errors = last_log_errors(access, pods.as_deref().unwrap_or_default()).await;
    Ok(ClusterState {
        resource,
        pods,
        claims,
        events: events.unwrap_or_default(),
        operators,
        last_log_errors,
        unread,
        now: Timestamp::now(),
    })
}

fn namespaced<K>(access: &Access) -> Api<K>
where
    K: Resource<Scope = k8s_openapi::NamespaceResourceScope>,
    K::DynamicType: Default,
{
    Api::namespaced(access.client.clone(), &access.namespace)
}

/// Waits up to [`OPERATOR_TIMEOUT`] for the operator to observe the latest generation, then returns the resource.
async fn wait_for_operator(access: &Access, mut service: ReplicatedService) -> Result<ReplicatedService, CliError> {
    let deadline = Instant::now() + OPERATOR_TIMEOUT;
    let is_behind = |service: &ReplicatedService| {
        service.status.as_ref().and_then(|status| status.observed_generation) != service.metadata.generation
    };
    while is_behind(&service) && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        service = access.service(Some(&service.name_any())).await?;
    }
    Ok(service)
}

/// Lists objects. If that fails, it adds a message about `what` to `unread` and returns `None`.
async fn list<K>(api: Api<K>, params: &ListParams, what: &str, unread: &mut Vec<String>) -> Option<Vec<K>>
where
    K: Clone + DeserializeOwned + Debug,
{
    match api.list(params).await {
        Ok(found) => Some(found.items),
        Err(error) => {
            unread.push(format!("failed to list {what}: {}", api_message(&error)));
            None
        }
    }
}

/// Formats an API error on one line.
pub fn api_message(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        error => causes(error),
    }
}

/// Returns the status of the named container in a pod.
pub fn container<'a>(pod: &'a Pod, name: &str) -> Option<&'a ContainerStatus> {
    let mut containers = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    containers.find(|container| container.name == name)
}

/// Fetches a log with a timeout. `params` must name the container, because a pod may have several.
///
/// # Errors
/// Fails if the API server returns an error or the request times out.
pub async fn log(api: &Api<Pod>, pod: &str, params: &LogParams, limit: Duration) -> Result<String, String> {
    match timeout(limit, api.logs(pod, params)).await {
        Ok(log) => log.map_err(|error| api_message(&error)),
        Err(_) => Err(format!("no response within {limit:?}")),
    }
}

/// Fetches the last log error of each replica that has restarted and is not ready.
async fn last_log_errors(access: &Access, pods: &[Pod]) -> BTreeMap<String, String> {
    let api: Api<Pod> = namespaced(access);
    let mut found = BTreeMap::new();
    for pod in pods {
        let crashed = |container: &ContainerStatus| !container.ready && container.restart_count > 0;
        if !container(pod, REPLICA).is_some_and(crashed) {
            continue;
        }
        let params = |previous| LogParams {
            container: Some(REPLICA.to_owned()),
            previous,
            tail_lines: Some(LAST_LINES),
            ..LogParams::default()
        };
        // While the container waits to restart, its current log is that of the crashed process.
        let read = match log(&api, &pod.name_any(), &params(true), LOG_TIMEOUT).await {
            Ok(log) => Ok(log),
            Err(_) => log(&api, &pod.name_any(), &params(false), LOG_TIMEOUT).await,
        };
        if let Some(error) = read.ok().as_deref().and_then(truncated_log_error) {
            found.insert(pod.name_any(), error);
        }
    }
    found
}

/// Returns the last log error, truncated to [`LOG_ERROR_CHARS_MAX`] characters.
fn truncated_log_error(log: &str) -> Option<String> {
    Some(last_log_error(log)?.chars().take(LOG_ERROR_CHARS_MAX).collect())
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use kube::{Client, Config};
    use serde_json::{Value, json};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::output::tools::Tools;

    /// The paths and queries of the requests that a fake API server received.
    type Requests = Arc<Mutex<Vec<String>>>;

    /// Starts a fake API server that serves these pods and their logs, and forbids everything else.
    async fn server(pods: Option<Vec<Value>>) -> (Access, Requests) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        let requests = Requests::default();
        let received = requests.clone();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut head = vec![0; 1 << 14];
                let bytes = stream.read(&mut head).await.expect("a request");
                let head = String::from_utf8_lossy(&head[..bytes]).into_owned();
                let path = head.split(' ').nth(1).unwrap_or_default().to_owned();
                let refused = json!({"kind": "Status", "status": "Failure", "message": "forbidden", "code": 403});
                let (status, body) = match &pods {
                    Some(pods) if path.starts_with("/api/v1/namespaces/apps/pods?") => {
                        ("200 OK", json!({"kind": "List", "metadata": {}, "items": pods}).to_string())
                    }
                    _ if path.contains("/log?") && path.contains("container=replica") => {
                        ("200 OK", "last log line".to_owned())
                    }
                    _ => ("403 Forbidden", refused.to_string()),
                };
                received.lock().expect("the lock is not poisoned").push(path);
                let length = body.len();
                let response = format!(
                    "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nContent-Length: {length}\r\n\
                     Connection: close\r\n\r\n{body}"
                );
                stream.write_all(response.as_bytes()).await.expect("the client is connected");
            }
        });
        let config = Config::new(url.parse().expect("a URL"));
        let client = Client::try_from(config).expect("a client");
        (Access { client, namespace: "apps".to_owned(), tools: Tools::new(None, None) }, requests)
    }

    fn service() -> ReplicatedService {
        let yaml = include_str!("../../../../../examples/kv.yaml");
        let mut service: ReplicatedService = serde_saphyr::from_str(yaml).expect("an example");
        service.metadata.name = Some("kv".to_owned());
        service
    }

    #[tokio::test]
    async fn last_log_error_ignores_sidecars() {
        let container = |name: &str, ready: bool| {
            json!({"name": name, "image": "", "imageID": "", "ready": ready,
                   "restartCount": 3})
        };
        let pod = |name: &str, containers: [Value; 2]| {
            json!({"metadata": {"name": name},
                   "status": {"containerStatuses": containers}})
        };
        let pods = vec![
            pod("kv-0", [container("proxy", true), container("replica", false)]),
            pod("kv-1", [container("proxy", false), container("replica", true)]),
        ];
        let (access, requests) = server(Some(pods)).await;
        let state = gather(&access, service()).await.expect("the observation");
        assert_eq!(state.last_log_errors, BTreeMap::from([("kv-0".to_owned(), "last log line".to_owned())]));
        let requests = requests.lock().expect("the lock is not poisoned");
        assert_eq!(requests.iter().filter(|path| path.contains("/log?")).count(), 1, "{requests:?}");
    }

    #[tokio::test]
    async fn log_request_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        let client = Client::try_from(Config::new(url.parse().expect("a URL"))).expect("a client");
        let read =
            log(&Api::namespaced(client, "apps"), "kv-0", &LogParams::default(), Duration::from_millis(50)).await;
        assert_eq!(read, Err("no response within 50ms".to_owned()));
    }

    #[tokio::test]
    async fn forbidden_lists_are_recorded() {
        let (access, _) = server(None).await;
        let state = gather(&access, service()).await.expect("the observation");
        assert!(state.pods.is_none() && state.claims.is_none() && state.operators.is_none());
        let expected = ["pods", "persistentvolumeclaims", "events", "the operator's deployments"]
            .map(|what| format!("failed to list {what}: forbidden"));
        assert_eq!(state.unread, expected);
    }

    #[test]
    fn last_log_error_is_stripped_and_truncated() {
        let log = "{\"level\":\"INFO\"}\nlockstep replica: no space left for log segment wal-2.log; free space\n\n";
        assert_eq!(truncated_log_error(log).as_deref(), Some("no space left for log segment wal-2.log; free space"));
        assert_eq!(truncated_log_error(" \n"), None);
        assert_eq!(truncated_log_error(&"x".repeat(9999)).map(|error| error.len()), Some(LOG_ERROR_CHARS_MAX));
    }
}
