//! Pulls a code file from an OCI registry. The operator runs this in a child process ([`puller`](super::puller)).

use std::error::Error;
use std::time::Duration;

use futures::StreamExt;
use lockstep_types::CodeId;
use lockstep_types::limits::CODE_BYTES_MAX;
use oci_client::client::{Certificate, CertificateEncoding, ClientConfig, ClientProtocol};
use oci_client::errors::{OciDistributionError, OciErrorCode};
use oci_client::manifest::{OciDescriptor, OciManifest};
use oci_client::secrets::RegistryAuth;
use oci_client::{Client, Reference};
use serde::{Deserialize, Serialize};

use super::credentials::Credentials;
use super::pack::{Packer, too_large};
use super::problem::{Cause, Problem, quote};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for which a registry may stay silent.
const READ_TIMEOUT: Duration = Duration::from_secs(20);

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

/// Parses a reference. The CRD's rule checks only its outline.
pub fn parse_reference(text: &str) -> Result<Reference, Problem> {
    let invalid = |error| Cause::ArtifactInvalid.because(format!("{text} is not a valid reference: {}", quote(error)));
    text.parse().map_err(invalid)
}

impl Pull {
    /// Returns the artifact's file in gzip form, after checking its size and its hash.
    pub async fn run(&self) -> Result<Vec<u8>, Problem> {
        let (reference, client) = (parse_reference(&self.reference)?, self.client()?);
        let auth = match self.credentials.clone() {
            Some(Credentials { username, password }) => RegistryAuth::Basic(username, password),
            None => RegistryAuth::Anonymous,
        };
        let (manifest, _) = client.pull_manifest(&reference, &auth).await.map_err(|error| self.explain(&error))?;
        let layer = self.layer(&manifest)?;
        // Only the digest is passed on, because the client would also follow the URLs in a descriptor.
        let blob = client.pull_blob_stream(&reference, layer.digest.as_str()).await;
        let mut parts = blob.map_err(|error| self.explain(&error))?.stream;
        let mut packer = Packer::new(self.reference.clone());
        while let Some(part) = parts.next().await {
            packer.push(&part.map_err(|error| self.unreachable(root_cause(&error)))?)?;
        }
        packer.finish(CodeId(self.sha256))
    }

    fn client(&self) -> Result<Client, Problem> {
        // An error means that the provider is already installed.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let authorities = self.authorities.as_deref().map(|pem| Certificate {
            encoding: CertificateEncoding::Pem,
            data: pem.strip_prefix("\u{feff}".as_bytes()).unwrap_or(pem).to_vec(),
        });
        let config = ClientConfig {
            protocol: if self.plain_http { ClientProtocol::Http } else { ClientProtocol::Https },
            extra_root_certificates: authorities.into_iter().collect(),
            connect_timeout: Some(CONNECT_TIMEOUT),
            read_timeout: Some(READ_TIMEOUT),
            user_agent: concat!("lockstep-operator/", env!("CARGO_PKG_VERSION")),
            ..ClientConfig::default()
        };
        Client::try_from(config).map_err(|error| {
            let cause = root_cause(&error);
            Cause::SourceUnreadable
                .because(format!("cannot load the certificate authorities: {cause}; check caConfigMap"))
        })
    }

    /// Chooses the layer that holds the code.
    fn layer<'a>(&self, manifest: &'a OciManifest) -> Result<&'a OciDescriptor, Problem> {
        let OciManifest::Image(manifest) = manifest else {
            return Err(self.invalid("it is an index of several manifests; name one of them by its digest"));
        };
        let wasm: Vec<_> = manifest.layers.iter().filter(|layer| layer.media_type.contains("wasm")).collect();
        let layer = match (&manifest.layers[..], &wasm[..]) {
            (_, &[layer]) | ([layer], _) => layer,
            _ => {
                return Err(self.invalid("it needs exactly one layer with a WebAssembly media type, or only one layer"));
            }
        };
        if layer.size > CODE_BYTES_MAX as i64 {
            return Err(too_large(&self.reference));
        }
        Ok(layer)
    }

    /// Classifies an error. Response bodies are never quoted, because the resource's author chooses the server, and
    /// could otherwise read pages that only the operator can reach.
    fn explain(&self, error: &OciDistributionError) -> Problem {
        use OciDistributionError as E;
        match error {
            E::AuthenticationFailure(_) | E::UnauthorizedError { .. } | E::ServerError { code: 403, .. } => {
                self.denied()
            }
            E::ImageManifestNotFoundError(_) | E::ServerError { code: 404, .. } => self.missing(),
            E::ServerError { code, .. } => self.unreachable(format!("the registry responded with HTTP status {code}")),
            E::RegistryError { envelope, .. } => match envelope.errors.first().map(|error| &error.code) {
                Some(OciErrorCode::Unauthorized | OciErrorCode::Denied) => self.denied(),
                Some(
                    OciErrorCode::ManifestUnknown
                    | OciErrorCode::NameUnknown
                    | OciErrorCode::BlobUnknown
                    | OciErrorCode::NotFound,
                ) => self.missing(),
                Some(OciErrorCode::Toomanyrequests) => self.unreachable("the registry's rate limit is reached"),
                _ => self.unreachable("the registry refused the request"),
            },
            E::RequestError(error) if error.is_timeout() => self.unreachable("the registry did not respond in time"),
            E::RequestError(error) => self.unreachable(with_advice(root_cause(error))),
            E::DigestError(_) => self.invalid("its content does not match its digest"),
            _ => self.invalid("the response is not an OCI image manifest"),
        }
    }

    fn denied(&self) -> Problem {
        let advice = match self.credentials {
            Some(_) => "check the repository's name and the credentials in the pull secret",
            None => "check the repository's name, or set spec.stateMachine.wasm.oci.pullSecret",
        };
        Cause::RegistryDenied.because(format!("the registry denied access to {}; {advice}", self.reference))
    }

    fn missing(&self) -> Problem {
        let message = format!("the registry does not have {}; push it, or correct the reference", self.reference);
        Cause::ArtifactMissing.because(message)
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

/// Returns the innermost cause. The outer errors add only URLs, which may contain tokens that change with each attempt.
fn root_cause(mut error: &dyn Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    quote(error)
}

/// Adds the remedy to the two TLS errors that a setting of the resource can fix.
fn with_advice(cause: String) -> String {
    if cause.contains("UnknownIssuer") {
        format!("{cause}; for a private certificate authority, set spec.stateMachine.wasm.oci.caConfigMap")
    } else if cause.contains("InvalidContentType") {
        "the registry does not use TLS; to allow that, set spec.stateMachine.wasm.oci.plainHttp".to_owned()
    } else {
        cause
    }
}

#[cfg(test)]
mod tests;
