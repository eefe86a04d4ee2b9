//! Truncates a log that has lost its end, so that it can be written again.
//!
//! The log may have held durable records after that point. Truncation is therefore safe only for a caller that has
//! saved a bound on what it may have lost. The affected segments are *quarantined* as `damaged-wal-…` files until the
//! caller has recovered. If the log is damaged again before that, only the first set of these files is kept.

use std::io;

use crate::error::{IoFailure, OpenError};
use crate::format::{
    DecodedHeader, SEGMENT_HEADER, SEGMENT_OVERHEAD, SegmentHeader, seal_at, segment_name, segment_number,
};
use crate::recover::{Segment, inspect_segment, inspect_segments};
use crate::wal::valid_segment_bytes;
use crate::{Disk, WalId};

/// Returns true if the disk holds a log, even a corrupt one. [`Wal::open`](crate::Wal::open) creates a missing log, and
/// after that a lost log looks like one that was always empty.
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

/// The size of each read and write when a segment is copied.
const COPY_CHUNK: u64 = 1 << 20;

/// Truncates the log at byte `offset` of `segment`. An `offset` of 0 drops that whole segment.
///
/// The call can be repeated after a crash. A file that has lost its end gets its full size back. The dropped
/// segments stay quarantined, unchanged, until [`remove_quarantined`] removes them. The segment that is truncated in
/// the middle is copied to the quarantine only if there is enough free space.
///
/// # Errors
/// Fails on an I/O error.
pub fn truncate_at<D: Disk>(disk: &D, id: &WalId, segment: u64, offset: u64) -> Result<(), IoFailure> {
    let files = list(disk)?;
    let mut numbers = segments(&files);
    let kept_count = numbers.partition_point(|number| *number < segment || (*number == segment && offset > 0));
    let dropped = numbers.split_off(kept_count);
    // The highest segment goes first, so that a crash leaves no gap in the numbers.
    for number in dropped.into_iter().rev() {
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

    // The last remaining segment becomes the active one.
    let Some(last) = numbers.last() else { return Ok(()) };
    let name = segment_name(*last);
    let len = disk.len(&name).map_err(IoFailure::of("read the size of", &name))?;
    let size = header(disk, id, *last, len)?.map_or(len, |header| header.segment_bytes);
    let kept_until = if *last == segment { offset } else { u64::MAX };
    if *last == segment {
        quarantine_copy(disk, &files, &name, len)?;
    }

    // A file that has lost its end is replaced by a copy of the full size. Without space for that, it is dropped too.
    if len < size && valid_segment_bytes(size) {
        let files = list(disk)?;
        // The copy ends before the trailer, which the added zeros replace.
        let kept = len.min(seal_at(size)).min(kept_until);
        let copied = copy_segment(disk, &files, (&name, kept), (&name, size));
        return match copied.map_err(IoFailure::of("extend", &name)) {
            Err(failure) if failure.is_no_space() => {
                let _ = disk.remove(PARTIAL_COPY);
                truncate_at(disk, id, *last, 0)
            }
            extended => extended,
        };
    }

    if (SEGMENT_OVERHEAD..=len).contains(&size) {
        // Erase the rest and the trailer. The valid batches get new sync markers when the log is opened.
        let zeros = vec![0; COPY_CHUNK as usize];
        let erase_from = seal_at(size).min(kept_until);
        for at in (erase_from..size).step_by(zeros.len()) {
            let erased = &zeros[..COPY_CHUNK.min(size - at) as usize];
            disk.write_at(&name, &[(at, &[erased])]).map_err(IoFailure::of("write", &name))?;
        }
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

/// Returns the number of the lowest quarantined segment, if there is one.
///
/// # Errors
/// Fails on an I/O error.
pub fn first_quarantined<D: Disk>(disk: &D) -> io::Result<Option<u64>> {
    let files = disk.list()?;
    let quarantined = files.iter().filter_map(|file| file.strip_prefix(QUARANTINE_PREFIX));
    Ok(quarantined.filter_map(segment_number).min())
}

/// Exchanges the segments from `first` on with the quarantined ones, which brings back the log from before its
/// truncation. A second call undoes that. A crash in between leaves no usable log, so the disk must be a scratch copy.
///
/// # Errors
/// Fails on an I/O error.
pub fn exchange_quarantined<D: Disk>(disk: &D, first: u64) -> io::Result<()> {
    let files = disk.list()?;
    let current: Vec<String> =
        segments(&files).into_iter().filter(|number| *number >= first).map(segment_name).collect();
    let waiting_name = |name: &str| format!("exchanged-{name}");
    for name in &current {
        disk.rename(name, &waiting_name(name))?;
    }
    for file in &files {
        if let Some(name) = file.strip_prefix(QUARANTINE_PREFIX)
            && segment_number(name).is_some()
        {
            disk.rename(file, name)?;
        }
    }
    for name in &current {
        disk.rename(&waiting_name(name), &quarantine_name(name))?;
    }
    Ok(())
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

/// The file in which a copy of a segment is written.
const PARTIAL_COPY: &str = "damaged-part";

/// Copies a segment to the quarantine, unless it is there already or the disk is full.
fn quarantine_copy<D: Disk>(disk: &D, files: &[String], name: &str, len: u64) -> Result<(), IoFailure> {
    let to = quarantine_name(name);
    if files.contains(&to) {
        return Ok(());
    }
    match copy_segment(disk, files, (name, len), (&to, len)).map_err(IoFailure::of("quarantine a copy of", name)) {
        Err(failure) if failure.is_no_space() => {
            // The copy is optional. Free the space that the partial copy takes.
            let _ = disk.remove(PARTIAL_COPY);
            Ok(())
        }
        copied => copied,
    }
}

/// Copies a file to one that is at least as long. Each is given by its name and its size.
fn copy_segment<D: Disk>(disk: &D, files: &[String], from: (&str, u64), to: (&str, u64)) -> io::Result<()> {
    let (source, len) = from;
    let (target, target_len) = to;
    if files.iter().any(|file| file == PARTIAL_COPY) {
        disk.remove(PARTIAL_COPY)?;
    }
    disk.allocate(PARTIAL_COPY, target_len)?;
    let mut bytes = vec![0; COPY_CHUNK.min(len) as usize];
    for at in (0..len).step_by(COPY_CHUNK as usize) {
        let piece = &mut bytes[..COPY_CHUNK.min(len - at) as usize];
        disk.read_lossy(source, at, piece)?;
        disk.write_at(PARTIAL_COPY, &[(at, &[piece])])?;
    }
    disk.sync(PARTIAL_COPY)?;
    disk.rename(PARTIAL_COPY, target)
}

fn list<D: Disk>(disk: &D) -> Result<Vec<String>, IoFailure> {
    disk.list().map_err(IoFailure::of("list", "the data directory"))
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
