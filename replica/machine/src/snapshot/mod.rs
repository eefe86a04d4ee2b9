//! The snapshot format: the replicated state as a sequence of chunks.
//!
//! [`Frozen`] captures the state at one height in constant time. [`Chunks`] encodes it one chunk at a time while the
//! executor continues. [`Restoring`] rebuilds an executor from the chunks.
//!
//! The format is canonical. Equal states have equal chunks on every replica, and [`Restoring`] accepts only the exact
//! chunks that [`Chunks`] would produce. The hashes of the chunks can therefore identify a snapshot.
//!
//! A chunk is one byte for its kind, followed by records in the encoding of [`lockstep_types::codec`]:
//!
//! 1. The head, which is the first chunk. It has the format version, service, machine and limits, then the height,
//!    execution digest, bytes since the last snapshot point and counters, then the numbers of sessions and keys.
//!    Format 2 adds the system registers and the number of system entries. Format 3 adds the quota to the registers.
//!    Format 4 has the same head, and allows the system table of an import.
//! 2. Sessions, in id order. A session's record has its id, nonce, acknowledged sequence number, last use (height 0 if
//!    unused) and number of answers. One record for each answer follows.
//! 3. Store entries, in key order. Each record has a key and a value.
//! 4. From format 2 on, the entries of the system store, in the same form.
//!
//! The service's feature level selects the format, so replicas of different releases write the same chunks.
//!
//! Chunk boundaries are content-defined (see `chunker`), so consecutive snapshots of a large store share most chunks.
//! Format 7 has a new rule for them. From then on, a state that has layers skips its unchanged chunks unread.

mod base;
mod chunker;
mod error;
mod head;
mod known;
mod restore;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::ops::Bound;

use bytes::Bytes;
use lockstep_types::codec::Writer;
use lockstep_types::{Digest, FeatureLevel, Height, SessionId};

pub use base::Rebase;
use chunker::{Boundaries, Chunker};
pub use chunker::{CHUNK_BYTES_MAX, ChunkSizes};
pub use error::{Fault, RestoreError};
pub(crate) use head::{Head, Origin};
pub use known::KnownBase;
pub use restore::Restoring;

use crate::executor::REPLY_BYTES_MAX;
use crate::sessions::{Answer, Session, Sessions};
use crate::store::{BaseParts, FrozenStore, KeptPart, Scan, Store, Stored, Value};

/// The newest version of the chunk format.
const FORMAT: u16 = FeatureLevel::LATEST.get();

/// The most unchanged entries, on average, that one snapshot compares with the memory.
const COMPARED_BYTES: u64 = 1 << 30;

const HEAD: u8 = 1;
const SESSIONS: u8 = 2;
const STORE: u8 = 3;
const SYSTEM: u8 = 4;

const REPLIED: u8 = 1;
const CANCELLED: u8 = 2;
const FAILED: u8 = 3;

/// The upper bound on heights, sequence numbers, versions and counters in a snapshot. No service reaches it, and it
/// leaves enough headroom to rule out overflow.
pub(crate) const COUNT_MAX: u64 = 1 << 62;

/// The size of a session's first record.
const SESSION_BYTES: usize = 12 + 16 + 8 + 12 + 4;

// Records are never split, so the largest one must fit in a chunk.
const _: () = assert!(1 + 4 + Store::KEY_BYTES_MAX + 4 + Store::VALUE_BYTES_MAX <= CHUNK_BYTES_MAX);
const _: () = assert!(1 + 2 + 4 + REPLY_BYTES_MAX <= CHUNK_BYTES_MAX && SESSION_BYTES < CHUNK_BYTES_MAX);
// The record of an idempotency key holds the key, a digest and a reply.
const _: () = assert!(1024 + REPLY_BYTES_MAX <= CHUNK_BYTES_MAX);

/// The replicated state at one height. A clone takes constant time. While it exists, the executor copies the data that
/// it modifies.
#[derive(Clone, Debug)]
pub struct Frozen {
    head: Head,
    sessions: Sessions,
    store: FrozenStore,
    system: FrozenStore,
    interval: u64,
}

impl Frozen {
    pub(crate) fn new(head: Head, sessions: Sessions, [store, system]: [FrozenStore; 2], interval: u64) -> Self {
        Frozen { head, sessions, store, system, interval }
    }

    /// Returns the bytes of blocks until the next periodic snapshot point, if the state keeps its size.
    pub fn interval(&self) -> u64 {
        self.interval
    }

    /// Returns the chunks of the head and of the sessions.
    pub(crate) fn first_chunks(self, sizes: ChunkSizes) -> Chunks {
        Frozen { store: FrozenStore::default(), system: FrozenStore::default(), ..self }.chunks(sizes)
    }

    /// Returns whether a snapshot compares an unchanged chunk with the memory. No checksum protects the entries there,
    /// so this is what finds a flipped bit in a mirrored state.
    fn is_sampled(&self, chunk: Digest) -> bool {
        if self.store.has_spilled() {
            return false;
        }
        let divisor = self.store.encoded_bytes().div_ceil(COMPARED_BYTES).max(1);
        let number = |digest: Digest| u64::from(u16::from_le_bytes([digest.as_bytes()[0], digest.as_bytes()[1]]));
        // The state's digest selects another sample for each snapshot.
        number(chunk) % divisor == number(self.head.digest) % divisor
    }

    fn store_of(&self, kind: u8) -> &FrozenStore {
        if kind == STORE { &self.store } else { &self.system }
    }

    /// Returns the height of the state.
    pub fn applied(&self) -> Height {
        self.head.applied
    }

    /// Returns the execution digest at that height.
    pub fn digest(&self) -> Digest {
        self.head.digest
    }

    /// Returns the approximate size of the snapshot.
    pub fn encoded_bytes(&self) -> u64 {
        self.store.encoded_bytes() + self.system.encoded_bytes() + self.sessions.reply_bytes()
    }

    /// Returns the chunks of the snapshot, which are encoded lazily. There is always at least the head chunk.
    pub fn chunks(&self, sizes: ChunkSizes) -> Chunks {
        Chunks { frozen: self.clone(), cursor: Cursor::Head, scan: None, base: None, sizes }
    }
}

/// An iterator over the chunks of a [`Frozen`] state. A clone continues from the same position.
///
/// Chunks are never empty and never exceed [`CHUNK_BYTES_MAX`]. With the default sizes, they average half of that, or a
/// quarter before format 7.
#[derive(Clone, Debug)]
pub struct Chunks {
    frozen: Frozen,
    cursor: Cursor,
    /// In a store that has spilled, the entries after that of the cursor. A new search would read every layer again.
    scan: Option<Box<Scan>>,
    /// The base of that store, if some of its chunks may recur.
    base: Option<Box<BaseParts>>,
    sizes: ChunkSizes,
}

/// The position at which the next chunk starts.
#[derive(Clone, Debug)]
enum Cursor {
    Head,
    /// At this record of this session. The initial id is below every real one.
    Sessions {
        session: SessionId,
        record: usize,
    },
    /// In the entries of this kind.
    Entries {
        kind: u8,
        at: Position,
    },
    End,
}

/// A position among the entries of a store.
#[derive(Clone, Debug)]
enum Position {
    First,
    /// Between the last entry of a chunk and the first of the next.
    Between {
        previous: Value,
        next: Value,
    },
    /// At the beginning of this part of the base. The one before it was skipped.
    Part(usize),
}

/// A chunk that the base of a state already has, and that was not read from the disk.
#[derive(Debug)]
pub struct KeptChunk {
    kind: u8,
    part: KeptPart,
    /// Whether the chunk was compared with the entries in memory, which takes as long as encoding it.
    pub was_compared: bool,
}

impl KeptChunk {
    /// Returns the digest of the chunk.
    pub fn digest(&self) -> Digest {
        self.part.chunk
    }
}

impl Iterator for Chunks {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        loop {
            let chunk = match self.cursor.clone() {
                Cursor::Head => self.head(),
                Cursor::Sessions { session, record } => self.sessions(session, record),
                Cursor::Entries { kind, at } => self.entries(kind, at),
                Cursor::End => return None,
            };
            // A section without records consists of its kind alone, and is skipped.
            if chunk.len() > 1 {
                return Some(Bytes::from(chunk));
            }
        }
    }
}

impl Chunks {
    /// Skips the next chunk if it is known to equal one of the base, and the caller still `has` that one. `is_intact`
    /// is asked last, so it may read the chunk. Call it within [`try_reading`](crate::try_reading).
    pub fn skip_unchanged(
        &mut self,
        has: impl FnOnce(Digest) -> bool,
        is_intact: impl FnOnce(Digest) -> bool,
    ) -> Option<KeptChunk> {
        let Cursor::Entries { kind, ref at } = self.cursor else { return None };
        let base = self.base.as_mut()?;
        let number = match at {
            Position::First => 0,
            Position::Between { previous, next } => base.part_between(previous.key(), next.key())?,
            Position::Part(number) => *number,
        };
        // This comes first because it reads nothing.
        if !base.chunk_of(number).is_some_and(has) {
            return None;
        }
        let part = base.unchanged(number).filter(|part| is_intact(part.chunk))?;

        // A chunk that differs is encoded after all, so that the replica finds its snapshot to differ from the others.
        let was_compared = self.frozen.is_sampled(part.chunk);
        if was_compared && digest_of_part(kind, self.frozen.store_of(kind), base, number) != part.chunk {
            return None;
        }

        self.scan = None;
        if base.start_of(number + 1).is_some() {
            self.cursor = Cursor::Entries { kind, at: Position::Part(number + 1) };
        } else {
            self.end_section(kind);
        }
        Some(KeptChunk { kind, part, was_compared })
    }

    /// Returns whether the chunks are encoded from the disk.
    pub fn has_spilled(&self) -> bool {
        self.frozen.store.has_spilled()
    }

    /// Returns the feature level of the state.
    pub fn level(&self) -> FeatureLevel {
        self.frozen.head.registers.level
    }

    /// Returns the sizes at which the chunks are cut.
    pub fn sizes(&self) -> ChunkSizes {
        self.sizes
    }

    fn boundaries(&self) -> Boundaries {
        Boundaries::at(self.level())
    }

    /// Moves to the section that follows the one of this kind.
    fn end_section(&mut self, kind: u8) {
        if kind == SYSTEM {
            self.cursor = Cursor::End;
            return;
        }
        let next_kind = kind + 1;
        self.base = self.frozen.store_of(next_kind).base_parts().map(Box::new);
        self.cursor = Cursor::Entries { kind: next_kind, at: Position::First };
    }

    fn head(&mut self) -> Vec<u8> {
        let mut out = Writer::default();
        self.frozen.head.encode(out.u8(HEAD));
        self.cursor = Cursor::Sessions { session: SessionId::default(), record: 0 };
        out.finish()
    }

    fn sessions(&mut self, from: SessionId, record: usize) -> Vec<u8> {
        let mut out = Writer::default();
        out.u8(SESSIONS);
        let mut chunker = Chunker::new(self.sizes, self.boundaries());
        for (id, session) in self.frozen.sessions.range(from) {
            let first = if id == from { record } else { 0 };
            for record in first..=session.answers.len() {
                let bytes = record_bytes(session, record);
                if chunker.is_full(bytes) {
                    self.cursor = Cursor::Sessions { session: id, record };
                    return out.finish();
                }
                chunker.add(bytes);
                write_record(&mut out, id, session, record);
            }
            chunker.end_entry(&session_name(id));
        }
        self.end_section(SESSIONS);
        out.finish()
    }

    fn entries(&mut self, kind: u8, at: Position) -> Vec<u8> {
        let store = self.frozen.store_of(kind);
        let usual_bytes = self.sizes.cut.saturating_mul(3).min(self.sizes.max);
        let mut out = Writer::with_capacity(1 + store.encoded_bytes().min(usual_bytes as u64) as usize);
        out.u8(kind);

        // A scan continues by itself, and a tree is searched again for each chunk.
        let (first, start) = match &at {
            Position::Between { next, .. } => (Some(next.clone()), next.key()),
            Position::First => (None, &[][..]),
            Position::Part(number) => {
                let start = self.base.as_ref().and_then(|base| base.start_of(*number));
                (None, start.expect("the base has the part"))
            }
        };
        if first.is_none() {
            self.scan = store.scan(start);
        }
        let chunker = Chunker::new(self.sizes, self.boundaries());
        let cut = match &mut self.scan {
            Some(scan) => fill(&mut out, chunker, first.into_iter().chain(scan).map(Cow::Owned)),
            None => {
                fill(&mut out, chunker, store.range(Bound::Included(start), Bound::Unbounded).map(|(_, entry)| entry))
            }
        };
        match cut {
            Some(at) => self.cursor = Cursor::Entries { kind, at },
            None => self.end_section(kind),
        }
        out.finish()
    }
}

/// Returns the digest of a chunk with the entries that belong to a part of the base.
fn digest_of_part(kind: u8, store: &FrozenStore, base: &BaseParts, number: usize) -> Digest {
    let start = base.start_of(number).expect("the base has the part");
    let end = base.start_of(number + 1).map_or(Bound::Unbounded, Bound::Excluded);
    let mut chunk = vec![kind];
    for (_, entry) in store.range(Bound::Included(start), end) {
        chunk.extend_from_slice(entry.record());
    }
    Digest::of(&chunk)
}

/// Writes the entries that fit into a chunk. Returns the position after them, unless they were the last ones.
fn fill<'a>(out: &mut Writer, mut chunker: Chunker, entries: impl Iterator<Item = Stored<'a>>) -> Option<Position> {
    let mut previous: Option<Stored<'a>> = None;
    for entry in entries {
        let bytes = entry.record().len();
        if chunker.is_full(bytes) {
            let previous = previous.expect("an empty chunk is not full").into_owned();
            return Some(Position::Between { previous, next: entry.into_owned() });
        }
        chunker.add(bytes);
        out.raw(entry.record());
        chunker.end_entry(entry.key());
        previous = Some(entry);
    }
    None
}

/// Returns the size of a session's record. Record 0 is the session itself, and the others are its answers.
fn record_bytes(session: &Session, record: usize) -> usize {
    match record.checked_sub(1).map(|answer| &session.answers[answer]) {
        None => SESSION_BYTES,
        Some(Answer::Replied(reply)) => 1 + 4 + reply.len(),
        Some(Answer::Failed(failure)) => 2 + 4 + failure.detail.len(),
        Some(Answer::Cancelled) => 1,
        Some(Answer::Running(_)) => unreachable!("a state is frozen between blocks"),
    }
}

fn write_record(out: &mut Writer, id: SessionId, session: &Session, record: usize) {
    match record.checked_sub(1).map(|answer| &session.answers[answer]) {
        None => {
            let last_use = session.last_use.map_or((Height::ZERO, 0), |last_use| (last_use.height, last_use.index));
            out.height(id.height).u32(id.index).raw(&session.nonce).u64(session.acknowledged);
            out.height(last_use.0).u32(last_use.1);
            out.u32(u32::try_from(session.answers.len()).expect("a session has a window of answers"))
        }
        Some(Answer::Replied(reply)) => out.u8(REPLIED).bytes(reply),
        Some(Answer::Failed(failure)) => failure.write(out.u8(FAILED)),
        Some(Answer::Cancelled) => out.u8(CANCELLED),
        Some(Answer::Running(_)) => unreachable!("a state is frozen between blocks"),
    };
}

/// Returns the bytes that represent a session when chunk boundaries are chosen.
fn session_name(id: SessionId) -> Vec<u8> {
    let mut out = Writer::with_capacity(12);
    out.height(id.height).u32(id.index);
    out.finish()
}
