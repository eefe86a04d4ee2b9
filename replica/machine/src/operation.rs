//! What a client asks of a replica, and how the replica answers.
//!
//! The ingress makes these requests and the engine serves them. They are defined below both, so that the front ends do
//! not depend on the engine.

use bytes::Bytes;
use lockstep_types::inspect::Inspection;
use lockstep_types::{Caller, Outcome};

/// The operation that a client requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// A command for the log, in its canonical encoding.
    Command(Bytes),
    /// A linearizable read of the state machine.
    Read(Bytes),
    /// The same for a caller that is not anonymous. A command has its caller in its encoding.
    ReadAs(Box<(Caller, Bytes)>),
    /// The same for a live query. The reply is an encoded [`Traced`](crate::reads::Traced).
    Trace(Box<(Caller, Bytes)>),
    /// An admin's linearizable read of the keys or timers of a user's machine.
    Inspect(Box<Inspection>),
    /// A read without a query. Once it is answered, the last published view of the machine includes everything
    /// that was committed when it arrived.
    Barrier,
}

impl Operation {
    /// Returns the query of a read.
    #[inline]
    pub fn query(&self) -> Option<&[u8]> {
        match self {
            Operation::Read(query) => Some(query),
            Operation::ReadAs(read) | Operation::Trace(read) => Some(&read.1),
            Operation::Command(_) | Operation::Inspect(_) | Operation::Barrier => None,
        }
    }

    /// The size of the payload in bytes.
    #[inline]
    pub fn size(&self) -> usize {
        match self {
            Operation::Command(bytes) | Operation::Read(bytes) => bytes.len(),
            Operation::ReadAs(read) | Operation::Trace(read) => read.1.len(),
            Operation::Inspect(_) | Operation::Barrier => 0,
        }
    }
}

/// The answer to a client's request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The command was committed and applied, or a read has [failed](Outcome::Failed).
    Outcome(Outcome),
    /// The state machine's reply to a read. It is empty for a barrier.
    Read(Bytes),
    /// The request ended without a result.
    Refused(Refusal),
}

/// What a replica knows about a session. A session's nonce never changes, and its id is never used again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionState {
    /// The session was opened with this nonce, and was live at the last applied block.
    Open([u8; 16]),
    /// The session has ended or has never existed.
    Ended,
    /// The replica has not applied the session's block, or cannot use its state now.
    Unknown,
}

/// The reason why a request ended without a result. A command may still be executed, unless the variant says that it
/// was never proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// Too many requests are pending. This one was never proposed.
    Overloaded,
    /// No leader has been known for several seconds.
    NoLeader {
        /// The request did not reach any log.
        never_proposed: bool,
    },
    /// The outcome of a command without a session is unknown. The replica that had it is gone, or it installed a
    /// snapshot in place of executing the command's block.
    LeaderLost,
    /// This replica is fenced and does not serve reads.
    Fenced,
    /// This replica is catching up, fetching a snapshot or compiling code, so a read would wait for long.
    Rebuilding,
    /// The deadline passed.
    Deadline {
        /// The request did not reach any log.
        never_proposed: bool,
    },
}
