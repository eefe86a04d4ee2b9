//! The reasons for which a caller is denied, and their forms on the wire.

use lockstep_replica_net::transport::Certified;
use lockstep_tls::Role;
use lockstep_types::{Failure, FailureCode, SessionId};
use thiserror::Error;
use tonic::Status;
use tonic::metadata::MetadataValue;

use crate::Ingress;
use crate::errors::{failure_status, not_executed};

/// The trailer, or the HTTP header, that explains a denial of etcd's API.
pub const EXPLANATION: &str = "lockstep-denial";
/// The length at which that explanation is cut off. Clients limit the size of trailers.
const EXPLANATION_CHARS_MAX: usize = 1024;

/// The reason why the caller may not make a call or a request.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Denial {
    /// The certificate is a replica's.
    #[error("a replica's certificate allows only status and health calls; use a client certificate")]
    Replica,
    /// The caller has no role.
    #[error("without a certificate that has a role, a client may use only etcd's API")]
    Guest,
    /// A user or a guest asks for more than a route.
    #[error("users and guests can reach only the routes that the state machine opens to them")]
    Visitor,
    /// A gateway's client tries to speak for a visitor.
    #[error("only the web port of a gateway can vouch for a user or a guest")]
    Vouching,
    /// The role is too low.
    #[error("the certificate has the role {has}, and this call needs the role {needs}")]
    Role {
        /// The certificate's role.
        has: Role,
        /// The lowest role that suffices.
        needs: Role,
    },
    /// The call concerns all keys.
    #[error("the certificate is limited to key prefixes, and this call needs one without prefixes")]
    Limited,
    /// Prefixes mean nothing to this state machine.
    #[error(
        "the certificate is limited to key prefixes, but the requests of a WebAssembly state machine have no keys; \
         use a certificate without prefixes"
    )]
    NoKeys,
    /// The keys of the request are unknown.
    #[error("the certificate is limited to key prefixes, and the body is not a valid key-value request")]
    Undecodable,
    /// The idempotency key is that of a delivered message.
    #[error(
        "the certificate is limited to key prefixes, and the messages of another service need one without prefixes"
    )]
    Message,
    /// A key is outside the prefixes.
    #[error("the key {key} is outside the certificate's prefixes ({prefixes})")]
    Key {
        /// The key, quoted and shortened.
        key: String,
        /// The certificate's prefixes, quoted and shortened.
        prefixes: String,
    },
    /// A range reaches beyond the prefixes.
    #[error("the scan reaches beyond the certificate's prefixes ({prefixes}); restrict it to one of them")]
    Range {
        /// The certificate's prefixes, quoted and shortened.
        prefixes: String,
    },
    /// A key of a lease is out of reach.
    #[error("the lease has a key outside the certificate's prefixes or the user's roles; use a lease of your own")]
    Lease,
    /// The etcd user has no permission for some keys.
    #[error("no role of the user {user} may {role} {keys}")]
    UserKeys {
        /// The user's name.
        user: String,
        /// Whether the request reads or writes.
        role: Role,
        /// The key, or the bounds of the range.
        keys: String,
    },
    /// The etcd user lacks a role.
    #[error("the user {user} lacks the role {needs}")]
    UserRole {
        /// The user's name.
        user: String,
        /// The role's name.
        needs: &'static str,
    },
    /// The request must come through etcd's API.
    #[error("only etcd's API can check the user of this request; use etcdctl or an etcd client library")]
    Reserved,
    /// The session belongs to other permissions.
    #[error("session {0} was opened with another role or other prefixes; open a new session")]
    Session(SessionId),
    /// The admin token does not suffice for a genesis.
    #[error("a Byzantine replica with certificates accepts a genesis only over TLS, with an admin certificate")]
    Bootstrap,
}

impl Denial {
    /// Returns etcd's error, which its Go client recognizes by the exact text. The explanation is in the metadata.
    pub fn for_etcd(self) -> Status {
        let printable = |letter: char| if letter.is_ascii_graphic() || letter == ' ' { letter } else { '?' };
        let explanation: String = self.to_string().chars().map(printable).take(EXPLANATION_CHARS_MAX).collect();
        let mut status = Status::permission_denied("etcdserver: permission denied");
        if let Ok(explanation) = MetadataValue::try_from(explanation) {
            status.metadata_mut().insert(EXPLANATION, explanation);
        }
        status
    }

    /// Counts and logs the denial.
    pub(super) fn count(&self, ingress: &Ingress, certificate: Option<&Certified>) {
        ingress.count_denial();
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
