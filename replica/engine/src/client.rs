//! Client requests and their answers, as the host and the engine exchange them.

use bytes::Bytes;
use lockstep_types::Caller;
use lockstep_types::Outcome;
use lockstep_types::inspect::Inspection;

/// The host's identifier of a request. It must be below 2⁴⁰, and a process must never use it twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub u64);

/// The number of low bits of a wire id that hold the token. The remaining bits hold the sender's boot count.
const TOKEN_BITS: u32 = 40;

impl Token {
    /// Returns the token that the forwarding replica uses for the request with this wire id.
    pub fn from_wire_id(id: u64) -> Token {
        Token(id & ((1 << TOKEN_BITS) - 1))
    }
}

/// Returns the id under which request `number` is sent to a peer. The id includes the boot count, so a late reply to an
/// earlier process cannot be mistaken for a reply to this one.
pub(crate) fn wire_id(boot: u64, number: u64) -> u64 {
    (boot << TOKEN_BITS) | number
}

/// The operation that a client requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// A command for the log, in its canonical encoding.
    Command(Bytes),
    /// A linearizable read of the state machine.
    Read(Bytes),
    /// The same for a caller that is not anonymous. A command has its caller in its encoding.
    ReadAs(Box<(Caller, Bytes)>),
    /// An admin's linearizable read of the keys or timers of a user's machine.
    Inspect(Box<Inspection>),
    /// A read without a query. Once it is answered, the last [`Output::view`](crate::Output::view) includes everything
    /// that was committed when it arrived.
    Barrier,
}

impl Operation {
    /// Returns the query of a read.
    pub(crate) fn query(&self) -> Option<&[u8]> {
        match self {
            Operation::Read(query) => Some(query),
            Operation::ReadAs(read) => Some(&read.1),
            Operation::Command(_) | Operation::Inspect(_) | Operation::Barrier => None,
        }
    }

    /// The size of the payload in bytes.
    pub fn size(&self) -> usize {
        match self {
            Operation::Command(bytes) | Operation::Read(bytes) => bytes.len(),
            Operation::ReadAs(read) => read.1.len(),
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
    /// This replica is replaying its log, fetching a snapshot or compiling code, so a read would wait for long.
    Rebuilding,
    /// The deadline passed.
    Deadline {
        /// The request did not reach any log.
        never_proposed: bool,
    },
}

/// The reason why a frame has no receipts. Nothing proves it, so the client must assume that the frame may be executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameRefusal {
    /// The frame's key is not authorized, as far as this replica knows.
    Unauthorized,
    /// Too many frames are pending, or the disk has no space for this one.
    Overloaded,
    /// This replica is not executing blocks, or the service has the crash model.
    Unavailable,
    /// The deadline passed.
    Deadline,
}
