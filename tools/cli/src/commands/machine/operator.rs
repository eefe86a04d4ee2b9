//! The advice for a service whose code an operator activates.

use lockstep_api::resource::ReplicatedService;
use lockstep_types::CodeId;
use serde_json::json;

use crate::output::tools::Tools;
use crate::text::quoted;

/// What the kubectl plugin knows about the resource of a service.
#[derive(Clone, Debug)]
pub struct Operator {
    /// The code that the resource names.
    pub(super) named: Option<CodeId>,
    name: String,
    namespace: String,
    tools: Tools,
}

impl Operator {
    /// Describes `service`, which is in the cluster that `tools` target.
    pub fn of(service: &ReplicatedService, tools: &Tools) -> Self {
        Operator {
            named: service.spec.state_machine.wasm.as_ref().and_then(|wasm| wasm.sha256.parse().ok()),
            name: service.metadata.name.clone().unwrap_or_default(),
            namespace: service.metadata.namespace.clone().unwrap_or_default(),
            tools: tools.clone(),
        }
    }

    /// Returns the command that makes the resource name this code.
    pub(super) fn patch_command(&self, id: CodeId) -> String {
        let Operator { name, namespace, tools, .. } = self;
        let patch = json!({"spec": {"stateMachine": {"wasm": {"sha256": id.to_string()}}}});
        format!("{} patch replicatedservice {name} -n {namespace} --type merge -p {}", tools.kubectl, quoted(patch))
    }

    /// Says what happens to code that was uploaded and is not active.
    pub(super) fn next_step(&self, id: CodeId) -> String {
        let Operator { name, namespace, tools, named } = self;
        if *named == Some(id) {
            return format!(
                "resource {name} names this code, so the operator activates it; to wait for that, run:\n  {} wait \
                 --for=condition=CodeActive replicatedservice/{name} -n {namespace} --timeout=10m",
                tools.kubectl
            );
        }
        let named = named.map_or_else(|| "no code".to_owned(), |named| format!("code {named}"));
        format!(
            "resource {name} names {named}, so the operator does not activate the upload yet; apply a resource with \
             the new hash, or run:\n  {}",
            self.patch_command(id)
        )
    }
}
