//! The indexes of full segments, which keep a start from reading the whole log.
//!
//! The log of a state that has spilled can be larger than the state. A start from a checkpoint executes only its last
//! blocks, but consensus needs the header and the location of each. An index has just those: it repeats the records of
//! one segment without block bodies, certificates and journals. A start uses it if the checkpoint covers every height in
//! the segment.
//!
//! Such a start does not find damage to the segment. That is as safe as damage which appears while the replica runs:
//! the blocks are committed and executed, every read of one is verified, and the scrubber has the segment replaced.
//!
//! The log drafts an index while it fills the segment. A segment that has no draft, as after a restart, is read again.
//!
//! Nothing depends on an index. It names the digest of its segment, so one that has outlived a truncation is ignored.
//!
//! The file is [sealed](crate::sealed). It has a version, the digest, the highest height, and then each record's kind,
//! offset, size and shortened payload.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::{BlockHeader, DecodeError, Height};
use lockstep_wal::{BatchSeq, Disk, Location, Prepared, Record, RecoveredRecord, SegmentCheck, WalId};

use super::Log;
use super::records::{
    BLOCK, BLOCK_HEADER, CANDIDATE, CANDIDATE_HEADER, COMMIT, COMMIT_REFERENCE, NOTE, encode_reference, read_reference,
};
use crate::damage::Damage;
use crate::jobs::Job;
use crate::output::OutputBuffer;
use crate::sealed;

const VERSION: u16 = 1;
const PREFIX: &str = "log-index-";
/// The bytes of a segment that one job reads. The limit bounds the delay for other disk work.
const BYTES_PER_JOB: u64 = 8 << 20;

fn file_name(segment: u64) -> String {
    format!("{PREFIX}{segment:012}")
}

/// Returns the segment whose index has this file name.
pub fn indexed_segment(file: &str) -> Option<u64> {
    let segment = file.strip_prefix(PREFIX)?.parse().ok()?;
    // Parsing also accepts other spellings of the number.
    (file_name(segment) == file).then_some(segment)
}

/// Returns the records in the index of a segment with this digest, unless it has none or a height above `executed`.
///
/// # Errors
/// The file is damaged.
pub(super) fn read(
    disk: &impl Disk,
    segment: u64,
    digest: &[u8; 32],
    executed: Height,
) -> Result<Option<Vec<RecoveredRecord>>, Damage> {
    let file = file_name(segment);
    let contents = match sealed::read(disk, &file) {
        Ok(contents) => Bytes::from(contents),
        Err(damage) if damage == Damage::missing(&file) => return Ok(None),
        Err(damage) => return Err(damage),
    };
    decode(contents, segment, digest, executed).map_err(|error| Damage::new(&file, error))
}

fn decode(
    contents: Bytes,
    segment: u64,
    digest: &[u8; 32],
    executed: Height,
) -> Result<Option<Vec<RecoveredRecord>>, DecodeError> {
    let mut reader = Reader::new(contents);
    let is_usable =
        reader.u16("version")? == VERSION && reader.array("digest")? == *digest && reader.height("height")? <= executed;
    if !is_usable {
        return Ok(None);
    }

    let mut records = Vec::new();
    while reader.remaining() > 0 {
        let kind = reader.u8("kind")?;
        let offset = reader.u32("offset")?;
        let size = reader.u32("size")?;
        let payload = reader.bytes("payload")?;
        let location = Location::new(segment, offset.into(), size);
        records.push(RecoveredRecord { seq: BatchSeq::new(0), kind, location, payload });
    }
    Ok(Some(records))
}

/// The index of the first records of a segment.
#[derive(Debug)]
struct Draft {
    segment: u64,
    /// The digest of the batch with the last of them.
    digest: [u8; 32],
    highest: Height,
    records: Writer,
    /// Whether a record could not be decoded. The segment then gets no index.
    is_spoiled: bool,
}

impl Draft {
    fn new(segment: u64) -> Self {
        Draft { segment, digest: [0; 32], highest: Height::ZERO, records: Writer::default(), is_spoiled: false }
    }

    /// Appends a record. The payload may lack the body of a block, or the certificate of a commit.
    fn add(&mut self, kind: u8, location: Location, payload: Bytes) {
        self.is_spoiled |= self.add_shortened(kind, location, payload).is_err();
    }

    /// A journal entry only raises the highest height.
    fn add_shortened(&mut self, kind: u8, location: Location, payload: Bytes) -> Result<(), DecodeError> {
        let mut reader = Reader::new(payload.clone());
        let (kind, payload) = match kind {
            BLOCK | CANDIDATE => {
                let header = BlockHeader::decode(&mut reader)?;
                self.highest = self.highest.max(header.height);
                let header_kind = if kind == BLOCK { BLOCK_HEADER } else { CANDIDATE_HEADER };
                (header_kind, header.encode().into())
            }
            COMMIT => (COMMIT_REFERENCE, encode_reference(read_reference(&mut reader)?)),
            NOTE if let Some(height) = lockstep_bft::Recovered::journal_height(&payload) => {
                self.highest = self.highest.max(height);
                return Ok(());
            }
            _ => (kind, payload),
        };
        // A segment has at most 1 GiB.
        self.records.u8(kind).u32(location.offset() as u32).u32(location.bytes()).bytes(&payload);
        Ok(())
    }

    /// Writes the index of the whole segment. A failure only leaves the segment without one.
    fn write(self, disk: &impl Disk) {
        if self.is_spoiled {
            return;
        }
        let mut out = Writer::default();
        out.u16(VERSION).raw(&self.digest).height(self.highest).raw(&self.records.finish());
        let contents = sealed::seal(out.finish());
        // An index is optional, so it must not take the space that the disk holds back.
        if disk.free().is_ok_and(|free| free >= 2 * contents.len() as u64) {
            let _ = disk.replace(&file_name(self.segment), &contents);
        }
    }
}

/// The drafts of the newest segments, oldest first. Each begins with the first batch of its segment.
#[derive(Debug, Default)]
pub(super) struct Drafts {
    is_wanted: bool,
    drafts: VecDeque<Draft>,
}

impl Drafts {
    /// Returns the kind and the first part of each record, which is all that an index needs. The result is empty unless
    /// indexes are wanted.
    #[inline]
    pub fn starts_of(&self, records: &[Record]) -> Vec<(u8, Bytes)> {
        if !self.is_wanted {
            return Vec::new();
        }
        records.iter().map(|record| (record.kind, record.payload[0].clone())).collect()
    }

    /// Adds the records of a batch, given their [starts](Self::starts_of).
    #[inline]
    pub fn add(&mut self, batch: &Prepared, starts: Vec<(u8, Bytes)>, locations: &[Location]) {
        if !self.is_wanted {
            return;
        }
        if let Some(segment) = batch.started_segment() {
            self.drafts.push_back(Draft::new(segment));
        }
        let Some(draft) = self.drafts.back_mut() else { return };
        draft.digest = *batch.digest();
        for ((kind, start), location) in starts.into_iter().zip(locations) {
            draft.add(kind, *location, start);
        }
    }

    #[inline]
    fn set_wanted(&mut self, is_wanted: bool) {
        // A draft that missed a batch would still end with the right digest.
        if self.is_wanted != is_wanted {
            *self = Drafts { is_wanted, drafts: VecDeque::new() };
        }
    }

    /// Takes the draft of a full segment, and drops those of the earlier ones.
    fn take(&mut self, segment: u64) -> Option<Draft> {
        self.drafts.retain(|draft| draft.segment >= segment);
        self.drafts.pop_front_if(|draft| draft.segment == segment)
    }
}

/// The index of a segment on its way to the disk.
#[derive(Debug)]
pub struct Indexing {
    draft: Draft,
    /// The log, if the records must first be read from its segment. The check exists from the first step on.
    unread: Option<WalId>,
    check: Option<SegmentCheck>,
}

impl Indexing {
    /// Reads the next part of the segment, and writes the index once it is complete. Returns the remaining work.
    ///
    /// A failure only leaves the segment without an index. The scrubber reports a damaged one.
    pub(crate) fn step(mut self: Box<Self>, disk: &impl Disk) -> Option<Box<Self>> {
        let Indexing { draft, unread, check } = &mut *self;
        if let Some(id) = unread {
            let check = match check {
                Some(check) => check,
                None => check.insert(SegmentCheck::begin(disk, id, draft.segment).ok()?),
            };
            let mut add_record = |record: RecoveredRecord| draft.add(record.kind, record.location, record.payload);
            let is_complete = check.advance(disk, id, BYTES_PER_JOB, &mut add_record).ok()?;
            if !is_complete {
                return Some(self);
            }
            draft.digest = *check.digest();
        }
        self.draft.write(disk);
        None
    }
}

/// Removes the indexes of these segments. The next start finds any that remain.
pub(crate) fn remove(disk: &impl Disk, segments: &[u64]) {
    let files = segments.iter().map(|segment| file_name(*segment)).filter(|file| disk.len(file).is_ok());
    let _ = disk.remove_all(&Vec::from_iter(files));
}

/// Starts the jobs that write and remove the indexes.
#[derive(Debug)]
pub(crate) struct Indexer {
    /// The segments that may have a file.
    files: BTreeSet<u64>,
    /// The segments whose indexes the start has used.
    used: BTreeSet<u64>,
    /// The lowest segment that has not been considered yet.
    next: u64,
    is_running: bool,
}

impl Indexer {
    pub fn new<'a>(files: impl IntoIterator<Item = &'a String>, log: &Log<impl Disk>) -> Self {
        let files = files.into_iter().filter_map(|file| indexed_segment(file)).collect();
        Indexer { files, used: log.unread_segments().clone(), next: 0, is_running: false }
    }

    /// `is_wanted` says that the state has checkpoints, and that the disk has space to spare.
    #[inline]
    pub fn poll(&mut self, is_wanted: bool, log: &mut Log<impl Disk>, out: &mut OutputBuffer) {
        log.drafts.set_wanted(is_wanted);
        if !self.is_running && (is_wanted || !self.files.is_empty()) {
            self.start_jobs(is_wanted, log, out);
        }
    }

    fn start_jobs(&mut self, is_wanted: bool, log: &mut Log<impl Disk>, out: &mut OutputBuffer) {
        let full = log.full_segments();
        let has_outdated_files = self.files.first().is_some_and(|first| *first < full.start);
        if has_outdated_files {
            let kept = self.files.split_off(&full.start);
            let outdated = std::mem::replace(&mut self.files, kept);
            out.start_job(Job::RemoveIndexes(outdated.into_iter().collect()));
        }

        // Skip the segments that are compacted, and those whose indexes are known to be valid.
        self.next = self.next.max(full.start);
        while self.used.remove(&self.next) {
            self.next += 1;
        }
        if is_wanted && self.next < full.end {
            let segment = self.next;
            let indexing = match log.drafts.take(segment) {
                Some(draft) => Indexing { draft, unread: None, check: None },
                None => Indexing { draft: Draft::new(segment), unread: Some(log.id()), check: None },
            };
            out.start_job(Job::Index(Box::new(indexing)));
            self.files.insert(segment);
            self.next = segment + 1;
            self.is_running = true;
        }
    }

    pub fn on_indexed(&mut self, rest: Option<Box<Indexing>>, out: &mut OutputBuffer) {
        self.is_running = rest.is_some();
        if let Some(rest) = rest {
            out.start_job(Job::Index(rest));
        }
    }
}
