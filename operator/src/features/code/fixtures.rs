//! Services and deployments for the tests of code.

use lockstep_types::{CodeId, CodeUpload, Deployment, Digest};

use crate::model::observed::{Observed, Token};
use crate::model::validate::Service;
use crate::model::validate::tests::{genesis, service};

/// The code that the spec asks for.
pub const NEW: CodeId = CodeId([0xbb; 32]);
/// Other code.
pub const OLD: CodeId = CodeId([0xaa; 32]);

/// Returns a resource that asks for [`NEW`], with these further fields in `spec.stateMachine.wasm`.
pub fn yaml(fields: &str) -> String {
    include_str!("../../../../examples/kv.yaml")
        .replace("builtin: KeyValue", &format!("wasm: {{sha256: {NEW}, {fields}}}"))
}

/// Returns the bootstrapped service of [`yaml`].
pub fn wasm_service(fields: &str) -> Service {
    Service { recorded: Some(genesis(3)), ..service(&yaml(fields)) }
}

pub fn upload(id: CodeId) -> CodeUpload {
    CodeUpload { id, digest: Digest::from_bytes(id.0), size: 100 }
}

/// Returns a deployment whose first code is `id`.
pub fn running(id: CodeId) -> Deployment {
    Deployment { version: 1, active: Some(upload(id)), ..Deployment::default() }
}

/// Returns three ready replicas that report `deployment`. The first leads.
pub fn observed(deployment: &Deployment) -> Observed {
    let mut observed = crate::conditions::tests::observed(3);
    observed.token = Token::Present("token".into());
    for (ordinal, pod) in &mut observed.pods {
        pod.replica.as_mut().expect("it responds").deployment = Some(Box::new(deployment.clone()));
        observed.addresses.insert(*ordinal, "127.0.0.1:1".into());
    }
    observed
}
