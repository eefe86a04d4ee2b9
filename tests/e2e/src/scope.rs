//! The namespace of one test. It enforces the *restricted* Pod Security Standard and is deleted after the test.

use std::path::{Path, PathBuf};
use std::time::Duration;

use lockstep_api::resource::consent_label;
use tokio::fs;

use crate::cluster::{Cluster, OPERATOR_NAMESPACE, items, text};
use crate::process::Output;
use crate::{Result, ensure, wait};

/// Timeout for deleting a namespace. Replicas stop within seconds, and a helper pod then removes each volume.
const GONE_WITHIN: Duration = Duration::from_secs(60);

/// The prefix of all test namespaces.
pub const PREFIX: &str = "e2e-";

/// A namespace.
#[derive(Clone, Debug)]
pub struct Scope {
    /// The cluster that contains the namespace.
    pub cluster: Cluster,
    /// The name of the namespace.
    pub namespace: String,
}

impl Scope {
    /// Names the namespace of a test without creating it.
    pub fn new(cluster: &Cluster, test: &str) -> Self {
        Scope { cluster: cluster.clone(), namespace: format!("{PREFIX}{test}") }
    }

    /// Creates the namespace, after deleting any that an earlier run kept.
    pub async fn create(&self) -> Result {
        self.remove().await?;
        self.until_gone().await?;
        let namespace = &self.namespace;
        let manifest = format!(
            "apiVersion: v1
kind: Namespace
metadata:
  name: {namespace}
  labels: {{pod-security.kubernetes.io/enforce: restricted}}
"
        );
        self.cluster.apply(&manifest).await
    }

    /// Starts deleting the namespace.
    pub async fn remove(&self) -> Result {
        let arguments = ["delete", "namespace", &self.namespace, "--wait=false", "--ignore-not-found"];
        self.cluster.kubectl(&arguments).await.map(drop)
    }

    /// Waits until the namespace is gone.
    pub async fn until_gone(&self) -> Result {
        wait::until(&format!("namespace {} gone", self.namespace), GONE_WITHIN, async || {
            let found = self.cluster.kubectl(&["get", "namespace", &self.namespace, "--ignore-not-found"]).await?;
            ensure!(found.trim().is_empty(), "it is still there: {}", found.trim());
            Ok(())
        })
        .await
    }

    /// Returns the output of `kubectl get … --output json` in this namespace.
    pub async fn get(&self, arguments: &[&str]) -> Result<serde_json::Value> {
        self.cluster.get(&[&["--namespace", &self.namespace], arguments].concat()).await
    }

    /// Runs kubectl in this namespace and fails if kubectl does.
    pub async fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        self.cluster.kubectl(&[&["--namespace", &self.namespace], arguments].concat()).await
    }

    /// Lets a service use a Secret or a claim.
    pub async fn allow(&self, object: &str, service: &str) -> Result {
        self.kubectl(&["label", object, &format!("{}=true", consent_label(service))]).await.map(drop)
    }

    /// Applies a manifest in this namespace and fails if it is rejected.
    pub async fn apply(&self, manifest: &str) -> Result {
        let output = self.try_apply(manifest).await?;
        ensure!(output.ok, "kubectl apply fails: {}", output.err.trim());
        Ok(())
    }

    /// Applies a manifest in this namespace and returns the output, also if it is rejected.
    pub async fn try_apply(&self, manifest: &str) -> Result<Output> {
        self.cluster.try_kubectl(&["apply", "--namespace", &self.namespace, "--filename", "-"], Some(manifest)).await
    }

    /// Saves objects, events and logs after a failure. Returns the directory and a short summary.
    pub async fn describe(&self) -> Result<(PathBuf, String)> {
        let folder = self.cluster.repository.join("target/e2e-logs").join(&self.namespace);
        let _ = fs::remove_dir_all(&folder).await;
        fs::create_dir_all(&folder).await?;
        let here = ["--namespace", &self.namespace];
        let every = "replicatedservices,replicatedservicebackups,statefulsets,jobs,deployments,pods,services,\
                     persistentvolumeclaims,poddisruptionbudgets,leases";
        let wide =
            self.kubectl_text(&[&["get", "replicatedservices,pods", "--output", "wide"][..], &here].concat()).await;
        for (file, arguments) in [
            ("objects.yaml", &["get", every, "--output", "yaml"][..]),
            ("describe.txt", &["describe", "replicatedservices,statefulsets,pods,persistentvolumeclaims"]),
            ("events.txt", &["get", "events", "--sort-by", ".lastTimestamp"]),
        ] {
            fs::write(folder.join(file), self.kubectl_text(&[arguments, &here].concat()).await).await?;
        }
        fs::write(
            folder.join("nodes.txt"),
            self.kubectl_text(&["get", "nodes,persistentvolumes", "--output", "wide"]).await,
        )
        .await?;
        self.logs(&folder, &self.namespace).await?;
        self.logs(&folder, OPERATOR_NAMESPACE).await?;
        Ok((folder.canonicalize()?, wide))
    }

    async fn logs(&self, folder: &Path, namespace: &str) -> Result {
        for pod in items(&self.cluster.get(&["pods", "--namespace", namespace]).await?) {
            let name = text(pod, "/metadata/name");
            let logs = ["logs", &name, "--namespace", namespace, "--timestamps", "--tail", "5000"];
            fs::write(folder.join(format!("{name}.log")), self.kubectl_text(&logs).await).await?;
            let previous = self.cluster.try_kubectl(&[&logs[..], &["--previous"]].concat(), None).await?;
            if previous.ok {
                fs::write(folder.join(format!("{name}.previous.log")), previous.out).await?;
            }
        }
        Ok(())
    }

    /// Returns all output of kubectl, including errors.
    async fn kubectl_text(&self, arguments: &[&str]) -> String {
        match self.cluster.try_kubectl(arguments, None).await {
            Ok(output) => output.out + &output.err,
            Err(error) => error.to_string(),
        }
    }
}
