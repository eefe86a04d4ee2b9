//! The error of a call to a state machine.

use std::time::Duration;

use lockstep_types::Failure;
use thiserror::Error;

use crate::ClientError;

/// The reason why a call or a query of a [`Machine`](crate::Machine) returned no reply.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum MachineError {
    /// The request failed and changed nothing.
    #[error(transparent)]
    Failed(Failure),
    /// A request with an idempotency key may or may not have been executed. It is safe to call again with the same key
    /// and body.
    #[error(
        "no replica confirmed the request within {waited:.1?}; it may or may not have been executed; tried {tried}; \
         send it again with the same idempotency key"
    )]
    #[non_exhaustive]
    Unconfirmed {
        /// How long the call waited.
        waited: Duration,
        /// Each replica and its last response or error.
        tried: String,
    },
    /// A change to the [outbox](crate::outbox) may or may not have been made. It is safe to repeat.
    #[error("no replica confirmed the change within {waited:.1?}; tried {tried}; it is safe to repeat it")]
    #[non_exhaustive]
    ChangeUnconfirmed {
        /// How long the call waited.
        waited: Duration,
        /// Each replica and its last response or error.
        tried: String,
    },
    /// The client obtained no result from the state machine.
    #[error(transparent)]
    Client(#[from] ClientError),
}

impl MachineError {
    /// Returns true if this call certainly changed nothing and never will.
    pub fn is_certain(&self) -> bool {
        match self {
            MachineError::Failed(_) => true,
            MachineError::Unconfirmed { .. } | MachineError::ChangeUnconfirmed { .. } => false,
            MachineError::Client(error) => error.is_certain(),
        }
    }
}
