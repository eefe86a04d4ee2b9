//! The canonical binary encoding: little-endian integers, byte strings with a `u32` length, and lists with a `u32`
//! count.
//!
//! Each value has exactly one encoding, so its digest is the same on every replica. A [`Reader`] does not panic on
//! malformed input and never allocates based on a length that the input claims.
//!
//! ```text
//! u16 258          02 01
//! bytes "hi"       02 00 00 00 68 69
//! option u8 7      01 07                 (none is 00)
//! list of u8 7, 8  02 00 00 00 07 08
//! ```

use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Deref;

use bytes::{Buf, Bytes};
use thiserror::Error;

use crate::ids::{Digest, Epoch, Height, LogTime, ReplicaId, ServiceId, Slot, View};
use crate::limits::FORMAT_VERSION;

/// The reason why bytes could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    /// The input ends in the middle of a field.
    #[error("input is truncated in {what}")]
    Truncated {
        /// The field that was being read.
        what: &'static str,
    },
    /// The input continues after a complete value.
    #[error("{count} trailing bytes after {what}")]
    LeftOver {
        /// The value that was read.
        what: &'static str,
        /// The number of trailing bytes.
        count: usize,
    },
    /// A tag is unknown to this release.
    #[error("unknown {what} {tag}")]
    UnknownTag {
        /// The kind of tag.
        what: &'static str,
        /// The tag found.
        tag: u8,
    },
    /// The input was written by a later release.
    #[error("{what} has format version {found}, this binary reads up to {known}; run a newer release")]
    NewerVersion {
        /// The value that was being read.
        what: &'static str,
        /// The version found.
        found: u16,
        /// The newest version known.
        known: u16,
    },
    /// A value is outside its valid range.
    #[error("{what} is out of range")]
    OutOfRange {
        /// The field that was being read.
        what: &'static str,
    },
}

/// Builds a canonical encoding.
#[derive(Debug, Default)]
pub struct Writer(Vec<u8>);

impl Writer {
    /// Creates a writer with a preallocated buffer.
    pub fn with_capacity(capacity: usize) -> Self {
        Writer(Vec::with_capacity(capacity))
    }

    /// Returns what `write` appends to an empty writer.
    pub fn encode(write: impl FnOnce(&mut Self) -> &mut Self) -> Bytes {
        let mut out = Writer::default();
        write(&mut out);
        out.0.into()
    }

    /// Returns the bytes written.
    pub fn finish(self) -> Vec<u8> {
        self.0
    }

    /// Appends a `u8`.
    pub fn u8(&mut self, value: u8) -> &mut Self {
        self.0.push(value);
        self
    }

    /// Appends a `u16`.
    pub fn u16(&mut self, value: u16) -> &mut Self {
        self.0.extend_from_slice(&value.to_le_bytes());
        self
    }

    /// Appends a `u32`.
    pub fn u32(&mut self, value: u32) -> &mut Self {
        self.0.extend_from_slice(&value.to_le_bytes());
        self
    }

    /// Appends a `u64`.
    pub fn u64(&mut self, value: u64) -> &mut Self {
        self.0.extend_from_slice(&value.to_le_bytes());
        self
    }

    /// Appends bytes without a length.
    pub fn raw(&mut self, value: &[u8]) -> &mut Self {
        self.0.extend_from_slice(value);
        self
    }

    /// Appends a length and then the bytes. Panics above 4 GiB, which is far beyond every limit.
    #[inline]
    pub fn bytes(&mut self, value: &[u8]) -> &mut Self {
        self.u32(u32::try_from(value.len()).expect("byte strings are bounded far below 4 GiB"));
        self.raw(value)
    }

    /// Appends the output of `write` with a length prefix. This equals [`Writer::bytes`] without a temporary buffer.
    pub fn nested(&mut self, write: impl FnOnce(&mut Self)) -> &mut Self {
        // The length is not known yet, so a placeholder takes its four bytes.
        self.u32(0);
        let start = self.0.len();
        write(self);
        let length = u32::try_from(self.0.len() - start).expect("byte strings are bounded far below 4 GiB");
        self.0[start - 4..start].copy_from_slice(&length.to_le_bytes());
        self
    }

    /// Appends a flag, and then the value if there is one.
    pub fn option<T>(&mut self, value: Option<T>, write: impl FnOnce(T, &mut Self) -> &mut Self) -> &mut Self {
        match value {
            None => self.u8(0),
            Some(value) => write(value, self.u8(1)),
        }
    }

    /// Appends a count and then the items.
    pub fn list<T>(&mut self, items: &[T], write: impl for<'a> Fn(&T, &'a mut Self) -> &'a mut Self) -> &mut Self {
        self.u32(u32::try_from(items.len()).expect("lists are bounded far below 4 billion items"));
        for item in items {
            write(item, self);
        }
        self
    }

    /// Appends a height.
    pub fn height(&mut self, value: Height) -> &mut Self {
        self.u64(value.get())
    }

    /// Appends a view: its round, then its leader.
    pub fn view(&mut self, value: View) -> &mut Self {
        self.u64(value.round).u32(value.leader.get())
    }
}

/// The input of a [`Reader`]: either shared [`Bytes`], whose slices keep the whole buffer alive, or a borrowed slice.
pub trait ByteString: Buf + Deref<Target = [u8]> {
    /// Splits off and returns the first `count` bytes. Panics if there are fewer.
    fn take_off(&mut self, count: usize) -> Self;
}

impl ByteString for Bytes {
    fn take_off(&mut self, count: usize) -> Self {
        self.split_to(count)
    }
}

impl<'a> ByteString for &'a [u8] {
    #[inline]
    fn take_off(&mut self, count: usize) -> Self {
        let whole: &'a [u8] = self;
        let (taken, rest) = whole.split_at(count);
        *self = rest;
        taken
    }
}

/// Reads a canonical encoding without copying byte strings. Each method takes the name of its field for error messages.
#[derive(Debug)]
pub struct Reader<B = Bytes>(B);

impl<B: ByteString> Reader<B> {
    /// Creates a reader at the start of `bytes`.
    pub fn new(bytes: B) -> Self {
        Reader(bytes)
    }

    /// Reads a value that must take up all of `bytes`.
    pub fn decode<T>(bytes: B, read: impl FnOnce(&mut Self) -> Result<T, DecodeError>) -> Result<T, DecodeError> {
        let mut reader = Reader(bytes);
        let value = read(&mut reader)?;
        reader.finish("the last field")?;
        Ok(value)
    }

    /// Returns the number of unread bytes.
    pub fn remaining(&self) -> usize {
        self.0.len()
    }

    /// Reads `count` bytes.
    pub fn raw(&mut self, count: usize, what: &'static str) -> Result<B, DecodeError> {
        if count > self.0.len() {
            return Err(DecodeError::Truncated { what });
        }
        Ok(self.0.take_off(count))
    }

    /// Reads `N` bytes.
    pub fn array<const N: usize>(&mut self, what: &'static str) -> Result<[u8; N], DecodeError> {
        let array = *self.0.first_chunk().ok_or(DecodeError::Truncated { what })?;
        self.0.advance(N);
        Ok(array)
    }

    /// Reads a `u8`.
    pub fn u8(&mut self, what: &'static str) -> Result<u8, DecodeError> {
        self.array::<1>(what).map(|[byte]| byte)
    }

    /// Reads a `u16`.
    pub fn u16(&mut self, what: &'static str) -> Result<u16, DecodeError> {
        self.array(what).map(u16::from_le_bytes)
    }

    /// Reads a `u32`.
    pub fn u32(&mut self, what: &'static str) -> Result<u32, DecodeError> {
        self.array(what).map(u32::from_le_bytes)
    }

    /// Reads a `u64`.
    pub fn u64(&mut self, what: &'static str) -> Result<u64, DecodeError> {
        self.array(what).map(u64::from_le_bytes)
    }

    /// Reads a length and then that many bytes.
    pub fn bytes(&mut self, what: &'static str) -> Result<B, DecodeError> {
        let count = self.u32(what)?;
        self.raw(count as usize, what)
    }

    /// Reads a byte string of at most `max` bytes, which must be UTF-8.
    pub fn text(&mut self, max: usize, what: &'static str) -> Result<String, DecodeError> {
        let bytes = self.bytes(what)?;
        match str::from_utf8(&bytes) {
            Ok(text) if text.len() <= max => Ok(String::from(text)),
            _ => Err(DecodeError::OutOfRange { what }),
        }
    }

    /// Reads a byte that must be 0 or 1.
    pub fn flag(&mut self, what: &'static str) -> Result<bool, DecodeError> {
        match self.u8(what)? {
            0 => Ok(false),
            1 => Ok(true),
            tag => Err(DecodeError::UnknownTag { what, tag }),
        }
    }

    /// Reads what [`Writer::option`] wrote.
    pub fn option<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Option<T>, DecodeError> {
        let is_present = self.flag("option")?;
        if is_present { read(self).map(Some) } else { Ok(None) }
    }

    /// Reads what [`Writer::list`] wrote, if it has at most `max` items.
    pub fn list<T>(
        &mut self,
        max: usize,
        what: &'static str,
        mut read: impl FnMut(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, DecodeError> {
        let count = self.u32(what)? as usize;
        if count > max {
            return Err(DecodeError::OutOfRange { what });
        }
        (0..count).map(|_| read(self)).collect()
    }

    /// Reads a format version and checks that it is between 1 and [`FORMAT_VERSION`]. Accepting any other version would
    /// give one value two encodings.
    pub fn version(&mut self, what: &'static str) -> Result<(), DecodeError> {
        match self.u16(what)? {
            0 => Err(DecodeError::OutOfRange { what }),
            1..=FORMAT_VERSION => Ok(()),
            found => Err(DecodeError::NewerVersion { what, found, known: FORMAT_VERSION }),
        }
    }

    /// Reads a height.
    pub fn height(&mut self, what: &'static str) -> Result<Height, DecodeError> {
        self.u64(what).map(Height::new)
    }

    /// Reads a view.
    pub fn view(&mut self, what: &'static str) -> Result<View, DecodeError> {
        Ok(View::new(self.u64(what)?, Slot::new(self.u32(what)?)))
    }

    /// Reads an epoch.
    pub fn epoch(&mut self, what: &'static str) -> Result<Epoch, DecodeError> {
        self.u64(what).map(Epoch::new)
    }

    /// Reads a digest.
    pub fn digest(&mut self, what: &'static str) -> Result<Digest, DecodeError> {
        self.array(what).map(Digest::from_bytes)
    }

    /// Reads a service identity.
    pub fn service(&mut self, what: &'static str) -> Result<ServiceId, DecodeError> {
        self.array(what).map(ServiceId::from_bytes)
    }

    /// Reads a replica identity.
    pub fn replica(&mut self, what: &'static str) -> Result<ReplicaId, DecodeError> {
        self.array(what).map(ReplicaId::from_bytes)
    }

    /// Reads a log time.
    pub fn log_time(&mut self, what: &'static str) -> Result<LogTime, DecodeError> {
        self.u64(what).map(LogTime::from_millis)
    }

    /// Returns an error if any bytes are unread.
    pub fn finish(self, what: &'static str) -> Result<(), DecodeError> {
        match self.0.len() {
            0 => Ok(()),
            count => Err(DecodeError::LeftOver { what, count }),
        }
    }
}
