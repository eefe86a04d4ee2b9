//! The writing half of recovery: makes the tail of a verified log durable and zeroes what follows it, or creates an
//! empty log.
//!
//! Every step can be repeated after a crash, because it only rewrites valid data with the same bytes or zeroes invalid
//! data.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::error::IoFailure;
use crate::format::{
    self, BLOCK, DATA_AT, Digest, MARKER, SEAL, SEGMENT_HEADER, SLOTS, Seal, SegmentHeader, SyncMarker, ZEROS, seal_at,
    segment_name, slot_at,
};
use crate::recover::{RecentBatch, Recovered};
use crate::truncate::allocate;
use crate::wal::Cursor;
use crate::{BatchSeq, Disk, Options, Recovery, TornTail, WalId};

/// The size of each read when searching for data after the last batch.
const CHUNK: u64 = 64 * BLOCK;

/// The end of a verified log.
pub(crate) struct Tail {
    pub cursor: Cursor,
    /// The header of the last segment.
    pub header: SegmentHeader,
    /// The header of the segment before it.
    pub before: Option<SegmentHeader>,
    /// The last batches, oldest first.
    pub recent: VecDeque<RecentBatch>,
}

/// Creates an empty log in segment 1. `found` maps the numbers of existing spare segments to their sizes.
pub(crate) fn create<D: Disk>(
    disk: &D,
    id: &WalId,
    options: &Options,
    found: BTreeMap<u64, u64>,
) -> Result<Recovered, IoFailure> {
    let mut spares = spares(disk, options, found)?;
    let name = segment_name(1);
    if !spares.remove(&1) {
        allocate(disk, &name, options.segment_bytes)?;
    }
    let first = BatchSeq(1);
    let previous = Digest::default();
    let segment_bytes = options.segment_bytes;
    let header = SegmentHeader { id: *id, segment: 1, first, segment_bytes, previous };
    let cursor = Cursor { segment: 1, offset: DATA_AT, end: seal_at(segment_bytes), next: first, previous };
    finalize_tail(disk, id, &Tail { cursor, header, before: None, recent: VecDeque::new() })?;
    let recovery = Recovery {
        last: None,
        metadata: None,
        torn_tail: None,
        repaired: Vec::new(),
        created: true,
        first_segment: 1,
        segments: 1,
    };
    Ok(Recovered { cursor, last_segment: None, spares, recovery })
}

/// Returns the spare segments that have the configured size and removes the others. `found` maps segment numbers to
/// file sizes.
pub(crate) fn spares<D: Disk>(
    disk: &D,
    options: &Options,
    found: BTreeMap<u64, u64>,
) -> Result<BTreeSet<u64>, IoFailure> {
    let mut spares = BTreeSet::new();
    for (number, len) in found {
        if len == options.segment_bytes {
            spares.insert(number);
        } else {
            // The allocation was interrupted, or the configured size has changed.
            let name = segment_name(number);
            disk.remove(&name).map_err(IoFailure::of("remove", &name))?;
        }
    }
    Ok(spares)
}

/// Rewrites and syncs the tail of the log, and zeroes everything after the last batch.
pub(crate) fn finalize_tail<D: Disk>(disk: &D, id: &WalId, tail: &Tail) -> Result<Option<TornTail>, IoFailure> {
    let active = tail.cursor.segment;
    // These batches were synced before the last segment was started. They are rewritten in case they were read from a
    // cache that could not be dropped.
    for recent in tail.recent.iter().filter(|recent| recent.marker.segment != active && !recent.bytes.is_empty()) {
        let name = segment_name(recent.marker.segment);
        write_batch(disk, &name, recent)?;
        sync(disk, &name)?;
    }
    if let Some(before) = tail.before {
        // The process may have stopped after writing the new header, but before writing the seal and the last batch's
        // marker.
        let name = segment_name(before.segment);
        let end = seal_at(before.segment_bytes);
        let seal = Seal { segment: before.segment, next: tail.header.first, last: tail.header.previous }.encode(id);
        let block: [&[u8]; 2] = [&seal, &ZEROS[SEAL..]];
        disk.write_at(&name, &[(end, &block)]).map_err(IoFailure::of("write", &name))?;
        for recent in tail.recent.iter().filter(|recent| recent.marker.segment == before.segment) {
            write_marker(disk, id, &name, end, &recent.marker)?;
        }
        sync(disk, &name)?;
    }

    let name = segment_name(active);
    let header = tail.header.encode();
    let block: [&[u8]; 2] = [&header, &ZEROS[SEGMENT_HEADER..]];
    disk.write_at(&name, &[(0, &block)]).map_err(IoFailure::of("write", &name))?;
    for recent in tail.recent.iter().filter(|recent| recent.marker.segment == active && !recent.bytes.is_empty()) {
        write_batch(disk, &name, recent)?;
    }
    let sync_active = || if planted!("cache-believed") { Ok(()) } else { sync(disk, &name) };
    // A sync marker asserts that its whole batch is durable, including the padding, so sync the batches first.
    sync_active()?;
    for slot in 0..SLOTS {
        write_slot(disk, id, &name, tail, slot)?;
    }
    // The active segment has no seal.
    disk.write_at(&name, &[(tail.cursor.end, &[&ZEROS])]).map_err(IoFailure::of("write", &name))?;
    let torn_tail = zero_rest(disk, &name, &tail.cursor)?;
    sync_active()?;
    Ok(torn_tail)
}

fn sync<D: Disk>(disk: &D, name: &str) -> Result<(), IoFailure> {
    disk.sync(name).map_err(IoFailure::of("sync", name))
}

fn write_batch<D: Disk>(disk: &D, name: &str, recent: &RecentBatch) -> Result<(), IoFailure> {
    let len = recent.bytes.len() as u64;
    let padding = (format::padded(len) - len) as usize;
    let slices: [&[u8]; 2] = [&recent.bytes, &ZEROS[..padding]];
    disk.write_at(name, &[(recent.marker.offset, &slices)]).map_err(IoFailure::of("write", name))
}

/// Writes the marker that belongs in a slot of the last segment, or zeros if there is none.
fn write_slot<D: Disk>(disk: &D, id: &WalId, name: &str, tail: &Tail, slot: u64) -> Result<(), IoFailure> {
    let markers = tail.recent.iter().map(|recent| &recent.marker);
    let here = markers.rev().find(|found| found.segment == tail.cursor.segment && found.seq.0 % SLOTS == slot);
    match here {
        Some(marker) => write_marker(disk, id, name, tail.cursor.end, marker),
        None => disk
            .write_at(name, &[(slot_at(tail.cursor.end, BatchSeq(slot)), &[&ZEROS])])
            .map_err(IoFailure::of("write", name)),
    }
}

/// Writes a marker to its slot. `end` is the offset of the segment's seal.
fn write_marker<D: Disk>(disk: &D, id: &WalId, name: &str, end: u64, marker: &SyncMarker) -> Result<(), IoFailure> {
    let head = marker.encode(id);
    let padding = &ZEROS[MARKER + marker.metadata.len()..];
    disk.write_at(name, &[(slot_at(end, marker.seq), &[&head, &marker.metadata, padding])])
        .map_err(IoFailure::of("write", name))
}

/// Returns true if the log ends with a batch header that was written for this position, even a damaged one. Without
/// that header, a torn batch looks like the old contents of a recycled segment.
pub(crate) fn has_trace_of_next_batch<D: Disk>(disk: &D, cursor: &Cursor) -> Result<bool, IoFailure> {
    if cursor.offset == cursor.end {
        return Ok(false);
    }
    let name = segment_name(cursor.segment);
    let mut head = [0; format::BATCH];
    disk.read_lossy(&name, cursor.offset, &mut head).map_err(IoFailure::of("read", &name))?;
    Ok(format::resembles_batch(&head, cursor.next, cursor.segment, &cursor.previous))
}

/// Zeroes every non-zero block between the last batch and the trailer.
fn zero_rest<D: Disk>(disk: &D, name: &str, cursor: &Cursor) -> Result<Option<TornTail>, IoFailure> {
    let mut buffer = vec![0; CHUNK.min(cursor.end - cursor.offset) as usize];
    let mut stale_end = None;
    let mut at = cursor.offset;
    while at < cursor.end {
        let chunk = &mut buffer[..CHUNK.min(cursor.end - at) as usize];
        disk.read_lossy(name, at, chunk).map_err(IoFailure::of("read", name))?;
        // Adjacent blocks share a write, because all that is left of a recycled segment is stale.
        let is_stale: Vec<bool> = chunk.chunks(BLOCK as usize).map(|block| block != ZEROS).collect();
        for run in is_stale.chunk_by(bool::eq) {
            let end = at + run.len() as u64 * BLOCK;
            let is_run_stale = run[0];
            if is_run_stale {
                let zeros = vec![&ZEROS[..]; run.len()];
                disk.write_at(name, &[(at, &zeros)]).map_err(IoFailure::of("write", name))?;
                stale_end = Some(end);
            }
            at = end;
        }
    }
    Ok(stale_end.map(|end| TornTail {
        segment: cursor.segment,
        offset: cursor.offset,
        sequence: cursor.next,
        bytes: end - cursor.offset,
    }))
}
