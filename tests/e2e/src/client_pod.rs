//! A client pod that runs `lockstep load`.
//!
//! The pod writes continuously until the test stops it. It then verifies that each key's version equals the number of
//! acknowledged writes plus the number of unknown outcomes that resolved as executed.

use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};

use crate::cluster::{Node, text};
use crate::failure::Failure;
use crate::scope::Scope;
use crate::service::Service;
use crate::{Result, ensure, fail, wait};

/// Timeout from the pod's creation to its first acknowledged write.
const STARTS_WITHIN: Duration = Duration::from_secs(30);
/// Timeout for the final report. `lockstep load` itself allows 30 s to resolve unknown outcomes and read versions.
const REPORTS_WITHIN: Duration = Duration::from_secs(45);
/// The client counts as making progress if its last acknowledgement is more recent than this.
const ALIVE: Duration = Duration::from_millis(500);

/// The directory under which a client pod has one directory for each mounted Secret.
pub const SECRETS: &str = "/secrets";

/// A running client pod.
#[derive(Debug)]
pub struct ClientPod {
    scope: Scope,
    name: String,
}

/// The final report of `lockstep load`.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// Writes that were acknowledged.
    pub acknowledged: u64,
    /// Writes whose outcome was unknown when they timed out.
    pub unknown: u64,
    /// Unknown outcomes that could not be resolved.
    pub unresolved: u64,
    /// Writes that failed.
    pub errors: u64,
    /// The last error.
    pub last_error: Option<String>,
    /// The longest time without an acknowledgement.
    pub longest_gap_ms: u64,
    /// Whether every key has the expected version.
    pub verified: bool,
    /// The keys with an unexpected version.
    pub mismatches: Vec<String>,
}

impl Report {
    /// Builds the report of a client outside the cluster that has verified its own writes.
    pub fn from_counts(acknowledged: u64, unknown: u64, longest_gap_ms: u64) -> Self {
        Report {
            acknowledged,
            unknown,
            unresolved: 0,
            errors: 0,
            last_error: None,
            longest_gap_ms,
            verified: true,
            mismatches: Vec::new(),
        }
    }
}

/// The progress line that `lockstep load` prints each second.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    /// Writes that were acknowledged so far.
    pub acknowledged: u64,
    /// The time since the last acknowledgement.
    current_gap_ms: u64,
}

impl Progress {
    fn is_alive(&self) -> bool {
        self.current_gap_ms < ALIVE.as_millis() as u64
    }
}

impl ClientPod {
    /// Starts a client on `node` and waits for its first acknowledged write. `name` must be unused in the namespace.
    pub async fn start(service: &Service, name: &str, node: &Node) -> Result<Self> {
        // The rate is limited because the whole cluster shares a few cores, and these tests do not measure throughput.
        let rate = if cfg!(debug_assertions) { "30" } else { "400" };
        Self::start_with(service, name, node, &["--concurrency", "4", "--rate", rate]).await
    }

    /// Like [`Self::start`], with the given options for `lockstep load`.
    pub async fn start_with(service: &Service, name: &str, node: &Node, load: &[&str]) -> Result<Self> {
        Self::start_mounting(service, name, node, load, &[]).await
    }

    /// Like [`Self::start_with`], with `secrets` mounted under [`SECRETS`].
    pub async fn start_mounting(
        service: &Service,
        name: &str,
        node: &Node,
        load: &[&str],
        secrets: &[&str],
    ) -> Result<Self> {
        Self::start_with_volumes(service, name, node, load, secrets.iter().map(|it| secret_volume(it)).collect()).await
    }

    /// Starts a slow client with the certificate in `secret`, which also knows these `endpoints`.
    pub async fn start_across(service: &Service, secret: &str, endpoints: &str) -> Result<Self> {
        let (tls, node) = (format!("{SECRETS}/tls"), &service.scope.cluster.nodes().await?[0]);
        let load = ["--concurrency", "2", "--rate", "20", "--tls", &tls, "--endpoints", endpoints];
        Self::start_with_volumes(
            service,
            "load",
            node,
            &load,
            vec![json!({"name": "tls", "secret": {"secretName": secret}})],
        )
        .await
    }

    /// Returns the pod's IP address.
    pub async fn address(&self) -> Result<String> {
        Ok(text(&self.scope.get(&["pod", &self.name]).await?, "/status/podIP"))
    }

    /// Like [`Self::start_with`], with each of `volumes` mounted under [`SECRETS`] by its name.
    pub async fn start_with_volumes(
        service: &Service,
        name: &str,
        node: &Node,
        load: &[&str],
        mut volumes: Vec<Value>,
    ) -> Result<Self> {
        let client = ClientPod { scope: service.scope.clone(), name: name.to_owned() };
        let endpoints = format!("{},{}", service.peers_endpoint(), service.endpoint());
        let command = ["load", "--endpoints", &endpoints, "--prefix", &format!("{name}/")];
        let mut arguments = [&command[..], &["--progress", "json", "--output", "json"], load].concat();
        let mount = |name: String| json!({"name": name, "mountPath": format!("{SECRETS}/{name}")});
        let mut mounts: Vec<_> = volumes.iter().map(|volume| mount(text(volume, "/name"))).collect();
        if service.is_byzantine {
            let key = lockstep_api::resource::admin_key_secret(&service.name);
            arguments.extend(["--credentials", "/credentials"]);
            mounts.push(json!({"name": key, "mountPath": "/credentials"}));
            volumes.push(secret_volume(&key));
        }
        let (mounts, volumes) = (Value::from(mounts), Value::from(volumes));
        let place = json!({"kubernetes.io/hostname": node.name});
        let more = format!("    volumeMounts: {mounts}\n  volumes: {volumes}\n  nodeSelector: {place}\n");
        let manifest = pod(name, service.scope.cluster.image, &arguments, &more);
        client.scope.apply(&manifest).await?;
        wait::until(&format!("{name} writes"), STARTS_WITHIN, async || client.writes_beyond(0).await).await?;
        Ok(client)
    }

    /// Returns the latest progress line.
    pub async fn progress(&self) -> Result<Progress> {
        let output = self.scope.kubectl(&["logs", &self.name, "--tail", "1"]).await?;
        serde_json::from_str(&output).map_err(|_| Failure(format!("expected a progress line, got {output:?}")))
    }

    /// Fails unless more than `count` writes are acknowledged and the client is still making progress.
    pub async fn writes_beyond(&self, count: u64) -> Result<Progress> {
        let progress = self.progress().await?;
        ensure!(progress.acknowledged > count && progress.is_alive(), "only {progress:?}");
        Ok(progress)
    }

    /// Waits until more than `count` further writes are acknowledged.
    pub async fn until_more(&self, count: u64, within: Duration) -> Result<Progress> {
        let before = wait::until("the load's progress", within, async || self.progress().await).await?.acknowledged;
        wait::until(&format!("{count} more writes"), within, async || self.writes_beyond(before + count).await).await
    }

    /// Stops the client with SIGTERM and returns its report. Fails unless each write was executed exactly once.
    pub async fn stop(self) -> Result<Report> {
        let name = format!("{}/{}", self.scope.namespace, self.name);
        self.scope.cluster.control(&["signal", &name, "TERM"]).await?;
        wait::until(&format!("the end of {}", self.name), REPORTS_WITHIN, async || {
            let pod = self.scope.get(&["pod", &self.name]).await?;
            let phase = text(&pod, "/status/phase");
            ensure!(phase == "Succeeded" || phase == "Failed", "it is {phase}");
            Ok(())
        })
        .await?;
        let output = self.scope.kubectl(&["logs", &self.name]).await?;
        // Progress lines and errors surround the report.
        let Some(report) = output.lines().rev().find_map(|line| serde_json::from_str::<Report>(line).ok()) else {
            fail!("{} ends without a report: {}", self.name, output.lines().last().unwrap_or_default())
        };
        let Report { verified, mismatches, errors, last_error, unresolved, .. } = &report;
        ensure!(*verified, "a write was lost or executed twice: {mismatches:?} in {report:?}");
        ensure!(*errors == 0, "the client saw {errors} errors, the last one: {last_error:?}");
        ensure!(*unresolved == 0, "{unresolved} writes stay unknown");
        Ok(report)
    }

    /// Runs `lockstep` in the pod.
    pub async fn lockstep(&self, arguments: &[&str]) -> Result<String> {
        self.scope.kubectl(&[&["exec", &self.name, "--", "/bin/lockstep"], arguments].concat()).await
    }

    /// Runs `lockstep` in the pod and parses its JSON output.
    pub async fn lockstep_json(&self, arguments: &[&str]) -> Result<Value> {
        Ok(serde_json::from_str(&self.lockstep(&[arguments, &["--output", "json"]].concat()).await?)?)
    }
}

fn secret_volume(name: &str) -> Value {
    json!({"name": name, "secret": {"secretName": name}})
}

/// Returns the manifest of a run-once pod that meets the *restricted* Pod Security Standard.
pub fn pod(name: &str, image: &str, arguments: &[&str], more: &str) -> String {
    let arguments = Value::from(arguments);
    format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: {name}, labels: {{app: {name}}}}}
spec:
  restartPolicy: Never
  enableServiceLinks: false
  automountServiceAccountToken: false
  securityContext: {{runAsNonRoot: true, runAsUser: 65532, seccompProfile: {{type: RuntimeDefault}}}}
  containers:
  - name: client
    image: {image}
    imagePullPolicy: Never
    args: {arguments}
    securityContext:
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities: {{drop: [ALL]}}
{more}"
    )
}
