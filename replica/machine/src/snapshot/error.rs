//! The errors of restoring a snapshot.

use lockstep_types::{DecodeError, ServiceId};
use thiserror::Error;

use crate::machine::MachineError;

/// An invalid snapshot chunk. The partially restored state must be discarded.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("chunk {chunk} of the snapshot is unusable: {fault}; fetch the snapshot again from another replica")]
pub struct RestoreError {
    /// The index of the chunk, or the number of chunks if the snapshot ends too early.
    pub chunk: usize,
    /// The problem with the chunk.
    pub fault: Fault,
}

impl RestoreError {
    /// If a later release wrote the snapshot, returns its format version and the newest supported one.
    pub fn newer_version(&self) -> Option<(u16, u16)> {
        match &self.fault {
            Fault::Decode(DecodeError::NewerVersion { what: _, found, known }) => Some((*found, *known)),
            _ => None,
        }
    }
}

/// The reason why a chunk is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Fault {
    /// The chunk is malformed or has a later format version.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The chunk exceeds [`CHUNK_BYTES_MAX`](super::CHUNK_BYTES_MAX).
    #[error("the chunk has {bytes} bytes, but the limit is {}", super::CHUNK_BYTES_MAX)]
    TooLarge {
        /// The size of the chunk.
        bytes: usize,
    },
    /// The kind is unknown or out of order. The order is head, sessions, store, system store.
    #[error("unexpected chunk kind {kind}")]
    Kind {
        /// The kind that was found.
        kind: u8,
    },
    /// The chunk has no records.
    #[error("the chunk is empty")]
    Empty,
    /// The chunk does not start or end at the canonical boundary.
    #[error("a chunk boundary is in the wrong place")]
    Cut,
    /// The snapshot belongs to another service.
    #[error("the snapshot belongs to service {found}, not {expected}")]
    Service {
        /// The service in the snapshot.
        found: ServiceId,
        /// The service in the genesis.
        expected: ServiceId,
    },
    /// The snapshot belongs to another state machine.
    #[error("the snapshot is for state machine {found:?}, but this service runs {expected:?}")]
    Machine {
        /// The machine in the snapshot.
        found: String,
        /// The machine in the genesis.
        expected: String,
    },
    /// This release does not have the service's state machine.
    #[error(transparent)]
    Unavailable(#[from] MachineError),
    /// A limit in the snapshot differs from the genesis.
    #[error("the snapshot's {what} is {found}, but this service has {expected}")]
    Limit {
        /// The name of the limit.
        what: &'static str,
        /// The value in the snapshot.
        found: u64,
        /// The value in the genesis.
        expected: u64,
    },
    /// A number or length is outside its valid range.
    #[error("{what} is out of range")]
    OutOfRange {
        /// The name of the field.
        what: &'static str,
    },
    /// Keys or sessions are out of order or duplicated.
    #[error("a {what} is out of order")]
    Order {
        /// Either "key" or "session".
        what: &'static str,
    },
    /// Two sessions have the same nonce.
    #[error("two sessions have the same nonce")]
    Nonce,
    /// The snapshot has more entries than its head declares.
    #[error("the snapshot has more than the declared {expected} {what}")]
    More {
        /// Either "sessions" or "keys".
        what: &'static str,
        /// The declared number.
        expected: u64,
    },
    /// The snapshot has no head, or fewer entries than its head declares.
    #[error("the snapshot has only {found} of {expected} {what}")]
    Missing {
        /// One of "heads", "sessions" and "keys".
        what: &'static str,
        /// The number found.
        found: u64,
        /// The number expected.
        expected: u64,
    },
    /// An entry of the store or the system store is invalid.
    #[error("invalid store entry: {reason}")]
    Entry {
        /// The explanation.
        reason: &'static str,
    },
}
