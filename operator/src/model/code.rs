//! The WebAssembly code that a spec asks for.

use lockstep_api::resource::{ConfigMapKey, Oci, Wasm};
use lockstep_api::rules;
use lockstep_types::{CodeId, CodeLimits, Deployment};

/// The code that the spec asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// The hash of the code.
    pub id: CodeId,
    /// The limits with which it runs.
    pub limits: CodeLimits,
    /// Where the operator fetches it. `None` if the user uploads it.
    pub source: Option<Source>,
}

impl Wanted {
    /// Reads `spec.stateMachine.wasm`.
    ///
    /// # Errors
    /// The validation message of a malformed field.
    pub fn read(wasm: &Wasm) -> Result<Self, String> {
        let id = wasm.sha256.parse().map_err(|_| format!("spec.stateMachine.wasm.sha256: {}", rules::WASM_SHA256.1))?;
        let limits = CodeLimits { steps: wasm.limits.step_count()?, memory_bytes: wasm.limits.memory_bytes()? };
        let source = wasm.config_map.clone().map(Source::ConfigMap).or_else(|| wasm.oci.clone().map(Source::Oci));
        Ok(Wanted { id, limits, source })
    }

    /// Returns true if this code is active with these limits.
    pub fn is_active(&self, deployment: &Deployment) -> bool {
        deployment.active.is_some_and(|active| active.id == self.id) && deployment.limits == self.limits
    }
}

/// A place that holds code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// A key of a ConfigMap.
    ConfigMap(ConfigMapKey),
    /// An artifact in a registry.
    Oci(Oci),
}

impl std::fmt::Display for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Source::ConfigMap(ConfigMapKey { name, key, .. }) => write!(f, "key {key} of ConfigMap {name}"),
            Source::Oci(oci) => f.write_str(&oci.reference),
        }
    }
}
