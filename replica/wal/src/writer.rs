//! [`Writer`]: makes each batch durable with one write and one sync, and carries out compactions.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use crate::error::{CommitError, IoFailure};
use crate::format::{self, BLOCK, MARKER, TRAILER, ZEROS, seal_at, segment_name, slot_at};
use crate::spares::{Allocator, Spares};
use crate::wal::{Compaction, Cursor, Prepared, SegmentSwitch};
use crate::{BatchSeq, Disk, Options};

/// The writing side of a log, as held by the WAL thread.
///
/// It commits each batch exactly once, in sequence. A failed write or sync *poisons* it: every later call fails, and
/// the process must stop.
pub struct Writer<D> {
    disk: Arc<D>,
    options: Options,
    /// The lowest segment.
    first: u64,
    /// The active segment.
    segment: u64,
    /// The file name of the active segment.
    name: String,
    /// The offset of the active segment's seal.
    seal_at: u64,
    /// The sequence number of the next batch.
    next: BatchSeq,
    /// The sync marker of the last batch, until it is durable.
    unsynced_marker: Option<PlacedMarker>,
    spares: Arc<Spares<D>>,
}

/// An encoded sync marker, and its offset `at` in the active segment.
struct PlacedMarker {
    at: u64,
    head: [u8; MARKER],
    metadata: Bytes,
}

impl PlacedMarker {
    /// Returns the contents of the marker's whole slot, including the padding.
    fn slot(&self) -> [&[u8]; 3] {
        [&self.head, &self.metadata, &ZEROS[MARKER + self.metadata.len()..]]
    }
}

impl<D: Disk> Writer<D> {
    /// `opened_at`, `first` and `spares` are the end of the log, its lowest segment and the spare segments at the time
    /// it was opened.
    pub(crate) fn new(disk: Arc<D>, options: Options, opened_at: Cursor, first: u64, spares: BTreeSet<u64>) -> Self {
        let Cursor { segment, end: seal_at, next, .. } = opened_at;
        let spares = Spares::new(Arc::clone(&disk), options.segment_bytes, segment, spares);
        Writer {
            disk,
            options,
            first,
            segment,
            name: segment_name(segment),
            seal_at,
            next,
            unsynced_marker: None,
            spares,
        }
    }

    /// Writes and syncs a batch, then writes its sync marker. When this returns `Ok`, the batch is durable, and its
    /// marker survives a crash of the process.
    ///
    /// The first batch of a segment costs three more syncs. It also waits for the segment to be zero-filled if that was
    /// not done in advance.
    ///
    /// # Panics
    /// Panics if the batch is out of sequence.
    pub fn commit(&mut self, batch: &Prepared) -> Result<(), CommitError> {
        self.spares.check_poison()?;
        assert!(batch.seq() == self.next, "batch {} committed out of sequence, expected {}", batch.seq(), self.next);
        self.try_commit(batch).map_err(|error| self.poison(error))?;
        self.next = BatchSeq(self.next.0 + 1);
        Ok(())
    }

    /// Returns true if a power cut could still lose the sync marker of the last batch.
    pub fn has_unsynced_marker(&self) -> bool {
        self.unsynced_marker.is_some()
    }

    /// Makes the sync marker of the last batch durable. The next commit does that too, so call this when the log is
    /// idle. Until then, corruption of the last batch looks like a torn write after a power cut.
    pub fn flush_marker(&mut self) -> Result<(), CommitError> {
        self.spares.check_poison()?;
        let Some(marker) = self.unsynced_marker.take() else { return Ok(()) };
        // Another thread's sync of this file may have failed and marked the page clean, so write it again.
        self.write(&self.name, &[(marker.at, &marker.slot())]).map_err(|error| self.poison(error))
    }

    /// Returns true if the next segment neither exists nor is being allocated. The host should then call
    /// [`Allocator::make_next`].
    pub fn needs_spare(&self) -> bool {
        self.spares.needs_spare()
    }

    /// Does the work of [`Allocator::make_next`] on the calling thread, with the same errors.
    pub fn allocate_ahead(&mut self) -> Result<(), CommitError> {
        self.spares.make_next()
    }

    /// Returns an allocator for another thread, so that commits do not wait for zero-filling.
    pub fn allocator(&self) -> Allocator<D> {
        Allocator { spares: Arc::clone(&self.spares) }
    }

    /// Returns the lowest segment that has not been dropped.
    pub fn first_segment(&self) -> u64 {
        self.first
    }

    /// Drops the compacted segments. Recycles those of the configured size until there are enough spares, and
    /// deletes the rest. The call is idempotent.
    ///
    /// A failure poisons the writer. The log then starts at whichever segment the next recovery finds.
    ///
    /// # Panics
    /// Panics if the compaction includes the active segment, which holds the latest metadata. That happens only if a
    /// batch prepared before the compaction has not been committed.
    pub fn compact(&mut self, compaction: &Compaction) -> Result<CompactionStats, CommitError> {
        self.spares.check_poison()?;
        assert!(
            compaction.below <= self.segment,
            "compaction below segment {} while writing segment {}",
            compaction.below,
            self.segment
        );
        let mut stats = CompactionStats { recycled: 0, removed: 0 };
        while self.first < compaction.below {
            self.free(self.first, &mut stats).map_err(|failure| self.poison(failure.into()))?;
            self.first += 1;
        }
        Ok(stats)
    }

    /// Drops one segment in a single durable operation, so that recovery never finds a gap.
    fn free(&mut self, segment: u64, stats: &mut CompactionStats) -> Result<(), IoFailure> {
        if self.spares.recycle(segment)? {
            stats.recycled += 1;
        } else {
            let name = segment_name(segment);
            self.disk.remove(&name).map_err(IoFailure::of("remove", &name))?;
            stats.removed += 1;
        }
        Ok(())
    }

    fn try_commit(&mut self, batch: &Prepared) -> Result<(), CommitError> {
        let marker = &batch.marker;
        let previous_marker = self.unsynced_marker.take();
        if let Some(previous) = previous_marker
            && planted!("marker-deferred")
        {
            self.write_marker(&previous)?;
        }
        if let Some(switch) = &batch.switch {
            self.start_segment(marker.segment, switch)?;
        }
        assert!(marker.segment == self.segment, "batch {} is placed in segment {}", marker.seq, marker.segment);

        let mut slices: Vec<&[u8]> = Vec::with_capacity(batch.pieces.len() + 2);
        slices.push(&batch.header);
        slices.extend(batch.pieces.iter().map(|piece| &piece[..]).filter(|piece| !piece.is_empty()));
        let padding = batch.bytes() - u64::from(marker.len);
        if padding > 0 {
            slices.push(&ZEROS[..padding as usize]);
        }

        let placed = PlacedMarker {
            at: slot_at(self.seal_at, marker.seq),
            head: batch.marker_head,
            metadata: marker.metadata.clone(),
        };
        if planted!("marker-before-sync") {
            self.write_marker(&placed)?;
        }
        self.write(&self.name, &[(marker.offset, &slices)])?;
        // The marker asserts that the sync has returned, so it cannot be part of the write above.
        if !planted!("marker-deferred") {
            self.write_marker(&placed)?;
        }
        self.unsynced_marker = Some(placed);
        Ok(())
    }

    /// Switches to the next segment. The order matters: the new header proves that all earlier batches were durable,
    /// and the old segment's seal proves that the new header was.
    fn start_segment(&mut self, segment: u64, switch: &SegmentSwitch) -> Result<(), CommitError> {
        assert!(segment == self.segment + 1, "segment {segment} started after {}", self.segment);
        self.spares.make_next()?;
        self.spares.take_next();
        let name = segment_name(segment);
        // A spare may have developed bad blocks, and an unreadable trailer would make the log look corrupt. Overwrite
        // the trailer before the header puts the segment in use.
        let trailer = [&ZEROS[..]; (TRAILER / BLOCK) as usize];
        self.write(&name, &[(seal_at(self.options.segment_bytes), &trailer)])?;
        self.write(&name, &[(0, &[&switch.header, &ZEROS[format::SEGMENT_HEADER..]])])?;
        let seal: [&[u8]; 2] = [&switch.seal, &ZEROS[format::SEAL..BLOCK as usize]];
        // This sync also makes the last sync marker of the old segment durable.
        self.write(&self.name, &[(self.seal_at, &seal)])?;
        self.segment = segment;
        self.name = name;
        self.seal_at = seal_at(self.options.segment_bytes);
        Ok(())
    }

    /// Writes a sync marker to the active segment, without a sync.
    fn write_marker(&self, marker: &PlacedMarker) -> Result<(), IoFailure> {
        self.disk.write_at(&self.name, &[(marker.at, &marker.slot())]).map_err(IoFailure::of("write", &self.name))
    }

    /// Writes and syncs.
    fn write(&self, name: &str, parts: &[(u64, &[&[u8]])]) -> Result<(), CommitError> {
        self.disk.write_at(name, parts).map_err(IoFailure::of("write", name))?;
        let synced = if planted!("no-fsync") { Ok(()) } else { self.disk.sync(name) };
        let synced = if planted!("fsync-retried") { synced.or_else(|_| self.disk.sync(name)) } else { synced };
        Ok(synced.map_err(IoFailure::of("sync", name))?)
    }

    /// Poisons the writer. After any failed commit or compaction, even on a full disk, the state of the log is unknown.
    fn poison(&self, error: CommitError) -> CommitError {
        match error {
            CommitError::Io(failure) => self.spares.poison(failure),
            CommitError::Poisoned { cause } => CommitError::Poisoned { cause },
        }
    }
}

/// The outcome of a compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompactionStats {
    /// The number of segments that became spares.
    pub recycled: u64,
    /// The number of segments that were deleted.
    pub removed: u64,
}
