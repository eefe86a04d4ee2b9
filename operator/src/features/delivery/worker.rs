//! The Deployment that runs `lockstep deliver`.

use std::net::SocketAddr;
use std::time::SystemTime;

use k8s_openapi::api::apps::v1::Deployment;
use lockstep_api::reason::Reason;
use lockstep_api::resource::{DELIVERY_OF_LABEL, TlsLevel};
use lockstep_client::proof::{PublicKey, Signer};
use lockstep_types::FaultModel;
use serde_json::json;

use super::key::KeySecret;
use super::{secrets, waiting};
use crate::build::METRICS_PORT;
use crate::build::command_pod::{self, CommandPod, typed};
use crate::cluster::deployment::{Companion, Health, UNREADY};
use crate::cluster::namespace::Cluster;
use crate::cluster::report;
use crate::features::tls;
use crate::model::problem::Problem;
use crate::model::validate::Service;

const WORKER: Companion = Companion { component: "delivery", label: DELIVERY_OF_LABEL, min_ready_seconds: 1 };
/// The pod's annotation that becomes the file of destinations. A ConfigMap would need a further permission, and its
/// URLs could change before the mounted Secrets do.
const DESTINATIONS: &str = "lockstep.dev/destinations";
/// The pod's annotation with its public key, which restarts the worker when the key is replaced.
const KEY: &str = "lockstep.dev/worker-key";
const SETTINGS: &str = "/etc/lockstep/delivery";
const SECRETS: &str = "/etc/lockstep/secrets";
/// The start of the names of the volumes with the destinations' Secrets.
const SECRET_VOLUME: &str = "secret-";
/// The time for which the pod stays on a lost node. The default of Kubernetes would stop delivery for five minutes.
const LOST_NODE_SECONDS: i64 = 30;

/// What the worker shows the replicas. With neither, it needs the admin token.
struct Identity<'a> {
    /// The Secret with its certificate.
    certificate: Option<&'a str>,
    key: Option<PublicKey>,
}

/// A worker whose pod is ready.
pub struct Running {
    /// The address of its metrics.
    pub address: Option<SocketAddr>,
    /// The destinations that the operator has found to lack a Secret.
    pub lacks_secret: Vec<String>,
}

/// Returns the obstacle of a worker that will run soon.
pub fn starting() -> Problem {
    waiting("the worker is starting")
}

/// Creates, updates or deletes the Deployment. Adds to the `obstacles` what the worker lacks, even if it does not
/// `run_here`. Returns `None` if there is no ready worker, and no further obstacle.
pub async fn reconcile(
    cluster: &Cluster<'_>,
    certificates: &tls::Secrets,
    run_here: bool,
    obstacles: &mut Vec<Problem>,
) -> Result<Option<Running>, Problem> {
    let service = cluster.service;
    let mut desired = None;
    let mut lacks_secret = Vec::new();
    if !service.destinations.is_empty() && !service.is_stopped() {
        let secrets::Checked { mounted: secrets, waiting, problem } = secrets::check(cluster).await?;
        lacks_secret = waiting;
        if let Some(problem) = problem {
            obstacles.push(problem);
        }
        match identity(cluster, certificates).await {
            Ok(identity) => desired = Some(build(service, &identity, &secrets)),
            Err(problem) if problem.reason == Reason::ActionFailed => return Err(problem),
            Err(problem) => {
                if !obstacles.contains(&problem) {
                    obstacles.push(problem);
                }
                // The running worker may still have good credentials, but must not keep a Secret that lost its label.
                let existing = WORKER.existing(cluster).await?;
                desired = existing.filter(|worker| mounted(worker).all(|name| secrets.contains(&name)));
            }
        }
    }
    if !run_here {
        desired = None;
    }

    match WORKER.reconcile(cluster, desired, &report::now()).await? {
        Health::Absent => Ok(None),
        Health::Running => Ok(Some(Running { address: address(cluster).await?, lacks_secret })),
        Health::Starting => Err(starting()),
        // What keeps the service from answering is the better explanation.
        Health::Down(cause) if cause == UNREADY && !obstacles.is_empty() => Ok(None),
        Health::Down(cause) => {
            let message = format!("the worker {} is down: {cause}", WORKER.name(service));
            Err(Problem { reason: Reason::WorkerDown, message })
        }
    }
}

/// Returns the address of the metrics in the worker's newest pod.
async fn address(cluster: &Cluster<'_>) -> Result<Option<SocketAddr>, Problem> {
    let selector =
        format!("app.kubernetes.io/component={},{}={}", WORKER.component, WORKER.label, cluster.service.name);
    let pods = cluster.pods(&selector).await?;
    let mut running =
        pods.into_iter().filter_map(|pod| pod.status).filter(|pod| pod.phase.as_deref() == Some("Running"));
    let ip = running.next_back().and_then(|pod| pod.pod_ip);
    Ok(ip.as_deref().and_then(super::report::address))
}

/// Returns the destinations' Secrets that a worker has.
fn mounted(worker: &Deployment) -> impl Iterator<Item = &str> {
    let volumes = worker.spec.iter().flat_map(|spec| &spec.template.spec).flat_map(|pod| pod.volumes.iter().flatten());
    volumes
        .filter(|volume| volume.name.starts_with(SECRET_VOLUME))
        .filter_map(|volume| volume.secret.as_ref()?.secret_name.as_deref())
}

/// Returns the worker's credentials. Fails if they do not exist yet or are not usable.
async fn identity<'a>(cluster: &Cluster<'a>, certificates: &tls::Secrets) -> Result<Identity<'a>, Problem> {
    let service = cluster.service;
    let certificate = match service.status.tls.as_ref().ok_or_else(starting)?.clients {
        TlsLevel::Plaintext => None,
        _ => Some(tls::worker_certificate(service, certificates, SystemTime::now())?),
    };
    if service.fault_model != FaultModel::Byzantine {
        return Ok(Identity { certificate, key: None });
    }
    let key = KeySecret::read(cluster).await?.key.ok_or_else(|| waiting("the worker has no key yet"))?;
    Ok(Identity { certificate, key: Some(key.public_key()) })
}

fn build(service: &Service, identity: &Identity<'_>, secrets: &[&str]) -> Deployment {
    let mut pod = CommandPod::new(service, vec!["deliver".to_owned()]);
    pod.reserve_little();
    pod.add_replicas(service, "10s");
    add_identity(&mut pod, service, identity);
    add_destinations(&mut pod, secrets);
    add_supervision(&mut pod);

    let labels = command_pod::labels(service, WORKER.component, WORKER.label);
    let mut template = pod.finish(service, labels.clone());
    let annotations = template.metadata.get_or_insert_default().annotations.get_or_insert_default();
    annotations.insert(DESTINATIONS.to_owned(), json!(service.destinations).to_string());
    if let Some(key) = identity.key {
        annotations.insert(KEY.to_owned(), key.to_string());
    }
    WORKER.build(service, labels, template)
}

fn add_identity(pod: &mut CommandPod, service: &Service, identity: &Identity<'_>) {
    if let Some(secret) = identity.certificate {
        pod.add_certificate(secret);
    }
    if identity.key.is_some() {
        let directory = pod.add_secret("key", &service.delivery_key_name());
        pod.add_option("credentials", &directory);
    } else if identity.certificate.is_none() {
        pod.add_token(service);
    }
}

fn add_destinations(pod: &mut CommandPod, secrets: &[&str]) {
    let field = json!({"apiVersion": "v1", "fieldPath": format!("metadata.annotations['{DESTINATIONS}']")});
    let items = json!([{"path": "destinations.json", "fieldRef": field}]);
    pod.mount("destinations", SETTINGS, true, json!({"downwardAPI": {"items": items}}));
    pod.add_option("destinations", &format!("{SETTINGS}/destinations.json"));
    pod.add_option("secrets", SECRETS);
    for (index, name) in secrets.iter().enumerate() {
        // A Secret that is deleted later must not keep the pod from starting.
        let source = json!({"secretName": name, "optional": true, "defaultMode": pod.secret_mode()});
        pod.mount(&format!("{SECRET_VOLUME}{index}"), &format!("{SECRETS}/{name}"), true, json!({"secret": source}));
    }
}

/// Lets Prometheus watch the worker, and Kubernetes replace it.
fn add_supervision(pod: &mut CommandPod) {
    pod.add_option("metrics-listen", &format!("0.0.0.0:{METRICS_PORT}"));
    let probe = |path: &str, period: i32| {
        typed(json!({"httpGet": {"path": path, "port": METRICS_PORT}, "periodSeconds": period, "timeoutSeconds": 5}))
    };
    let container = &mut pod.spec.containers[0];
    container.ports = typed(json!([{"name": "metrics", "containerPort": METRICS_PORT, "protocol": "TCP"}]));
    container.readiness_probe = probe("/readyz", 2);
    container.liveness_probe = probe("/healthz", 10);
    for key in ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"] {
        let toleration =
            json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": LOST_NODE_SECONDS});
        pod.spec.tolerations.get_or_insert_default().push(typed(toleration));
    }
}
