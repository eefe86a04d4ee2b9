//! Requests that the client's certificate does not permit.
//!
//! The released [`ClientError::Rejected`] holds only a text. This module therefore both writes that text from a
//! [`Failure`] and recognises it, by the [description](FailureCode::description) with which the failure's text starts.

use lockstep_tls::{Identity, Principal, Role};
use lockstep_types::{Failure, FailureCode};
use tonic::Status;

use crate::ClientError;

impl ClientError {
    /// Returns the error for a request that has failed.
    pub(crate) fn from_failure(failure: &Failure) -> Self {
        ClientError::Rejected { reason: failure.to_string() }
    }

    /// Returns true if the error is a [`Rejected`](Self::Rejected) because the client's certificate does not permit the
    /// request.
    pub fn is_permission_denied(&self) -> bool {
        matches!(self, ClientError::Rejected { reason } if cause(reason).is_some())
    }
}

/// Returns the cause in the message of a denial, or `None` for any other message.
fn cause(message: &str) -> Option<&str> {
    let rest = message.strip_prefix(FailureCode::PermissionDenied.description())?;
    rest.strip_prefix(": ")
}

fn failure(cause: &str) -> Failure {
    Failure { code: FailureCode::PermissionDenied, detail: cause.to_owned().into() }
}

/// Converts the status `PERMISSION_DENIED` to the failure that a stream reports for the same request.
pub(crate) fn from_status(status: &Status) -> Failure {
    // The message may be the text of a failure already, whose description must not appear twice.
    let detail = cause(status.message()).unwrap_or(status.message());
    failure(detail)
}

/// Rejects a certificate for which every replica would refuse the whole stream. The client cannot take a replica's word
/// for that, because a faulty replica could say the same.
pub(crate) fn check_certificate(identity: &Identity, is_signed: bool) -> Result<(), ClientError> {
    let cause = match &identity.principal {
        Principal::Client(_) if !is_signed => return Ok(()),
        Principal::Client(grant) if grant.role() >= Role::Write && grant.prefixes().is_empty() => return Ok(()),
        Principal::Client(_) => "a Byzantine service needs a certificate with the role write and no prefixes",
        _ => "a replica's certificate allows only status and health calls; use a client certificate",
    };
    Err(ClientError::from_failure(&failure(cause)))
}
