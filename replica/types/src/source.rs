//! Where a command comes from, so that one client cannot take a shared table from all others
//! (`docs/internals/protocol.md#shares`).
//!
//! Unlike a [caller](crate::caller), a source grants no rights and no machine sees it. It also tells anonymous clients
//! apart. From feature level 6 on, a replica of the crash model puts it in front of each command that opens a session or
//! has an idempotency key. The Byzantine model derives it from the frame.

use bytes::Bytes;

use crate::codec::Writer;
use crate::command::{IDEMPOTENT, OPEN_SESSION, WITH_SOURCE};

/// A client and one of its connections. Both numbers are hashes, so two clients can rarely share one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Source {
    /// Stands for a certificate's name, a key or an address.
    pub client: u32,
    /// Tells apart the programs behind one address.
    pub connection: u32,
}

impl Source {
    /// Returns whether an encoded command, without its caller, takes space in a shared table.
    #[inline]
    pub fn matters_for(command: &[u8]) -> bool {
        matches!(command.first(), Some(&(OPEN_SESSION | IDEMPOTENT)))
    }

    /// Puts this source in front of an encoded command, which may have a caller.
    pub fn wrap(self, command: &[u8]) -> Bytes {
        let mut out = Writer::with_capacity(9 + command.len());
        out.u8(WITH_SOURCE).raw(&self.to_bytes()).raw(command);
        out.finish().into()
    }

    /// Splits what [`Source::wrap`] has joined. Other input has no source.
    #[inline]
    pub fn split(command: &[u8]) -> (Option<Source>, &[u8]) {
        match command.strip_prefix(&[WITH_SOURCE]).and_then(<[u8]>::split_first_chunk) {
            Some((source, rest)) => (Some(Source::from_bytes(*source)), rest),
            None => (None, command),
        }
    }

    /// Returns the canonical encoding.
    pub fn to_bytes(self) -> [u8; 8] {
        (u64::from(self.client) << 32 | u64::from(self.connection)).to_be_bytes()
    }

    /// Returns the source with this encoding.
    pub fn from_bytes(bytes: [u8; 8]) -> Self {
        let number = u64::from_be_bytes(bytes);
        Source { client: (number >> 32) as u32, connection: number as u32 }
    }
}
