//! Access to the test cluster: kubectl and helm, and `tests/cluster/cluster` for fault injection.

use std::env;
use std::path::{Path, PathBuf};

use lockstep_tidy::document::stand_in;
use serde_json::Value;

use crate::failure::Failure;
use crate::process::{self, Output};
use crate::{Result, ensure};

/// The namespace of the operator.
pub const OPERATOR_NAMESPACE: &str = "lockstep-system";
/// The image that `tests/cluster/build-image` builds.
const IMAGE: &str = "localhost/lockstep:dev";
/// The image that `tests/cluster/build-release` builds.
const RELEASED_IMAGE: &str = "localhost/lockstep:0.1.3";
/// The image of this binary, which `tests/e2e/run` builds.
pub const CLIENT_IMAGE: &str = "localhost/lockstep-e2e:dev";

/// The paths of the cluster's tools.
#[derive(Clone, Debug)]
pub struct Cluster {
    kubectl: String,
    helm: String,
    control_script: String,
    /// The path of the kubeconfig.
    pub kubeconfig: String,
    /// The path of the API server's audit log.
    pub audit_log: PathBuf,
    /// The image of the operator and of client pods.
    pub image: &'static str,
    /// The directory of the charts that belong to the image.
    pub charts: PathBuf,
    /// The bank's code, built with the SDK of the image's release.
    pub bank: PathBuf,
    /// A hash that identifies this build of the image.
    pub image_hash: String,
    /// The root of the repository.
    pub repository: PathBuf,
}

/// A worker node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// The node's number in `tests/cluster`, starting at 1.
    pub number: usize,
    /// The node's name in Kubernetes.
    pub name: String,
}

impl Cluster {
    /// Reads the variables that `cluster env` sets.
    pub fn from_environment() -> Result<Self> {
        let kubeconfig = variable("KUBECONFIG")?;
        let repository = PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
        Ok(Cluster {
            kubectl: variable("KUBECTL")?,
            helm: variable("HELM")?,
            control_script: variable("LOCKSTEP_CLUSTER")?,
            kubeconfig,
            audit_log: variable("LOCKSTEP_AUDIT_LOG")?.into(),
            image_hash: variable("LOCKSTEP_IMAGE_HASH")?,
            image: IMAGE,
            charts: repository.join("charts"),
            bank: variable("LOCKSTEP_BANK")?.into(),
            repository,
        })
    }

    /// Returns the same cluster with the image, the charts and the bank of the previous release.
    pub fn with_previous_release(&self) -> Result<Self> {
        let release = PathBuf::from(variable("LOCKSTEP_RELEASE")?);
        let (charts, bank) = (release.join("charts"), release.join("bank-go.wasm"));
        Ok(Cluster { image: RELEASED_IMAGE, charts, bank, image_hash: "released".to_owned(), ..self.clone() })
    }

    /// Starts a second cluster with the same image, whose new pods and those of this one reach each other's nodes. Its
    /// tools are scripts in `folder`. The caller must take it `down`.
    pub async fn start_neighbour(&self, folder: &Path) -> Result<Self> {
        let id = format!("{:.7}2", variable("LOCKSTEP_CLUSTER_ID")?);
        let kubeconfig = self.control(&["up", "--id", &id]).await?.trim().to_owned();
        let tool = |name: &str, program: &str| -> Result<String> {
            stand_in(
                folder,
                name,
                &format!("KUBECONFIG='{kubeconfig}' LOCKSTEP_CLUSTER_ID={id} exec '{program}' \"$@\""),
            )?;
            Ok(folder.join(name).display().to_string())
        };
        let (kubectl, helm) = (tool("kubectl", &self.kubectl)?, tool("helm", &self.helm)?);
        let control_script = tool("cluster", &self.control_script)?;
        self.control(&["load-image", &variable("LOCKSTEP_IMAGE")?, "--id", &id]).await?;
        self.control(&["link", &id]).await?;
        Ok(Cluster { kubectl, helm, control_script, kubeconfig, ..self.clone() })
    }

    /// Returns the path of kubectl.
    pub fn kubectl_path(&self) -> &str {
        &self.kubectl
    }

    /// Returns the path of helm.
    pub fn helm_path(&self) -> &str {
        &self.helm
    }

    /// Runs kubectl, which must succeed.
    pub async fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        process::succeed(&self.kubectl, arguments, None).await
    }

    /// Runs kubectl, which may fail.
    pub async fn try_kubectl(&self, arguments: &[&str], input: Option<&str>) -> Result<Output> {
        process::run(&self.kubectl, arguments, input).await
    }

    /// Returns the output of `kubectl get … --output json`.
    pub async fn get(&self, arguments: &[&str]) -> Result<Value> {
        let arguments = [&["get", "--output", "json"], arguments].concat();
        Ok(serde_json::from_str(&self.kubectl(&arguments).await?)?)
    }

    /// Applies a manifest, which must be accepted.
    pub async fn apply(&self, manifest: &str) -> Result {
        process::succeed(&self.kubectl, &["apply", "--filename", "-"], Some(manifest)).await.map(drop)
    }

    /// Runs helm, which must succeed.
    pub async fn helm(&self, arguments: &[&str]) -> Result<String> {
        process::succeed(&self.helm, arguments, None).await
    }

    /// Runs a command of `tests/cluster/cluster`, such as `node kill 1`.
    pub async fn control(&self, arguments: &[&str]) -> Result<String> {
        process::succeed(&self.control_script, arguments, None).await
    }

    /// The worker nodes, in the order of their numbers.
    pub async fn nodes(&self) -> Result<Vec<Node>> {
        let list = self.get(&["nodes", "--selector", "!node-role.kubernetes.io/control-plane"]).await?;
        let mut names: Vec<String> = items(&list).iter().map(|node| text(node, "/metadata/name")).collect();
        names.sort();
        ensure!(names.len() == 3, "expected three worker nodes, found {names:?}");
        Ok(names.into_iter().zip(1..).map(|(name, number)| Node { number, name }).collect())
    }

    /// Fails unless the node's readiness equals `wanted`.
    pub async fn node_is_ready(&self, node: &Node, wanted: bool) -> Result {
        let found = self.get(&["node", &node.name]).await?;
        let ready = condition(&found, "Ready").is_some_and(|ready| ready["status"] == "True");
        ensure!(ready == wanted, "node {} has Ready {ready}", node.name);
        Ok(())
    }
}

/// Returns a variable that `tests/e2e/run` sets.
pub fn variable(name: &str) -> Result<String> {
    env::var(name).map_err(|_| Failure(format!("{name} is not set: start the tests with tests/e2e/run")))
}

/// The items of a list.
pub fn items(list: &Value) -> &[Value] {
    list["items"].as_array().map_or(&[], Vec::as_slice)
}

/// The text at a JSON pointer; empty if there is none.
pub fn text(object: &Value, pointer: &str) -> String {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned()
}

/// The number at a JSON pointer; 0 if there is none.
pub fn number(object: &Value, pointer: &str) -> u64 {
    object.pointer(pointer).and_then(Value::as_u64).unwrap_or_default()
}

/// A condition in the status of an object.
pub fn condition<'a>(object: &'a Value, type_: &str) -> Option<&'a Value> {
    object["status"]["conditions"].as_array()?.iter().find(|condition| condition["type"] == type_)
}
