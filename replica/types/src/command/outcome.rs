//! The outcome of a command, and its canonical encoding.

use alloc::vec::Vec;
use core::fmt;

use bytes::Bytes;

use super::{SessionId, read_session, session_fields};
use crate::codec::{DecodeError, Reader, Writer};
use crate::failure::Failure;
use crate::ids::Height;

/// The result of applying a committed [`Command`](super::Command). Every replica computes the same outcome.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// The session was opened, now or by an earlier command with the same nonce.
    SessionOpened {
        /// The id of the session.
        session: SessionId,
    },
    /// The session is closed, or had already ended.
    SessionClosed,
    /// The request was executed, now or earlier. A command that is not a request succeeds with an empty reply.
    Replied {
        /// The state machine's reply.
        reply: Bytes,
    },
    /// [`Command::Resolve`](super::Command) cancelled the request. It was not executed and never will be.
    Cancelled,
    /// The request was not executed, because earlier sequence numbers are missing. The client must resend from
    /// `expected` on.
    Gap {
        /// The next sequence number of the session.
        expected: u64,
    },
    /// The request was not executed, because the session has too many unacknowledged requests.
    OverWindow {
        /// The maximum number of requests in flight.
        limit: u64,
    },
    /// The client has already acknowledged this sequence number, so its reply was dropped. This is a client bug.
    AlreadyAcknowledged,
    /// The session was closed or evicted. The outcomes of its requests in flight remain unknown permanently.
    Evicted,
    /// The command is invalid and changed nothing.
    Invalid {
        /// The reason.
        reason: Invalid,
    },
    /// The command's block is a snapshot point.
    SnapshotPoint {
        /// The height of that block.
        height: Height,
    },
    /// The request failed, now or earlier, and changed nothing.
    Failed {
        /// The reason.
        failure: Failure,
    },
}

impl From<Result<Bytes, Failure>> for Outcome {
    fn from(result: Result<Bytes, Failure>) -> Self {
        match result {
            Ok(reply) => Outcome::Replied { reply },
            Err(failure) => Outcome::Failed { failure },
        }
    }
}

/// The reason why a committed command is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Invalid {
    /// The session id is a later position than this command, so the session cannot have been opened.
    UnknownSession,
    /// The sequence number is 0, or is not above `acknowledged`.
    Sequence,
    /// The command could not be decoded, or it needs a higher feature level.
    Malformed,
}

impl fmt::Display for Invalid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Invalid::UnknownSession => "no such session was ever opened",
            Invalid::Sequence => "the sequence number must be at least 1 and above the acknowledged one",
            Invalid::Malformed => "the command is malformed or needs a newer release",
        })
    }
}

impl Outcome {
    /// Returns the canonical encoding.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Writer::default();
        self.write(&mut out);
        out.finish()
    }

    /// Appends the canonical encoding, which is an input of the execution digest.
    pub fn write(&self, out: &mut Writer) {
        match self {
            Outcome::SessionOpened { session } => session_fields(out.u8(1), *session),
            Outcome::SessionClosed => out.u8(2),
            Outcome::Replied { reply } => out.u8(3).bytes(reply),
            Outcome::Cancelled => out.u8(4),
            Outcome::Gap { expected } => out.u8(5).u64(*expected),
            Outcome::OverWindow { limit } => out.u8(6).u64(*limit),
            Outcome::AlreadyAcknowledged => out.u8(7),
            Outcome::Evicted => out.u8(8),
            Outcome::Invalid { reason } => out.u8(9).u8(match reason {
                Invalid::UnknownSession => 1,
                Invalid::Sequence => 2,
                Invalid::Malformed => 3,
            }),
            Outcome::SnapshotPoint { height } => out.u8(10).height(*height),
            Outcome::Failed { failure } => failure.write(out.u8(11)),
        };
    }

    /// Decodes an outcome without copying its reply.
    ///
    /// # Errors
    /// The input has an unknown tag, is truncated or has trailing bytes.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let outcome = match reader.u8("outcome")? {
            1 => Outcome::SessionOpened { session: read_session(&mut reader)? },
            2 => Outcome::SessionClosed,
            3 => Outcome::Replied { reply: reader.bytes("reply")? },
            4 => Outcome::Cancelled,
            5 => Outcome::Gap { expected: reader.u64("expected sequence")? },
            6 => Outcome::OverWindow { limit: reader.u64("window")? },
            7 => Outcome::AlreadyAcknowledged,
            8 => Outcome::Evicted,
            9 => Outcome::Invalid {
                reason: match reader.u8("reason")? {
                    1 => Invalid::UnknownSession,
                    2 => Invalid::Sequence,
                    3 => Invalid::Malformed,
                    tag => return Err(DecodeError::UnknownTag { what: "reason", tag }),
                },
            },
            10 => Outcome::SnapshotPoint { height: reader.height("snapshot point")? },
            11 => Outcome::Failed { failure: Failure::read(&mut reader)? },
            tag => return Err(DecodeError::UnknownTag { what: "outcome", tag }),
        };
        reader.finish("outcome")?;
        Ok(outcome)
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::SessionOpened { session } => write!(f, "opened {session}"),
            Outcome::SessionClosed => f.write_str("closed"),
            Outcome::Replied { reply } => write!(f, "replied {}B", reply.len()),
            Outcome::Cancelled => f.write_str("cancelled"),
            Outcome::Gap { expected } => write!(f, "gap expected={expected}"),
            Outcome::OverWindow { limit } => write!(f, "over window limit={limit}"),
            Outcome::AlreadyAcknowledged => f.write_str("already acknowledged"),
            Outcome::Evicted => f.write_str("evicted"),
            Outcome::Invalid { reason } => write!(f, "invalid: {reason}"),
            Outcome::SnapshotPoint { height } => write!(f, "snapshot point {height}"),
            Outcome::Failed { failure } => write!(f, "failed: {}", failure.code.name()),
        }
    }
}
