//! A stored value, which shares one allocation with its key.

use std::fmt;
use std::ops::Deref;

use bytes::Bytes;
use triomphe::ThinArc;

/// The size of the length in front of a key or a value.
const LENGTH_BYTES: usize = size_of::<u32>();
/// The size up to which copying is cheaper than sharing, which also needs an allocation.
const COPIED_BYTES_MAX: usize = 1024;
/// The size of a CPU cache line.
const LINE_BYTES: usize = 64;
/// The cache lines of a record that are loaded in advance. The CPU detects longer sequential reads itself.
const PREFETCHED_LINES: usize = 6;

/// A value in a [`Store`](crate::Store). It dereferences to its bytes, and a clone shares them.
///
/// The allocation holds the key and the value, each after its length. Write sets and snapshots use the same *record*,
/// so an entry moves between them with one copy. The pointer is thin, which keeps the nodes of the tree small.
#[derive(Clone)]
pub struct Value(ThinArc<(), u8>);

impl Value {
    /// The size of a record, apart from its key and its value.
    pub(crate) const RECORD_OVERHEAD: u64 = 2 * LENGTH_BYTES as u64;

    /// Copies a well-formed record.
    pub(crate) fn from_record(record: &[u8]) -> Self {
        Value(ThinArc::from_header_and_slice((), record))
    }

    pub(super) fn new(key: &[u8], value: &[u8]) -> Self {
        let mut record = Vec::with_capacity(2 * LENGTH_BYTES + key.len() + value.len());
        append_bytes(&mut record, key);
        append_bytes(&mut record, value);
        Value::from_record(&record)
    }

    /// Returns the bytes in a form that outlives the store.
    pub fn to_bytes(&self) -> Bytes {
        self.slice_ref(self)
    }

    /// Like [`Value::to_bytes`], for a part of this value. Large parts are not copied.
    ///
    /// # Panics
    /// May panic if `part` does not lie within this value.
    pub fn slice_ref(&self, part: &[u8]) -> Bytes {
        match part.len() {
            ..=COPIED_BYTES_MAX => Bytes::copy_from_slice(part),
            _ => Bytes::from_owner(self.clone()).slice_ref(part),
        }
    }

    #[inline]
    pub(crate) fn record(&self) -> &[u8] {
        &self.0.slice
    }

    #[inline]
    pub(crate) fn key(&self) -> &[u8] {
        &self.record()[LENGTH_BYTES..][..self.key_bytes()]
    }

    /// Reads only the pointer, which lies in a node.
    #[inline]
    pub(super) fn address(&self) -> usize {
        self.0.heap_ptr().addr()
    }

    /// Reads from each of the first cache lines. The result only keeps the loads from being optimized away.
    #[inline]
    pub(super) fn touch(&self) -> u8 {
        let lines = self.record().iter().step_by(LINE_BYTES).take(PREFETCHED_LINES);
        lines.fold(self.touch_key(), |sum, byte| sum ^ byte)
    }

    /// Reads only from the first cache line, which has the reference count and the start of the key.
    #[inline]
    pub(super) fn touch_key(&self) -> u8 {
        ThinArc::strong_count(&self.0) as u8
    }

    #[inline]
    fn key_bytes(&self) -> usize {
        u32::from_le_bytes(*self.record().first_chunk().expect("a record starts with a length")) as usize
    }
}

impl Deref for Value {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.record()[2 * LENGTH_BYTES + self.key_bytes()..]
    }
}

impl AsRef<[u8]> for Value {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl<T: AsRef<[u8]> + ?Sized> PartialEq<T> for Value {
    fn eq(&self, other: &T) -> bool {
        **self == *other.as_ref()
    }
}

impl Eq for Value {}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "b\"{}\"", self.escape_ascii())
    }
}

/// Appends a byte string in the encoding of [`lockstep_types::codec`].
#[inline]
pub(super) fn append_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    append_with(out, |out| out.extend_from_slice(bytes));
}

/// Appends the output of `write` as a byte string.
#[inline]
pub(super) fn append_with<R>(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>) -> R) -> R {
    out.extend_from_slice(&[0; LENGTH_BYTES]);
    let start = out.len();
    let result = write(out);
    let length = u32::try_from(out.len() - start).expect("keys and values are bounded far below 4 GiB");
    out[start - LENGTH_BYTES..start].copy_from_slice(&length.to_le_bytes());
    result
}
