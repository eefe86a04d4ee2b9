//! What a state machine shows to clients apart from its replies: its events and its status.

use alloc::string::String;

use bytes::Bytes;

use crate::code::Deployment;
use crate::feature::FeatureLevel;

/// An event that a state machine emitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MachineEvent {
    /// The position in the service's history. Events are numbered from 1 without gaps, the same on every replica.
    pub sequence: u64,
    /// The kind of event: 1 to 128 visible ASCII characters.
    pub topic: String,
    /// The content, in the machine's own encoding.
    pub payload: Bytes,
}

/// The replicated state that surrounds a machine's store. It is the same on every replica at a given height.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MachineStatus {
    /// The service's feature level.
    pub feature_level: FeatureLevel,
    /// The service's code. It is empty for a built-in machine.
    pub deployment: Deployment,
    /// The sequence number of the newest event, or 0 if there has been none.
    pub last_event: u64,
    /// The sequence number of the newest event that was dropped from the history, or 0 if none was.
    pub compacted_event: u64,
    /// The number of timers that are set.
    pub timers: u64,
    /// The number of idempotency keys that are remembered.
    pub idempotency_keys: u64,
}
