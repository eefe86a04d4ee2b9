//! The reasons for which a caller is denied, and their forms on the wire.

use lockstep_tls::Role;
use lockstep_types::{Failure, FailureCode, SessionId};
use thiserror::Error;
use tonic::Status;
use tonic::metadata::MetadataValue;

use crate::ingress::Ingress;
use crate::ingress::errors::{failure_status, not_executed};
use crate::metrics::DENIED;
use crate::net::transport::Certified;

/// The trailer, or the HTTP header, that explains a denial of etcd's API.
pub(crate) const EXPLANATION: &str = "lockstep-denial";
/// The length at which that explanation is cut off. Clients limit the size of trailers.
const EXPLANATION_CHARS_MAX: usize = 1024;

/// The reason why the caller may not make a call or a request.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub(crate) enum Denial {
    #[error("a replica's certificate allows only status and health calls; use a client certificate")]
    Replica,
    #[error("without a certificate that has a role, a client may use only etcd's API")]
    Guest,
    #[error("the certificate has the role {has}, and this call needs the role {needs}")]
    Role { has: Role, needs: Role },
    #[error("the certificate is limited to key prefixes, and this call needs one without prefixes")]
    Limited,
    #[error(
        "the certificate is limited to key prefixes, but the requests of a WebAssembly state machine have no keys; \
         use a certificate without prefixes"
    )]
    NoKeys,
    #[error("the certificate is limited to key prefixes, and the body is not a valid key-value request")]
    Undecodable,
    #[error(
        "the certificate is limited to key prefixes, and the messages of another service need one without prefixes"
    )]
    Message,
    #[error("the key {key} is outside the certificate's prefixes ({prefixes})")]
    Key { key: String, prefixes: String },
    #[error("the scan reaches beyond the certificate's prefixes ({prefixes}); restrict it to one of them")]
    Range { prefixes: String },
    #[error("the lease has a key outside the certificate's prefixes or the user's roles; use a lease of your own")]
    Lease,
    #[error("no role of the user {user} may {role} {keys}")]
    UserKeys { user: String, role: Role, keys: String },
    #[error("the user {user} lacks the role {needs}")]
    UserRole { user: String, needs: &'static str },
    #[error("only etcd's API can check the user of this request; use etcdctl or an etcd client library")]
    Reserved,
    #[error("session {0} was opened with another role or other prefixes; open a new session")]
    Session(SessionId),
    #[error("a Byzantine replica with certificates accepts a genesis only over TLS, with an admin certificate")]
    Bootstrap,
}

impl Denial {
    /// Returns etcd's error, which its Go client recognizes by the exact text. The explanation is in the metadata.
    pub fn for_etcd(self) -> Status {
        let printable = |it: char| if it.is_ascii_graphic() || it == ' ' { it } else { '?' };
        let explanation: String = self.to_string().chars().map(printable).take(EXPLANATION_CHARS_MAX).collect();
        let mut status = Status::permission_denied("etcdserver: permission denied");
        if let Ok(explanation) = MetadataValue::try_from(explanation) {
            status.metadata_mut().insert(EXPLANATION, explanation);
        }
        status
    }

    /// Counts and logs the denial.
    pub(super) fn count(&self, ingress: &Ingress, certificate: Option<&Certified>) {
        ingress.process.metrics.observe_refusal(DENIED);
        let certificate = certificate.map(tracing::field::display);
        tracing::debug!(certificate, cause = self.without_key(), "permission denied");
    }

    /// Returns the explanation for the log, which must not contain keys.
    fn without_key(&self) -> String {
        match self {
            Denial::Key { .. } => "a key is outside the certificate's prefixes".to_owned(),
            Denial::UserKeys { user, role, .. } => format!("no role of the user {user} may {role} a key"),
            denial => denial.to_string(),
        }
    }
}

impl From<Denial> for Failure {
    fn from(denial: Denial) -> Self {
        Failure { code: FailureCode::PermissionDenied, detail: denial.to_string().into() }
    }
}

impl From<Denial> for Status {
    fn from(denial: Denial) -> Self {
        not_executed(failure_status(&denial.into()))
    }
}
