//! The replies of the key-value state machine.

use alloc::vec::Vec;

use bytes::Bytes;

use super::{Versioned, read_bool};
use crate::codec::{DecodeError, Reader, Writer};

/// A reply of the key-value machine.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum KvReply {
    /// The key was written.
    Written {
        /// The key's new version, starting at 1.
        version: u64,
    },
    /// The key exists.
    Found(Versioned),
    /// The key does not exist.
    Missing,
    /// The key was deleted.
    Deleted,
    /// The condition of a compare-and-set did not hold, so nothing was written.
    Mismatch {
        /// The key's current value, if it exists.
        current: Option<Versioned>,
    },
    /// The request is malformed, or is a write sent as a read. Nothing was changed.
    Invalid,
    /// The reply was omitted because the replies of its block exceed
    /// [`BLOCK_REPLY_BYTES_MAX`](super::BLOCK_REPLY_BYTES_MAX). Nothing was changed, and the request can be retried.
    Omitted,
    /// The result of a scan.
    Scanned(Page),
    /// The result of a transaction.
    Transaction(TransactionReply),
    /// The transaction would read more than [`REPLY_ENTRIES_BYTES_MAX`](super::REPLY_ENTRIES_BYTES_MAX) bytes. Nothing
    /// was changed. Read fewer keys at a time.
    TooLarge,
}

/// One page of a scan.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Page {
    /// The entries, in key order.
    pub entries: Vec<Entry>,
    /// The key at which the next page starts, or `None` if the scan is complete.
    pub next: Option<Bytes>,
}

/// An entry returned by a scan.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Entry {
    /// The key.
    pub key: Bytes,
    /// The value and version. The value is empty if the scan asked for keys only.
    pub found: Versioned,
}

/// The result of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TransactionReply {
    /// True if all compares held and the `then` branch ran, false if the `otherwise` branch ran.
    pub held: bool,
    /// One reply for each operation of that branch, in order.
    pub replies: Vec<OperationReply>,
}

/// The result of one operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum OperationReply {
    /// The key was written.
    Put {
        /// The key's new version, starting at 1.
        version: u64,
    },
    /// The key was read.
    Get {
        /// The value, or `None` if the key does not exist.
        found: Option<Versioned>,
    },
    /// The key was deleted if it existed.
    Delete {
        /// True if the key existed.
        deleted: bool,
    },
}

impl KvReply {
    /// Returns the encoding of a [`KvReply::Found`] for a borrowed value.
    pub fn encode_found(version: u64, value: &[u8]) -> Bytes {
        let mut out = Writer::with_capacity(13 + value.len());
        out.u8(2).u64(version).bytes(value);
        out.finish().into()
    }

    /// Returns the canonical encoding.
    pub fn encode(&self) -> Bytes {
        let mut out = Writer::default();
        match self {
            KvReply::Written { version } => {
                // This is the most common reply, so allocate its exact size.
                out = Writer::with_capacity(9);
                out.u8(1).u64(*version);
            }
            KvReply::Found(found) => return Self::encode_found(found.version, &found.value),
            KvReply::Missing => {
                out.u8(3);
            }
            KvReply::Deleted => {
                out.u8(4);
            }
            KvReply::Mismatch { current: None } => {
                out.u8(5);
            }
            KvReply::Mismatch { current: Some(current) } => write_versioned(out.u8(6), current),
            KvReply::Invalid => {
                out.u8(7);
            }
            KvReply::Omitted => {
                out.u8(8);
            }
            KvReply::Scanned(page) => {
                out.u8(9).u32(count(&page.entries));
                for Entry { key, found } in &page.entries {
                    write_versioned(out.bytes(key), found);
                }
                // Keys are never empty, so an empty string encodes `None`.
                out.bytes(page.next.as_deref().unwrap_or_default());
            }
            KvReply::Transaction(transaction) => {
                out.u8(10).u8(transaction.held.into()).u32(count(&transaction.replies));
                for reply in &transaction.replies {
                    match reply {
                        OperationReply::Put { version } => {
                            out.u8(1).u64(*version);
                        }
                        OperationReply::Get { found: None } => {
                            out.u8(2);
                        }
                        OperationReply::Get { found: Some(found) } => write_versioned(out.u8(3), found),
                        OperationReply::Delete { deleted } => {
                            out.u8(4).u8((*deleted).into());
                        }
                    }
                }
            }
            KvReply::TooLarge => {
                out.u8(11);
            }
        }
        Bytes::from(out.finish())
    }

    /// Decodes a reply.
    ///
    /// # Errors
    /// The input has an unknown tag, is truncated or has trailing bytes.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let reply = match reader.u8("key-value reply")? {
            1 => KvReply::Written { version: reader.u64("version")? },
            2 => KvReply::Found(read_versioned(&mut reader)?),
            3 => KvReply::Missing,
            4 => KvReply::Deleted,
            5 => KvReply::Mismatch { current: None },
            6 => KvReply::Mismatch { current: Some(read_versioned(&mut reader)?) },
            7 => KvReply::Invalid,
            8 => KvReply::Omitted,
            9 => {
                let entries = read_list(&mut reader, "entry count", |reader| {
                    Ok(Entry { key: reader.bytes("key")?, found: read_versioned(reader)? })
                })?;
                let next_key = reader.bytes("next key")?;
                let next = if next_key.is_empty() { None } else { Some(next_key) };
                KvReply::Scanned(Page { entries, next })
            }
            10 => {
                let held = read_bool(&mut reader, "compare result")?;
                let replies = read_list(&mut reader, "reply count", |reader| match reader.u8("operation reply")? {
                    1 => Ok(OperationReply::Put { version: reader.u64("version")? }),
                    2 => Ok(OperationReply::Get { found: None }),
                    3 => Ok(OperationReply::Get { found: Some(read_versioned(reader)?) }),
                    4 => Ok(OperationReply::Delete { deleted: read_bool(reader, "delete result")? }),
                    tag => Err(DecodeError::UnknownTag { what: "operation reply", tag }),
                })?;
                KvReply::Transaction(TransactionReply { held, replies })
            }
            11 => KvReply::TooLarge,
            tag => return Err(DecodeError::UnknownTag { what: "key-value reply", tag }),
        };
        reader.finish("key-value reply")?;
        Ok(reply)
    }
}

fn write_versioned(out: &mut Writer, found: &Versioned) {
    out.u64(found.version).bytes(&found.value);
}

fn read_versioned(reader: &mut Reader) -> Result<Versioned, DecodeError> {
    Ok(Versioned { version: reader.u64("version")?, value: reader.bytes("value")? })
}

fn count<T>(list: &[T]) -> u32 {
    u32::try_from(list.len()).expect("a reply has few entries")
}

/// Reads a list. The vector grows with the items read, because the count in the input cannot be trusted.
fn read_list<T>(
    reader: &mut Reader,
    what: &'static str,
    read: impl Fn(&mut Reader) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    let count = reader.u32(what)?;
    let mut list = Vec::new();
    for _ in 0..count {
        list.push(read(reader)?);
    }
    Ok(list)
}
