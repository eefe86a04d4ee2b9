//! Pulls a code file from an OCI registry. The operator runs this in a child process ([`puller`](super::puller)).

mod repository;

use lockstep_types::CodeId;
use lockstep_types::limits::CODE_BYTES_MAX;
use oci_spec::distribution::Reference;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::credentials::Credentials;
use super::pack::{Packer, too_large};
use super::problem::{Cause, Problem, quote};
use repository::Repository;

/// Everything that a pull needs.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Pull {
    /// The artifact.
    pub reference: String,
    /// The hash that the uncompressed file must have.
    pub sha256: [u8; 32],
    /// Whether to use HTTP in place of HTTPS.
    pub plain_http: bool,
    /// The credentials for the registry.
    pub credentials: Option<Credentials>,
    /// Additional certificate authorities, in PEM format.
    pub authorities: Option<Vec<u8>>,
}

/// The parts of an image manifest, or of an index, that a pull needs.
#[derive(Deserialize)]
struct Manifest {
    layers: Option<Vec<Layer>>,
    manifests: Option<serde::de::IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Layer {
    media_type: String,
    digest: String,
    size: u64,
}

/// Parses a reference. The CRD's rule checks only its outline.
pub fn parse_reference(text: &str) -> Result<Reference, Problem> {
    let invalid = |error| Cause::ArtifactInvalid.because(format!("{text} is not a valid reference: {}", quote(error)));
    text.parse().map_err(invalid)
}

impl Pull {
    /// Returns the artifact's file in gzip form, after checking its size and its hash.
    pub async fn run(&self) -> Result<Vec<u8>, Problem> {
        let reference = parse_reference(&self.reference)?;
        let mut repository = Repository::open(self, &reference).await?;
        let manifest = repository.manifest().await?;
        if let Some(digest) = reference.digest() {
            self.check_digest("manifest", digest, Sha256::new_with_prefix(&manifest))?;
        }
        let layer = self.layer(&manifest)?;
        let mut packer = Packer::new(self.reference.clone());
        let mut hasher = Sha256::new();
        let receive = |part: &[u8]| {
            hasher.update(part);
            packer.push(part)
        };
        repository.blob(&layer.digest, receive).await?;
        self.check_digest("layer", &layer.digest, hasher)?;
        packer.finish(CodeId(self.sha256))
    }

    /// Chooses the layer that holds the code.
    fn layer(&self, manifest: &[u8]) -> Result<Layer, Problem> {
        let malformed = || self.invalid("the response is not an OCI image manifest");
        let manifest: Manifest = serde_json::from_slice(manifest).map_err(|_| malformed())?;
        if manifest.manifests.is_some() {
            return Err(self.invalid("it is an index of several manifests; name one of them by its digest"));
        }
        let mut layers = manifest.layers.ok_or_else(malformed)?;
        if layers.len() > 1 {
            layers.retain(|layer| layer.media_type.contains("wasm"));
        }
        let Ok([layer]) = <[Layer; 1]>::try_from(layers) else {
            return Err(self.invalid("it needs exactly one layer with a WebAssembly media type, or only one layer"));
        };
        // The digest becomes part of a URL.
        let is_url_safe = layer.digest.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b':');
        if !layer.digest.contains(':') || !is_url_safe {
            return Err(malformed());
        }
        if layer.size > CODE_BYTES_MAX as u64 { Err(too_large(&self.reference)) } else { Ok(layer) }
    }

    /// Tells damage in the registry from a wrong hash in the spec. That hash protects the code, whatever the algorithm
    /// of a layer's digest is, and the CRD allows only SHA-256 in a reference.
    fn check_digest(&self, what: &str, digest: &str, content: Sha256) -> Result<(), Problem> {
        match digest.strip_prefix("sha256:") {
            Some(expected) if expected != hex::encode(content.finalize()) => {
                Err(self.invalid(format!("its {what} does not match its digest")))
            }
            _ => Ok(()),
        }
    }

    /// Returns the problem of a registry that did not deliver the artifact.
    pub fn unreachable(&self, why: impl std::fmt::Display) -> Problem {
        Cause::RegistryUnreachable.because(format!("cannot pull {}: {why}", self.reference))
    }

    /// Returns the problem of an artifact that is not a code file.
    pub fn invalid(&self, why: impl std::fmt::Display) -> Problem {
        Cause::ArtifactInvalid.because(format!("cannot use {}: {why}", self.reference))
    }
}

#[cfg(test)]
mod mock_tests;
#[cfg(test)]
mod tests;
