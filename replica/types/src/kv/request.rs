//! The requests of the key-value state machine.

use alloc::vec::Vec;

use bytes::Bytes;
use thiserror::Error;

use super::{KEY_BYTES_MAX, SCAN_ENTRIES_MAX, TRANSACTION_STEPS_MAX, read_bool, read_key};
use crate::codec::{ByteString, DecodeError, Reader, Writer};
use crate::limits::REQUEST_BYTES_MAX;

/// A request to the key-value state machine. `B` is the type of keys and values, which may borrow from the input.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum KvRequest<B = Bytes> {
    /// Writes a key.
    Put {
        /// The key.
        key: B,
        /// The new value.
        value: B,
    },
    /// Reads a key. Changes nothing.
    Get {
        /// The key.
        key: B,
    },
    /// Removes a key.
    Delete {
        /// The key.
        key: B,
    },
    /// Writes a key if a condition holds.
    CompareAndSet {
        /// The key.
        key: B,
        /// The condition on the key.
        expected: Expected<B>,
        /// The new value.
        value: B,
    },
    /// Reads a range of keys in order. Changes nothing.
    Scan(Scan<B>),
    /// Evaluates conditions and runs one of two lists of operations, atomically.
    Transaction(Transaction<B>),
}

/// A condition on a key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Expected<B = Bytes> {
    /// The key has this version. Version 0 means that the key does not exist.
    Version(u64),
    /// The key exists with this value.
    Value(B),
    /// The key exists, whatever its value.
    Exists,
}

/// A request for the keys from `start` up to but excluding `end`, in byte order.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Scan<B = Bytes> {
    /// The inclusive lower bound, or empty for no bound. At most [`KEY_BYTES_MAX`] bytes.
    pub start: B,
    /// The exclusive upper bound, or empty for no bound. At most [`KEY_BYTES_MAX`] bytes.
    pub end: B,
    /// The maximum number of entries to return, from 1 to [`SCAN_ENTRIES_MAX`].
    pub limit: u32,
    /// If true, the reply contains empty values.
    pub keys_only: bool,
}

/// Runs the operations in `then` if all `compares` hold, and those in `otherwise` if not.
///
/// Operations run in order and see the effects of earlier ones. A key may appear more than once. Each list has at most
/// [`TRANSACTION_STEPS_MAX`] items.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Transaction<B = Bytes> {
    /// The conditions. An empty list always holds.
    pub compares: Vec<Compare<B>>,
    /// The operations to run if all conditions hold.
    pub then: Vec<KvOperation<B>>,
    /// The operations to run if any condition fails.
    pub otherwise: Vec<KvOperation<B>>,
}

/// One condition of a [`Transaction`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Compare<B = Bytes> {
    /// The key.
    pub key: B,
    /// The condition on the key.
    pub expected: Expected<B>,
}

/// One operation of a [`Transaction`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum KvOperation<B = Bytes> {
    /// Writes a key.
    Put {
        /// The key.
        key: B,
        /// The new value.
        value: B,
    },
    /// Reads a key.
    Get {
        /// The key.
        key: B,
    },
    /// Removes a key.
    Delete {
        /// The key.
        key: B,
    },
}

/// The reason why a request exceeds the limits.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum KvError {
    /// A key is empty or too long.
    #[error("a key must have 1 to {KEY_BYTES_MAX} bytes, not {bytes}")]
    Key {
        /// The length of the key.
        bytes: usize,
    },
    /// The start or end of a scan is longer than any key.
    #[error("the {bound} of a scan must have at most {KEY_BYTES_MAX} bytes, not {bytes}")]
    Bound {
        /// Either "start" or "end".
        bound: &'static str,
        /// The length of the bound.
        bytes: usize,
    },
    /// The limit of a scan is 0 or too high.
    #[error("a scan limit must be 1 to {SCAN_ENTRIES_MAX} keys, not {limit}")]
    Limit {
        /// The requested limit.
        limit: u32,
    },
    /// A transaction has too many compares or operations.
    #[error("a transaction may have at most {TRANSACTION_STEPS_MAX} {steps}, not {count}; split it up")]
    Steps {
        /// A description of the list that is too long.
        steps: &'static str,
        /// The length of that list.
        count: usize,
    },
    /// The encoded request exceeds [`REQUEST_BYTES_MAX`].
    #[error("the request has {bytes} bytes; the limit is {REQUEST_BYTES_MAX}")]
    TooLarge {
        /// The size of the encoded request.
        bytes: usize,
    },
}

impl Compare {
    /// Requires the key to have this version. Version 0 requires that it does not exist.
    pub fn version(key: impl Into<Bytes>, version: u64) -> Self {
        Compare { key: key.into(), expected: Expected::Version(version) }
    }

    /// Requires the key to exist with this value.
    pub fn value(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Compare { key: key.into(), expected: Expected::Value(value.into()) }
    }

    /// Requires the key to exist.
    pub fn exists(key: impl Into<Bytes>) -> Self {
        Compare { key: key.into(), expected: Expected::Exists }
    }

    /// Requires that the key does not exist.
    pub fn missing(key: impl Into<Bytes>) -> Self {
        Compare::version(key, 0)
    }
}

impl Scan {
    /// Returns a scan of all keys, with the maximum page size.
    pub fn all() -> Self {
        Scan { start: Bytes::new(), end: Bytes::new(), limit: SCAN_ENTRIES_MAX, keys_only: false }
    }

    /// Returns a scan of the keys that start with `prefix`, with the maximum page size.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        Scan::all().within(prefix)
    }

    /// Narrows the scan to the keys that start with `prefix`.
    #[must_use]
    pub fn within(mut self, prefix: impl Into<Bytes>) -> Self {
        let prefix = prefix.into();
        // Compute the lowest key above the prefix's range by incrementing the last byte that is not 0xff.
        let mut after = prefix.to_vec();
        while after.last() == Some(&u8::MAX) {
            after.pop();
        }
        if let Some(last) = after.last_mut() {
            *last += 1;
        }
        let after = Bytes::from(after);
        // An empty end is unbounded.
        let is_narrower = self.end.is_empty() || (!after.is_empty() && after < self.end);
        if is_narrower {
            self.end = after;
        }
        self.start = self.start.max(prefix);
        self
    }
}

impl<B> Transaction<B> {
    /// Returns true if neither branch writes.
    pub fn is_read(&self) -> bool {
        self.then.iter().chain(&self.otherwise).all(KvOperation::is_read)
    }
}

impl KvOperation {
    /// Returns the key of the operation.
    pub fn key(&self) -> &Bytes {
        match self {
            KvOperation::Put { key, .. } | KvOperation::Get { key } | KvOperation::Delete { key } => key,
        }
    }

    /// Writes a key.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        KvOperation::Put { key: key.into(), value: value.into() }
    }

    /// Reads a key.
    pub fn get(key: impl Into<Bytes>) -> Self {
        KvOperation::Get { key: key.into() }
    }

    /// Removes a key.
    pub fn delete(key: impl Into<Bytes>) -> Self {
        KvOperation::Delete { key: key.into() }
    }

    fn encode(&self, out: &mut Writer) {
        match self {
            KvOperation::Put { key, value } => out.u8(1).bytes(key).bytes(value),
            KvOperation::Get { key } => out.u8(2).bytes(key),
            KvOperation::Delete { key } => out.u8(3).bytes(key),
        };
    }
}

impl<B> KvOperation<B> {
    fn is_read(&self) -> bool {
        match self {
            KvOperation::Get { .. } => true,
            KvOperation::Put { .. } | KvOperation::Delete { .. } => false,
        }
    }
}

impl<B: ByteString> KvOperation<B> {
    fn decode(reader: &mut Reader<B>) -> Result<Self, DecodeError> {
        match reader.u8("operation")? {
            1 => Ok(KvOperation::Put { key: read_key(reader)?, value: reader.bytes("value")? }),
            2 => Ok(KvOperation::Get { key: read_key(reader)? }),
            3 => Ok(KvOperation::Delete { key: read_key(reader)? }),
            tag => Err(DecodeError::UnknownTag { what: "operation", tag }),
        }
    }
}

impl Expected {
    fn encode(&self, out: &mut Writer) {
        match self {
            Expected::Version(version) => out.u8(1).u64(*version),
            Expected::Value(value) => out.u8(2).bytes(value),
            Expected::Exists => out.u8(3),
        };
    }
}

impl<B: ByteString> Expected<B> {
    fn decode(reader: &mut Reader<B>) -> Result<Self, DecodeError> {
        match reader.u8("expectation")? {
            1 => Ok(Expected::Version(reader.u64("expected version")?)),
            2 => Ok(Expected::Value(reader.bytes("expected value")?)),
            3 => Ok(Expected::Exists),
            tag => Err(DecodeError::UnknownTag { what: "expectation", tag }),
        }
    }
}

impl KvRequest {
    /// Returns true if the request never writes, so that it can be served as a read.
    pub fn is_read(&self) -> bool {
        match self {
            KvRequest::Get { .. } | KvRequest::Scan(_) => true,
            KvRequest::Put { .. } | KvRequest::Delete { .. } | KvRequest::CompareAndSet { .. } => false,
            KvRequest::Transaction(transaction) => transaction.is_read(),
        }
    }

    /// Checks the request against the limits and returns its canonical encoding.
    ///
    /// # Errors
    /// A key, scan bound, scan limit, transaction or the whole request exceeds its limit.
    pub fn checked(&self) -> Result<Bytes, KvError> {
        match self {
            KvRequest::Put { key, .. }
            | KvRequest::Get { key }
            | KvRequest::Delete { key }
            | KvRequest::CompareAndSet { key, .. } => check_key(key)?,
            KvRequest::Scan(scan) => {
                for (bound, bytes) in [("start", scan.start.len()), ("end", scan.end.len())] {
                    if bytes > KEY_BYTES_MAX {
                        return Err(KvError::Bound { bound, bytes });
                    }
                }
                if !(1..=SCAN_ENTRIES_MAX).contains(&scan.limit) {
                    return Err(KvError::Limit { limit: scan.limit });
                }
            }
            KvRequest::Transaction(Transaction { compares, then, otherwise }) => {
                for (steps, count) in [
                    ("compares", compares.len()),
                    ("operations in its then branch", then.len()),
                    ("operations in its otherwise branch", otherwise.len()),
                ] {
                    if count > TRANSACTION_STEPS_MAX {
                        return Err(KvError::Steps { steps, count });
                    }
                }
                compares.iter().try_for_each(|compare| check_key(&compare.key))?;
                then.iter().chain(otherwise).try_for_each(|operation| check_key(operation.key()))?;
            }
        }
        let bytes = self.encode();
        match bytes.len() {
            0..=REQUEST_BYTES_MAX => Ok(bytes),
            bytes => Err(KvError::TooLarge { bytes }),
        }
    }

    /// Returns the canonical encoding, without checking limits.
    pub fn encode(&self) -> Bytes {
        let mut out = Writer::default();
        match self {
            KvRequest::Put { key, value } => {
                out = Writer::with_capacity(9 + key.len() + value.len());
                out.u8(1).bytes(key).bytes(value);
            }
            KvRequest::Get { key } => {
                out = Writer::with_capacity(5 + key.len());
                out.u8(2).bytes(key);
            }
            KvRequest::Delete { key } => {
                out.u8(3).bytes(key);
            }
            KvRequest::CompareAndSet { key, expected, value } => {
                expected.encode(out.u8(4).bytes(key));
                out.bytes(value);
            }
            KvRequest::Scan(scan) => {
                out.u8(5).bytes(&scan.start).bytes(&scan.end).u32(scan.limit).u8(scan.keys_only.into());
            }
            KvRequest::Transaction(transaction) => {
                write_list(out.u8(6), &transaction.compares, |compare, out| {
                    compare.expected.encode(out.bytes(&compare.key));
                });
                write_list(&mut out, &transaction.then, KvOperation::encode);
                write_list(&mut out, &transaction.otherwise, KvOperation::encode);
            }
        }
        Bytes::from(out.finish())
    }
}

impl<B: ByteString> KvRequest<B> {
    /// Returns the key of a single-key request, or `None` for a scan or a transaction.
    pub fn key(&self) -> Option<&B> {
        match self {
            KvRequest::Put { key, .. }
            | KvRequest::Get { key }
            | KvRequest::Delete { key }
            | KvRequest::CompareAndSet { key, .. } => Some(key),
            KvRequest::Scan(_) | KvRequest::Transaction(_) => None,
        }
    }

    /// Decodes a request without copying its keys and values.
    ///
    /// # Errors
    /// The input has an unknown tag, is truncated, has trailing bytes, or exceeds a limit on keys, scans or
    /// transactions.
    pub fn decode(bytes: B) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let request = match reader.u8("key-value request")? {
            1 => KvRequest::Put { key: read_key(&mut reader)?, value: reader.bytes("value")? },
            2 => KvRequest::Get { key: read_key(&mut reader)? },
            3 => KvRequest::Delete { key: read_key(&mut reader)? },
            4 => KvRequest::CompareAndSet {
                key: read_key(&mut reader)?,
                expected: Expected::decode(&mut reader)?,
                value: reader.bytes("value")?,
            },
            5 => {
                let start = reader.bytes("scan start")?;
                let end = reader.bytes("scan end")?;
                if start.len() > KEY_BYTES_MAX || end.len() > KEY_BYTES_MAX {
                    return Err(DecodeError::OutOfRange { what: "scan bound" });
                }
                let limit = match reader.u32("scan limit")? {
                    limit @ 1..=SCAN_ENTRIES_MAX => limit,
                    _ => return Err(DecodeError::OutOfRange { what: "scan limit" }),
                };
                KvRequest::Scan(Scan { start, end, limit, keys_only: read_bool(&mut reader, "keys only")? })
            }
            6 => KvRequest::Transaction(Transaction {
                compares: read_list(&mut reader, "compare count", |reader| {
                    Ok(Compare { key: read_key(reader)?, expected: Expected::decode(reader)? })
                })?,
                then: read_list(&mut reader, "operation count", KvOperation::decode)?,
                otherwise: read_list(&mut reader, "operation count", KvOperation::decode)?,
            }),
            tag => return Err(DecodeError::UnknownTag { what: "key-value request", tag }),
        };
        reader.finish("key-value request")?;
        Ok(request)
    }
}

fn check_key(key: &Bytes) -> Result<(), KvError> {
    match key.len() {
        1..=KEY_BYTES_MAX => Ok(()),
        bytes => Err(KvError::Key { bytes }),
    }
}

fn write_list<T>(out: &mut Writer, list: &[T], write: impl Fn(&T, &mut Writer)) {
    out.u32(u32::try_from(list.len()).expect("a transaction has few steps"));
    for item in list {
        write(item, out);
    }
}

fn read_list<T, B: ByteString>(
    reader: &mut Reader<B>,
    what: &'static str,
    read: impl Fn(&mut Reader<B>) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    let count = reader.u32(what)?;
    if count as usize > TRANSACTION_STEPS_MAX {
        return Err(DecodeError::OutOfRange { what });
    }
    (0..count).map(|_| read(reader)).collect()
}
