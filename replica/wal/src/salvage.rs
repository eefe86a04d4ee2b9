//! Salvaging a corrupt log: reading its latest batch metadata and its intact end, and truncating it at the damage.
//!
//! Truncation discards durable records. It is safe only for a caller that can fetch them from elsewhere and that has
//! saved the latest metadata first. The affected segments are *quarantined* as `damaged-wal-…` files until the caller
//! has its records back. If the log is damaged again before that, only the first set of these files is kept.

use std::io;

use bytes::Bytes;

use crate::error::{IoFailure, OpenError};
use crate::format::{
    self, BATCH, BLOCK, DATA_AT, DecodedHeader, Digest, SEGMENT_HEADER, SEGMENT_OVERHEAD, SegmentHeader, SyncMarker,
    TRAILER, ZEROS, seal_at, segment_name, segment_number, slot_at,
};
use crate::recover::{Segment, Trailer, inspect_segment, inspect_segments, read_batch, read_trailer};
use crate::{BatchSeq, Disk, RecoveredRecord, WalId};

/// Returns true if the disk holds a log, even a corrupt one. [`Wal::open`](crate::Wal::open) creates a missing log, and
/// after that a lost log cannot be told from one that was always empty.
///
/// # Errors
/// Fails on an I/O error.
pub fn log_exists<D: Disk>(disk: &D, id: &WalId) -> Result<bool, OpenError> {
    match inspect_segments(disk, id) {
        Ok(segments) => Ok(segments.values().any(Segment::is_in_use)),
        Err(OpenError::Io(failure)) => Err(failure.into()),
        // `Wal::open` reports the details.
        Err(_) => Ok(true),
    }
}

/// Returns the metadata of the last batch that was ever synced, from a log that may be corrupt.
///
/// Returns `None` if that cannot be determined: a segment in use is missing, or both copies of the metadata are
/// damaged.
///
/// # Errors
/// Fails on an I/O error.
pub fn last_metadata<D: Disk>(disk: &D, id: &WalId) -> Result<Option<Bytes>, IoFailure> {
    Ok(log_end(disk, id)?.and_then(|end| end.metadata))
}

/// Folds the records that follow the last damage, up to the last batch that was ever synced. Returns `None` if that
/// batch is damaged or unknown.
///
/// The search for the next batch passes over users' data, which could imitate one. Such a batch never counts, because
/// each batch of the result is named by its successor's digest.
///
/// # Errors
/// Fails on an I/O error.
pub fn intact_tail<D: Disk, T: Default>(
    disk: &D,
    id: &WalId,
    add: impl Fn(&mut T, RecoveredRecord),
) -> Result<Option<T>, IoFailure> {
    let Some((_, last)) = log_end(disk, id)?.and_then(|end| end.next) else { return Ok(None) };
    let (mut tail, mut previous, mut found) = (T::default(), None, Vec::new());
    for number in segments(&list(disk)?) {
        let name = segment_name(number);
        let (mut offset, len) = (DATA_AT, disk.len(&name).map_err(IoFailure::of("read the size of", &name))?);
        while offset < len {
            let Some(read) = read_batch(disk, id, number, offset, len, None, &mut found)? else {
                offset += BLOCK;
                continue;
            };
            if previous.replace(read.digest) != Some(read.header.previous) {
                tail = T::default();
            }
            found.iter().for_each(|span| add(&mut tail, read.record(span)));
            if read.digest == last {
                return Ok(Some(tail));
            }
            offset += format::padded(read.bytes.len() as u64);
        }
    }
    Ok(None)
}

/// Finds the last batch that was ever synced.
fn log_end<D: Disk>(disk: &D, id: &WalId) -> Result<Option<ChainEnd>, IoFailure> {
    // Set if the next higher segment is in use but empty: the sequence number that its first batch would have.
    let mut above: Option<BatchSeq> = None;
    for number in segments(&list(disk)?).into_iter().rev() {
        let name = segment_name(number);
        let len = disk.len(&name).map_err(IoFailure::of("read the size of", &name))?;
        let header = header(disk, id, number, len)?;
        let size = header.map_or(len, |header| header.segment_bytes);
        if !(SEGMENT_OVERHEAD..=len).contains(&size) {
            return Ok(None);
        }
        let Trailer { markers, seal, .. } = read_trailer(disk, id, number, len, header.as_ref())?;
        let newest = markers.into_iter().max_by_key(|marker| marker.seq);
        let mut end = match (newest, header) {
            (Some(SyncMarker { seq, offset, len, digest, metadata, .. }), _) => ChainEnd {
                offset: offset + format::padded(u64::from(len)),
                next: Some((BatchSeq(seq.0.saturating_add(1)), digest)),
                metadata: Some(metadata),
            },
            (None, Some(header)) => {
                ChainEnd { offset: DATA_AT, next: Some((header.first, header.previous)), metadata: None }
            }
            (None, None) => ChainEnd { offset: DATA_AT, next: None, metadata: None },
        };
        end.follow(disk, id, number, seal_at(size))?;
        let next = end.next.map(|(next, _)| next);
        match (next, above) {
            // A spare segment.
            (None, None) if seal.is_none() => {}
            (Some(next), None) => {
                if seal.is_some() || !is_slot_intact(disk, id, &name, slot_at(seal_at(size), next))? {
                    // Either a later segment is missing, or the damaged slot may have held the marker of a lost batch.
                    return Ok(None);
                }
                if end.metadata.is_some() {
                    return Ok(Some(end));
                }
                above = Some(next);
            }
            (next, Some(first)) => return Ok((next == Some(first)).then_some(end)),
            (None, None) => return Ok(None),
        }
    }
    Ok(None)
}

/// The size of each read and write when a segment is copied.
const COPY_CHUNK: u64 = 1 << 20;

/// Truncates the log at byte `offset` of `segment`. An `offset` of 0 drops that whole segment.
///
/// The remaining log opens unless it has more damage further down. The call can be repeated after a crash. The dropped
/// segments stay quarantined, unchanged, until [`remove_quarantined`] removes them. The segment that is truncated in
/// the middle is copied to the quarantine only if there is enough free space.
///
/// # Errors
/// Fails on an I/O error.
pub fn truncate_at<D: Disk>(disk: &D, id: &WalId, segment: u64, offset: u64) -> Result<(), IoFailure> {
    let files = list(disk)?;
    let mut numbers = segments(&files);
    let kept = numbers.partition_point(|number| *number < segment || (*number == segment && offset > 0));
    for number in numbers.split_off(kept).into_iter().rev() {
        let name = segment_name(number);
        let quarantined = quarantine_name(&name);
        // An existing quarantined file comes from an interrupted attempt and is at least as complete as this one, so it
        // is kept. A spare holds no records and is not worth the space.
        let is_spare =
            number != segment && matches!(inspect_segment(disk, id, number), Ok(segment) if !segment.is_in_use());
        let done = if is_spare || files.contains(&quarantined) {
            disk.remove(&name)
        } else {
            disk.rename(&name, &quarantined)
        };
        done.map_err(IoFailure::of("quarantine", &name))?;
    }
    let Some(last) = numbers.last() else { return Ok(()) };
    let name = segment_name(*last);
    let len = disk.len(&name).map_err(IoFailure::of("read the size of", &name))?;
    let size = header(disk, id, *last, len)?.map_or(len, |header| header.segment_bytes);
    if (SEGMENT_OVERHEAD..=len).contains(&size) {
        if *last == segment {
            quarantine_copy(disk, &files, &name, len)?;
        }
        // Erase the trailer, so that the invalid batch reads as torn. The valid batches get new sync markers when the
        // log is opened.
        let blocks: Vec<&[u8]> = (0..TRAILER / BLOCK).map(|_| &ZEROS[..]).collect();
        disk.write_at(&name, &[(seal_at(size), &blocks)]).map_err(IoFailure::of("write", &name))?;
        disk.sync(&name).map_err(IoFailure::of("sync", &name))?;
    }
    Ok(())
}

/// Removes all quarantined files and returns true if there were any. Safe to call from several threads at once.
///
/// # Errors
/// Fails on an I/O error.
pub fn remove_quarantined<D: Disk>(disk: &D) -> io::Result<bool> {
    let quarantined: Vec<String> =
        disk.list()?.into_iter().filter(|file| file.starts_with(QUARANTINE_PREFIX)).collect();
    for file in &quarantined {
        match disk.remove(file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed?,
        }
    }
    Ok(!quarantined.is_empty())
}

/// Creates a segment file. If the disk is full, removes the quarantined files, which are not needed for progress, and
/// tries once more.
pub(crate) fn allocate<D: Disk>(disk: &D, name: &str, len: u64) -> Result<(), IoFailure> {
    let try_allocate = || {
        let result = disk.allocate(name, len);
        if result.is_err() {
            // A partial file would block the next attempt and waste scarce space.
            let _ = disk.remove(name);
        }
        result.map_err(IoFailure::of("allocate", name))
    };
    match try_allocate() {
        Err(failure) if failure.is_no_space() && remove_quarantined(disk).unwrap_or(false) => try_allocate(),
        result => result,
    }
}

const QUARANTINE_PREFIX: &str = "damaged-";

fn quarantine_name(name: &str) -> String {
    format!("{QUARANTINE_PREFIX}{name}")
}

fn quarantine_copy<D: Disk>(disk: &D, files: &[String], name: &str, len: u64) -> Result<(), IoFailure> {
    let (to, part) = (quarantine_name(name), format!("{QUARANTINE_PREFIX}part"));
    if files.contains(&to) {
        return Ok(());
    }
    let copy = || {
        if files.contains(&part) {
            disk.remove(&part)?;
        }
        disk.allocate(&part, len)?;
        let mut bytes = vec![0; COPY_CHUNK.min(len) as usize];
        for at in (0..len).step_by(COPY_CHUNK as usize) {
            let piece = &mut bytes[..COPY_CHUNK.min(len - at) as usize];
            disk.read_lossy(name, at, piece)?;
            disk.write_at(&part, &[(at, &[piece])])?;
        }
        disk.sync(&part)?;
        disk.rename(&part, &to)
    };
    match copy().map_err(IoFailure::of("quarantine a copy of", name)) {
        Err(failure) if failure.is_no_space() => {
            // The copy is optional. Free the space that the partial copy takes.
            let _ = disk.remove(&part);
            Ok(())
        }
        copied => copied,
    }
}

fn list<D: Disk>(disk: &D) -> Result<Vec<String>, IoFailure> {
    disk.list().map_err(IoFailure::of("list", "the data directory"))
}

/// The end of the valid batches found so far in a segment.
struct ChainEnd {
    offset: u64,
    /// The next sequence number and the digest of the batch before it. `None` if no batch is known yet.
    next: Option<(BatchSeq, Digest)>,
    metadata: Option<Bytes>,
}

impl ChainEnd {
    /// Advances past all valid batches. The last ones may have no sync marker.
    fn follow<D: Disk>(&mut self, disk: &D, id: &WalId, segment: u64, end: u64) -> Result<(), IoFailure> {
        let mut found = Vec::new();
        loop {
            let expected = self.next.as_ref().map(|(seq, previous)| (*seq, previous));
            let Some(read) = read_batch(disk, id, segment, self.offset, end, expected, &mut found)? else {
                return Ok(());
            };
            self.metadata = Some(Bytes::copy_from_slice(&read.bytes[BATCH..BATCH + read.header.metadata_len as usize]));
            self.next = Some((BatchSeq(read.header.seq.0.saturating_add(1)), read.digest));
            self.offset += format::padded(read.bytes.len() as u64);
        }
    }
}

fn segments(files: &[String]) -> Vec<u64> {
    let mut numbers: Vec<u64> = files.iter().filter_map(|name| segment_number(name)).collect();
    numbers.sort_unstable();
    numbers
}

/// Returns the header of a segment if it is valid and belongs to this log and this segment number.
fn header<D: Disk>(disk: &D, id: &WalId, number: u64, len: u64) -> Result<Option<SegmentHeader>, IoFailure> {
    let name = segment_name(number);
    let mut head = [0; SEGMENT_HEADER];
    let available = len.min(SEGMENT_HEADER as u64) as usize;
    disk.read_lossy(&name, 0, &mut head[..available]).map_err(IoFailure::of("read", &name))?;
    Ok(match SegmentHeader::decode(&head) {
        DecodedHeader::Valid(header) if header.id == *id && header.segment == number => Some(header),
        DecodedHeader::Valid(_) | DecodedHeader::Newer(_) | DecodedHeader::Invalid => None,
    })
}

/// Returns true if a slot is empty or holds a valid sync marker, possibly from before the file was recycled.
fn is_slot_intact<D: Disk>(disk: &D, id: &WalId, name: &str, at: u64) -> Result<bool, IoFailure> {
    let mut slot = vec![0; BLOCK as usize];
    disk.read_lossy(name, at, &mut slot).map_err(IoFailure::of("read", name))?;
    Ok(slot == ZEROS[..] || SyncMarker::read(&slot, id).is_some())
}
