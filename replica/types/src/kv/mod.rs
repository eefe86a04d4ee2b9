//! The requests and replies of the built-in key-value state machine, and their encodings.
//!
//! Each key has a *version*, the number of writes since the key was created. A missing key has version 0, and deleting
//! a key resets its version.

mod reply;
mod request;

use bytes::Bytes;

pub use reply::{Entry, KvReply, OperationReply, Page, TransactionReply};
pub use request::{Compare, Expected, KvError, KvOperation, KvRequest, Scan, Transaction};

use crate::codec::{ByteString, DecodeError, Reader};

/// The maximum size of a key. A key must not be empty.
pub const KEY_BYTES_MAX: usize = 4096;

/// The maximum total size of the keys and values in the replies of one block. Without it, a block of small requests
/// could demand gigabytes of replies and crash every replica, again after each restart.
pub const BLOCK_REPLY_BYTES_MAX: usize = 8 << 20;

/// The maximum size of the keys and values in the reply to one scan or transaction. A scan returns at least one entry,
/// even if that entry is larger.
pub const REPLY_ENTRIES_BYTES_MAX: usize = 1 << 20;

/// The maximum number of entries in the reply to one scan.
pub const SCAN_ENTRIES_MAX: u32 = 10_000;

/// The maximum number of compares in a transaction, and of operations in each of its branches.
pub const TRANSACTION_STEPS_MAX: usize = 128;

/// A key's value and version.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Versioned {
    /// The value.
    pub value: Bytes,
    /// The number of writes since the key was created, starting at 1.
    pub version: u64,
}

fn read_key<B: ByteString>(reader: &mut Reader<B>) -> Result<B, DecodeError> {
    let key = reader.bytes("key")?;
    match key.len() {
        1..=KEY_BYTES_MAX => Ok(key),
        _ => Err(DecodeError::OutOfRange { what: "key length" }),
    }
}

fn read_bool<B: ByteString>(reader: &mut Reader<B>, what: &'static str) -> Result<bool, DecodeError> {
    match reader.u8(what)? {
        0 => Ok(false),
        1 => Ok(true),
        tag => Err(DecodeError::UnknownTag { what, tag }),
    }
}
