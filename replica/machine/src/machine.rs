//! The [`StateMachine`] trait and the lookup of built-in machines by name.

use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;
use lockstep_types::{Digest, Height, LogTime, View};
use thiserror::Error;

use crate::faults::KeyValueWithFaults;
use crate::key_value::KeyValue;
use crate::store::Store;

/// The logic of a replicated state machine. `docs/state-machines.md` explains how to add one.
///
/// # Determinism
///
/// Every replica runs its own copy of the machine on the same requests, and runs it again when it replays the log after
/// a restart. All these runs must produce the same replies and the same writes, in the same order. The results may
/// therefore depend only on the [`Context`], the requests and the [`Store`]. In particular, a machine must not:
///
/// - keep state outside the store, since snapshots would not include it;
/// - read a clock other than [`Context::log_time`], or use randomness other than [`Context::seed`];
/// - do I/O, read the environment or depend on thread scheduling;
/// - let the iteration order of a `HashMap`, or platform-dependent floating-point results, affect its output;
/// - change its behaviour for an existing request in a later release.
///
/// Replicas compare a digest of all writes and replies. A replica that disagrees with a quorum fences itself, and stays
/// fenced if executing the blocks again does not fix the difference.
///
/// # Errors and limits
///
/// A request is already committed when the machine sees it, and is executed again after every restart. A panic or an
/// endless loop would therefore take down all replicas permanently. A machine must report a bad request in its reply,
/// and must bound the time and memory that one block can use.
///
/// The executor panics if a reply exceeds [`REPLY_BYTES_MAX`](crate::executor::REPLY_BYTES_MAX), or if a write exceeds
/// [`Store::KEY_BYTES_MAX`] or [`Store::VALUE_BYTES_MAX`]. Writes are never rolled back, so a request must be validated
/// before it writes.
pub trait StateMachine: Debug + Send + Sync {
    /// Executes the requests of one block in order, and returns exactly one reply for each, including malformed ones.
    /// Retries within a session have already been filtered out.
    fn apply(&self, context: &Context, requests: &[&[u8]], store: &mut Store) -> Vec<Bytes>;

    /// Checks that this machine could have written the entry. A snapshot with an invalid entry is rejected, so `apply`
    /// and `query` may assume that stored entries are valid.
    ///
    /// # Errors
    /// A short description of the problem.
    fn check(&self, key: &[u8], value: &[u8]) -> Result<(), &'static str>;

    /// Serves a read-only request on one replica. A request that would write must get an error reply.
    fn query(&self, request: &[u8], store: &Store) -> Bytes;
}

/// The information that a state machine gets about the block that it executes. It is the same on every replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Context {
    /// The height of the block.
    pub height: Height,
    /// The view in which the block was proposed.
    pub view: View,
    /// The block's timestamp, which is the only clock that a machine may use.
    pub log_time: LogTime,
    /// The only randomness that a machine may use. It differs for each block. It is not secret, and the leader can bias
    /// it.
    pub seed: Digest,
}

/// The reason why a state machine is not available.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MachineError {
    /// This release has no machine of that name.
    #[error("unknown state machine {name:?}; this release has KeyValue")]
    Unknown {
        /// The name given.
        name: String,
    },
}

/// Returns the built-in machine with this name.
///
/// # Errors
/// The name is not in [`Genesis::MACHINES`](lockstep_types::Genesis::MACHINES).
pub fn by_name(name: &str) -> Result<Arc<dyn StateMachine>, MachineError> {
    match name {
        KeyValue::NAME => Ok(Arc::new(KeyValue)),
        KeyValueWithFaults::NAME => Ok(Arc::new(KeyValueWithFaults::default())),
        name => Err(MachineError::Unknown { name: name.into() }),
    }
}
