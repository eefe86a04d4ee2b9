//! Code files, and the calls that deploy them to a service.

use std::io::Write;
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;
use lockstep_types::CodeId;
use sha2::{Digest, Sha256};
use tempfile::NamedTempFile;

use crate::cluster::{condition, number, text};
use crate::scope::Scope;
use crate::service::{READY_WITHIN, Service};
use crate::{Result, ensure, wait};

/// Timeout for the operator to act on a change of the code. It covers a retry after the longest backoff.
/// The compilers have a low priority, and share the cores with the other replicas and the load.
const WITHIN: Duration = Duration::from_secs(200);

/// A file that is meant to be a state machine's code.
#[derive(Clone, Debug)]
pub struct Code(pub Vec<u8>);

impl Code {
    /// Returns the hash for the resource.
    pub fn sha256(&self) -> String {
        CodeId(Sha256::digest(&self.0).into()).to_string()
    }

    /// Returns the same program with another hash, by appending a custom section.
    pub fn variant(&self, version: u8) -> Code {
        Code([&self.0[..], &[0, 3, 1, b'v', version]].concat())
    }

    /// Returns the file compressed with gzip.
    pub fn gzip(&self) -> Result<Vec<u8>> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(&self.0)?;
        Ok(encoder.finish()?)
    }
}

/// Writes a temporary file.
pub fn temporary(content: &[u8]) -> Result<NamedTempFile> {
    let mut file = NamedTempFile::new()?;
    file.write_all(content)?;
    Ok(file)
}

impl Service {
    /// Applies a resource that asks for `code`, with `more` in `spec.stateMachine.wasm`.
    pub async fn apply_wasm(scope: &Scope, name: &str, replicas: usize, code: &Code, more: &str) -> Result<Self> {
        let service = Service { scope: scope.clone(), name: name.to_owned(), replicas, is_byzantine: false };
        service.ask_for(code, more).await?;
        Ok(service)
    }

    /// Applies the resource again, with other code.
    pub async fn ask_for(&self, code: &Code, more: &str) -> Result {
        let wasm = format!("wasm: {{sha256: '{}', {more}}}", code.sha256());
        self.scope.apply(&self.manifest("").replace("builtin: KeyValue", &wasm)).await
    }

    /// Runs `kubectl lockstep machine upload`.
    pub async fn upload(&self, code: &Code) -> Result {
        let file = temporary(&code.0)?;
        let path = file.path().to_string_lossy();
        // kubectl accepts no flags before the name of a plugin.
        let arguments = ["lockstep", "machine", "upload", &path, "-s", &self.name, "-n", &self.scope.namespace];
        self.scope.cluster.kubectl(&arguments).await.map(drop)
    }

    /// Waits with `kubectl wait`, and checks that `code` is then active as this version.
    pub async fn until_active(&self, code: &Code, version: u64) -> Result {
        let (name, timeout) = (format!("replicatedservice/{}", self.name), format!("--timeout={}s", WITHIN.as_secs()));
        self.scope.kubectl(&["wait", "--for=condition=CodeActive", &name, &timeout]).await?;
        self.runs(code, version).await
    }

    /// Fails unless the status names `code` and this version.
    pub async fn runs(&self, code: &Code, version: u64) -> Result {
        let status = &self.resource().await?["status"]["code"];
        let found = (text(status, "/sha256"), number(status, "/version"));
        ensure!(found == (code.sha256(), version), "expected version {version} of {}, not {status}", code.sha256());
        Ok(())
    }

    /// Waits until CodeActive and Ready are false for this reason and the current spec. Returns the message.
    pub async fn until_code_reason(&self, reason: &str) -> Result<String> {
        wait::until(&format!("the reason {reason}"), WITHIN.max(READY_WITHIN), async || {
            let resource = self.resource().await?;
            let [code, ready] =
                ["CodeActive", "Ready"].map(|type_| condition(&resource, type_).cloned().unwrap_or_default());
            for found in [&code, &ready] {
                let current = found["observedGeneration"] == resource["metadata"]["generation"];
                ensure!(current && found["status"] == "False" && found["reason"] == reason, "the condition is {found}");
            }
            Ok(text(&code, "/message"))
        })
        .await
    }
}
