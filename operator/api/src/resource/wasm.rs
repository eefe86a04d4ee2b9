//! `spec.stateMachine.wasm`. The doc comments become the field descriptions in the CRD.

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use super::Destination;
use crate::quantity::Amount;
use crate::{rules, schema};

/// A state machine that is a WebAssembly component.
#[derive(KubeSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = rules::WASM_ONE_SOURCE)]
#[non_exhaustive]
pub struct Wasm {
    /// The SHA-256 of the uncompressed .wasm file, as sha256sum prints it. Only code with this hash is activated.
    #[schemars(length(max = 128))]
    #[x_kube(validation = rules::WASM_SHA256)]
    pub sha256: String,

    /// A ConfigMap in this namespace that holds the file, either raw or compressed with gzip.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config_map: Option<ConfigMapKey>,

    /// An OCI artifact that holds the file, either raw or compressed with gzip.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oci: Option<Oci>,

    /// The resources that the code may use. A request that exceeds a limit fails, and its writes are rolled back.
    #[serde(default)]
    pub limits: Limits,

    /// The HTTP APIs to which the machine may send messages. The operator runs a worker that delivers them. A change
    /// restarts that worker, but no replica. The messages to a removed destination stay in the state.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(validation = rules::destination::COUNT, validation = rules::destination::UNIQUE)]
    pub destinations: Vec<Destination>,
}

/// One key of a ConfigMap in the resource's namespace.
#[derive(KubeSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct ConfigMapKey {
    /// The name of the ConfigMap.
    #[schemars(length(max = 253))]
    #[x_kube(validation = rules::OBJECT_NAME)]
    pub name: String,

    /// The key in the ConfigMap's binaryData or data.
    #[schemars(length(max = 253))]
    #[x_kube(validation = rules::CONFIG_MAP_KEY)]
    pub key: String,
}

/// An artifact in an OCI registry.
#[derive(KubeSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Oci {
    /// The artifact's registry, repository and tag or digest, such as registry.example.com/team/bank:v2. The file must
    /// be the artifact's only layer, or its only layer with a WebAssembly media type.
    #[schemars(length(max = 512))]
    #[x_kube(validation = rules::OCI_REFERENCE)]
    pub reference: String,

    /// The name of a Secret of type kubernetes.io/dockerconfigjson in this namespace. It needs the label
    /// allow.lockstep.dev/SERVICE=true with the name of this service. If unset, the operator pulls anonymously.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    #[x_kube(validation = rules::OBJECT_NAME)]
    pub pull_secret: Option<String>,

    /// A ConfigMap in this namespace with the PEM certificates of a private certificate authority. The operator trusts
    /// them for this artifact, in addition to the public authorities.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_config_map: Option<ConfigMapKey>,

    /// Use HTTP in place of HTTPS. The hash is still checked, but the pull secret is sent unencrypted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub plain_http: bool,
}

/// The resources that the code may use.
#[derive(KubeSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Limits {
    /// The steps that one request, query or timer may take, from 1000 to 250000000. A step is about one function call
    /// or one iteration of a loop.
    #[serde(default = "Limits::steps_default")]
    #[x_kube(validation = rules::WASM_STEPS)]
    pub steps: i64,

    /// The memory of one instance of the code, from 1Mi to 1Gi. The service's stored data does not count.
    #[serde(default = "Limits::memory_default", deserialize_with = "schema::size")]
    #[schemars(with = "schema::Size")]
    #[x_kube(validation = rules::WASM_MEMORY)]
    pub memory: String,
}

impl Limits {
    /// Returns `steps` as an unsigned number.
    ///
    /// # Errors
    /// The validation message, if the field is negative.
    pub fn step_count(&self) -> Result<u64, String> {
        u64::try_from(self.steps).map_err(|_| format!("spec.stateMachine.wasm.limits.steps: {}", rules::WASM_STEPS.1))
    }

    /// Returns `memory` as a number of bytes.
    ///
    /// # Errors
    /// The validation message, if the field is not a quantity that fits in a `u64`.
    pub fn memory_bytes(&self) -> Result<u64, String> {
        let bytes = Amount::parse(&self.memory).and_then(Amount::bytes);
        bytes.ok_or_else(|| format!("spec.stateMachine.wasm.limits.memory: {}", rules::WASM_MEMORY.1))
    }

    fn steps_default() -> i64 {
        10_000_000
    }

    fn memory_default() -> String {
        "64Mi".to_owned()
    }
}

impl Default for Limits {
    fn default() -> Self {
        Limits { steps: Self::steps_default(), memory: Self::memory_default() }
    }
}
