//! Machine-readable reasons why a replica is not ready.

/// Why a replica is not ready to serve clients.
///
/// A replica reports this code next to a message for people. The message may contain figures that change from one
/// second to the next, and its wording may change between releases. Programs should use the code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum NotReadyCode {
    /// The replica sent no code, or a code that this release does not know.
    Unknown,
    /// The replica has no genesis yet.
    NotBootstrapped,
    /// The replica is loading its snapshot and its log.
    Starting,
    /// The replica is shutting down.
    Stopping,
    /// The replica's data was rolled back, so its identity is retired.
    Retired,
    /// The replica's consensus thread does not respond.
    Unresponsive,
    /// The replica is a non-voting member.
    Standby,
    /// The replica has not yet fetched the membership change that added it.
    Joining,
    /// The replica was removed from the service.
    Removed,
    /// The replica stopped applying blocks because its state is, or may be, wrong or unreadable.
    Diverged,
    /// The replica lost acknowledged blocks and does not vote until it has fetched them again.
    RecoveringLog,
    /// A write to the replica's disk has not completed in time.
    DiskStalled,
    /// The replica leads a view whose first block is not committed yet.
    ViewStarting,
    /// The replica has not heard from a leader within the election timeout.
    NoLeader,
    /// The replica is too far behind the leader.
    Lagging,
    /// The replica cannot execute blocks, because it has not compiled the state machine's code, needs a newer release,
    /// or waits for a copy of a damaged block.
    ExecutionStalled,
}
