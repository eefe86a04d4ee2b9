//! The divergence status that a replica reports, and its description for operators.

use std::fmt;

use bytes::Bytes;
use lockstep_types::{Height, Slot};

/// Divergence counters since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DivergenceCounters {
    /// The number of times that a peer differed while neither side had a quorum.
    pub halts: u64,
    /// The number of times that a quorum disagreed with this replica.
    pub fences: u64,
    /// The number of times that the state was rebuilt.
    pub rebuilds: u64,
}

/// A current or past problem with a replica's state. Its text is meant to follow the name of the replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DivergenceStatus {
    /// The severity.
    pub state: StateDoubt,
    /// The cause.
    pub cause: Cause,
}

/// The reason why a state is, or was, suspect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    /// Another replica has a different state.
    Differs {
        /// The first block whose results are known to differ.
        block: Height,
        /// True if the states were equal before `block`. Otherwise an earlier block may be the cause.
        exact: bool,
        /// The first key that the block wrote differently. `None` if it is unknown or only the replies differ.
        key: Option<Bytes>,
        /// One of the replicas that differ.
        peer: Slot,
    },
    /// No snapshot that the log continues from can be read.
    Unreadable {
        /// The log base. The replica needs a state at this height or above.
        base: Height,
        /// The reason why the snapshots cannot be read.
        why: String,
    },
}

/// The severity of a divergence, from least to most severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StateDoubt {
    /// The divergence is resolved, and the state matches that of a quorum.
    Over,
    /// A peer differs and neither side has a quorum. The replica neither applies blocks nor answers clients.
    Open,
    /// As `Open`, and a replay did not help or was not possible.
    OpenAgain,
    /// A quorum disagrees with the state, or it cannot be read. The replica is rebuilding it.
    Fenced,
    /// The rebuilt state differs from the quorum's too, so the state machine is not deterministic on this replica.
    FencedAgain,
}

impl fmt::Display for DivergenceStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.cause {
            Cause::Differs { block, exact, key, peer } => {
                let at = if *exact { "at" } else { "at or below" };
                let key = match key {
                    Some(key) => format!(", key {:?}", String::from_utf8_lossy(key)),
                    None => String::new(),
                };
                let place = format!("{at} block {block}{key}");
                describe_mismatch(f, self.state, *peer, &place)
            }
            Cause::Unreadable { why, .. } if self.state == StateDoubt::Over => {
                write!(f, "its state could not be read: {why}; it has been restored since")
            }
            Cause::Unreadable { base, why } => write!(
                f,
                "is fenced: its state cannot be read: {why}; it keeps its log and identity, and restores the state \
                 from its checkpoint or an agreed snapshot at block {base} or later; it fetches the chunks that it \
                 lacks from the other replicas"
            ),
        }
    }
}

fn describe_mismatch(f: &mut fmt::Formatter<'_>, state: StateDoubt, peer: Slot, place: &str) -> fmt::Result {
    match state {
        StateDoubt::Over => {
            write!(f, "its state differed from that of {peer} {place}; it now matches the state of a quorum")
        }
        StateDoubt::Open => write!(
            f,
            "its state and that of {peer} differ {place}, and neither side has a quorum; the block will be executed \
             again"
        ),
        StateDoubt::OpenAgain => write!(
            f,
            "its state and that of {peer} differ {place}, and neither side has a quorum; executing the block again \
             did not help or was not possible: bring back the other voters so that a quorum can decide"
        ),
        StateDoubt::Fenced => {
            write!(f, "is fenced: its state differs from that of a quorum {place}; the state is being rebuilt")
        }
        StateDoubt::FencedAgain => write!(
            f,
            "is fenced: its state differs from that of a quorum {place}; it still differs after a rebuild, so the \
             state machine is not deterministic on this replica; fix the cause and restart the replica, or replace it"
        ),
    }
}
