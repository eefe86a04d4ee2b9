//! The errors of client and admin calls.

use std::time::Duration;

use lockstep_session::Ticket;
use lockstep_types::RequestId;
use thiserror::Error;

use crate::dial::Denied;
use crate::endpoint;

/// The reason why a call returned no reply. [`is_certain`](Self::is_certain) says whether it is safe to call again.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(clippy::exhaustive_enums, reason = "released")]
pub enum ClientError {
    /// No attempt reached a replica's log, so the request was not executed and never will be. It is safe to call again.
    #[error(
        "no replica accepted the request within {waited:?}; it was not executed; tried {tried}; \
         run `lockstep status` to check that the service is ready"
    )]
    NeverSent {
        /// How long the call waited.
        waited: Duration,
        /// Each endpoint and its last response or error.
        tried: String,
    },
    /// A read was not answered in time. It changed nothing, and it is safe to call again.
    #[error(
        "no replica answered the read within {waited:?}; tried {tried}; \
         run `lockstep status` to check that the service is ready"
    )]
    Unanswered {
        /// How long the call waited.
        waited: Duration,
        /// Each endpoint and its last response or error.
        tried: String,
    },
    /// The request may or may not have been executed. Pass the ticket to [`Client::resolve`](crate::Client::resolve) to
    /// find out.
    #[error(
        "no replica confirmed the request within {waited:?}; it may or may not have been executed; tried {tried}; \
         before you retry, call `Client::resolve` with the ticket in this error, or read the data to check{}",
        request_id_suffix(request)
    )]
    Unknown {
        /// The ticket that identifies the request within this client.
        ticket: Ticket,
        /// The id under which replicas log the request. `None` if it was not assigned a sequence number.
        request: Option<RequestId>,
        /// How long the call waited.
        waited: Duration,
        /// Each endpoint and its last response or error.
        tried: String,
    },
    /// The request may or may not have been executed, and its outcome can never be determined. It is not sent again.
    #[error(
        "the outcome of request {ticket} cannot be determined: {reason}; before you retry, check whether it took effect"
    )]
    Lost {
        /// The ticket that identifies the request within this client.
        ticket: Ticket,
        /// The reason why the outcome was lost.
        reason: String,
    },
    /// The request is invalid, was cancelled or was [denied](Self::is_permission_denied). It was not executed and never
    /// will be.
    #[error("the request was rejected and not executed: {reason}")]
    Rejected {
        /// The reason for the rejection.
        reason: String,
    },
    /// The request was executed, but this release cannot decode its reply.
    #[error("the request was executed, but its reply cannot be decoded: {reason}; is this a key-value service?")]
    Reply {
        /// The decoding error.
        reason: String,
    },
    /// An endpoint is not a valid address.
    #[error("endpoint {endpoint:?} is not host:port: {reason}")]
    Endpoint {
        /// The endpoint as given.
        endpoint: String,
        /// The reason why it is invalid.
        reason: String,
    },
    /// No endpoint was given.
    #[error("no endpoint given; specify the service or at least one replica as host:port")]
    NoEndpoint,
    /// The client was closed before the request was sent.
    #[error("the client is closed; the request was not sent")]
    Closed,
}

fn request_id_suffix(request: &Option<RequestId>) -> String {
    request.map(|request| format!("; its id in the replica logs is {request}")).unwrap_or_default()
}

impl ClientError {
    /// Returns true if the request was certainly not executed and never will be, so that it is safe to call again.
    pub fn is_certain(&self) -> bool {
        match self {
            ClientError::NeverSent { .. }
            | ClientError::Unanswered { .. }
            | ClientError::Rejected { .. }
            | ClientError::Endpoint { .. }
            | ClientError::NoEndpoint
            | ClientError::Closed => true,
            ClientError::Unknown { .. } | ClientError::Lost { .. } | ClientError::Reply { .. } => false,
        }
    }
}

/// The reason why an admin or health call failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(clippy::exhaustive_enums, reason = "released")]
pub enum AdminError {
    /// The replica could not be reached or did not respond in time. The call may or may not have taken effect, and it
    /// is safe to repeat.
    #[error("replica {address} does not answer: {reason}")]
    Unreachable {
        /// The address as given.
        address: String,
        /// The cause.
        reason: String,
    },
    /// The replica responded with an error.
    #[error("replica {address} refused: {message}")]
    Refused {
        /// The address as given.
        address: String,
        /// The gRPC status code, such as `FailedPrecondition` for a different genesis or `Unauthenticated` for a
        /// missing or wrong token.
        code: tonic::Code,
        /// The replica's error message.
        message: String,
    },
    /// The response was invalid, or the address or token was.
    #[error("replica {address}: {reason}")]
    Other {
        /// The address as given.
        address: String,
        /// The cause.
        reason: String,
    },
}

impl AdminError {
    /// Returns true if the client used TLS and the replica answered in plaintext, because it has no certificates or its
    /// release has no TLS. That answer is not authenticated, so anyone on the network path can produce it.
    pub fn replica_lacks_tls(&self) -> bool {
        matches!(self, AdminError::Unreachable { reason, .. } if Denied::is_no_tls_message(reason))
    }

    /// Returns true if one end rejected the other's certificate, or only one end uses TLS. The call had no effect.
    pub fn is_tls_failure(&self) -> bool {
        match self {
            AdminError::Unreachable { reason, .. } => Denied::is_message(reason),
            AdminError::Refused { message, .. } => message.starts_with(endpoint::MADE_IN_PLAINTEXT),
            AdminError::Other { .. } => false,
        }
    }
}
