//! The errors of [`ServiceAdmin`](super::ServiceAdmin), and the one rule for which of them are final.

use lockstep_types::FailureCode;
use thiserror::Error;
use tonic::Code;

use crate::{AdminError, ClientError, SignedAdminError};

/// The reason why a call of [`ServiceAdmin`](super::ServiceAdmin) failed. Decide by its [`kind`](Self::kind).
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum ServiceAdminError {
    /// A replica of a crash-tolerant service gave an answer that another attempt would not change.
    #[error(transparent)]
    Replica(AdminError),
    /// No replica of a crash-tolerant service accepted the call in time. It may still have taken effect.
    #[error("no replica accepted the request; tried {}", list(errors))]
    #[non_exhaustive]
    NoReplica {
        /// The last error of each replica, in the order in which they were first tried.
        errors: Vec<AdminError>,
    },
    /// The signed request to a Byzantine service failed.
    #[error(transparent)]
    Signed(SignedAdminError),
}

/// What a failed admin call means for its caller, in either fault model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AdminErrorKind {
    /// The service could not be reached, has no leader, or is busy. The call may have taken effect, and is safe to
    /// repeat.
    Unavailable,
    /// The token, the certificate or the key does not permit the call.
    Denied,
    /// The service does not allow the call with these arguments, or in its present state.
    Refused,
    /// The replica's release does not have the call.
    Unsupported,
    /// The address or the response was invalid, or the replica had an internal error.
    Other,
}

impl ServiceAdminError {
    /// Returns what the failure means for the caller.
    pub fn kind(&self) -> AdminErrorKind {
        match self {
            ServiceAdminError::Replica(error) => kind_of(error),
            ServiceAdminError::NoReplica { .. } => AdminErrorKind::Unavailable,
            ServiceAdminError::Signed(error) => kind_of_signed(error),
        }
    }
}

pub(super) fn kind_of(error: &AdminError) -> AdminErrorKind {
    let code = match error {
        AdminError::Unreachable { .. } => return AdminErrorKind::Unavailable,
        AdminError::Other { .. } => return AdminErrorKind::Other,
        AdminError::Refused { code, .. } => *code,
    };
    match code {
        Code::Cancelled | Code::DeadlineExceeded | Code::ResourceExhausted | Code::Unavailable | Code::Unknown => {
            AdminErrorKind::Unavailable
        }
        Code::Unauthenticated | Code::PermissionDenied => AdminErrorKind::Denied,
        Code::InvalidArgument | Code::FailedPrecondition => AdminErrorKind::Refused,
        // Another administrator's upload or activation came first, and a repetition would silently undo it.
        Code::Aborted => AdminErrorKind::Refused,
        Code::Unimplemented => AdminErrorKind::Unsupported,
        _ => AdminErrorKind::Other,
    }
}

pub(super) fn kind_of_signed(error: &SignedAdminError) -> AdminErrorKind {
    match error {
        SignedAdminError::Unconfirmed { .. } => AdminErrorKind::Unavailable,
        SignedAdminError::Refused { .. } => AdminErrorKind::Refused,
        SignedAdminError::Failed(failure) => match failure.code {
            FailureCode::NotAuthorized | FailureCode::PermissionDenied => AdminErrorKind::Denied,
            FailureCode::Busy => AdminErrorKind::Unavailable,
            _ => AdminErrorKind::Refused,
        },
        SignedAdminError::Client(error) => match error {
            ClientError::NeverSent { .. } | ClientError::Unanswered { .. } => AdminErrorKind::Unavailable,
            _ if error.is_permission_denied() => AdminErrorKind::Denied,
            ClientError::Rejected { .. } => AdminErrorKind::Refused,
            _ => AdminErrorKind::Other,
        },
    }
}

/// Returns the address of the replica that an error is about, and the cause without that address.
pub(super) fn address_and_cause(error: &AdminError) -> (&str, &str) {
    match error {
        AdminError::Unreachable { address, reason } | AdminError::Other { address, reason } => (address, reason),
        AdminError::Refused { address, message, .. } => (address, message),
    }
}

fn list(errors: &[AdminError]) -> String {
    let describe = |error| {
        let (address, cause) = address_and_cause(error);
        format!("{address} ({cause})")
    };
    let described: Vec<String> = errors.iter().map(describe).collect();
    described.join(", ")
}
