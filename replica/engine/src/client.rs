//! Client requests and their answers, as the host and the engine exchange them.

pub use lockstep_machine::operation::{Answer, Operation, Refusal, SessionState};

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
