//! The reasons for which a caller is denied, and their forms on the wire.

use lockstep_tls::Role;
use lockstep_types::{Failure, FailureCode, SessionId};
use thiserror::Error;
use tonic::Status;

use crate::clients::{failure_status, not_executed};

/// The reason why the caller may not make a call or a request.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub(crate) enum Denial {
    #[error("a replica's certificate allows only status and health calls; use a client certificate")]
    Replica,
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
    #[error("the key {key} is outside the certificate's prefixes ({prefixes})")]
    Key { key: String, prefixes: String },
    #[error("the scan reaches beyond the certificate's prefixes ({prefixes}); restrict it to one of them")]
    Range { prefixes: String },
    #[error("the lease has a key outside the certificate's prefixes; use a lease of your own")]
    Lease,
    #[error("session {0} was opened with another role or other prefixes; open a new session")]
    Session(SessionId),
    #[error("a Byzantine replica with certificates accepts a genesis only over TLS, with an admin certificate")]
    Bootstrap,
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
