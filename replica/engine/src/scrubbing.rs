//! Reads again, slowly, what is on the disk and nobody reads: full segments of the log, and snapshots. Sectors rot without a word
//! (Bairavasundaram et al., "An Analysis of Latent Sector Errors in Disk Drives", 2007), and are best found while the others still have
//! what they held.
//!
//! A manifest is written anew at once. What else has rotted goes with the next snapshots: they hold its chunks anew, and let the log below
//! them go. So the leader is asked for some, which it needs where nobody writes. A restart would mend the log as well, but who lacks
//! something votes for nobody, and two that restarted at once could take the quorum. Not here: the segment that is being written, what
//! stands beside the records of the log, and the other small files: each start checks those.

use std::collections::BTreeMap;

use lockstep_consensus::Moment;
use lockstep_types::{Digest, Height};
use lockstep_wal::{Disk, OpenError, SegmentCheck, WalId, segment_file};

use crate::damage::Damage;
use crate::engine::Engine;
use crate::log::ReadError;
use crate::snapshots::job::{Job, SnapshotError, read_from_device, store};
use crate::snapshots::manifest::chunk_file;

/// Bytes of a segment that are read at once: what else a disk has to do waits no longer.
const BYTES_AT_ONCE: u64 = 1 << 20;
/// Bytes read in a second at most, over time.
const BYTES_PER_SECOND: u64 = 4 << 20;
/// Microseconds after which a file that could not be read is tried once more, before it counts as damaged.
const AGAIN: u64 = 1_000_000;
/// Microseconds that a device may fail without a word before what it holds counts as damaged.
const OUTAGE: u64 = 30_000_000;
/// Microseconds for which snapshots are asked for that take the place of what has rotted.
const ASKS: u64 = 60_000_000;

/// A file, in the order in which they are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    /// A full segment of the log.
    Segment(u64),
    /// The manifest of the snapshot of this height.
    Manifest(Height),
    /// A chunk of a snapshot.
    Chunk(Digest),
}

/// Something to read.
#[derive(Debug)]
pub enum Check {
    /// A full segment of the log, and what was read of it so far.
    Segment(u64, Option<Box<SegmentCheck>>),
    /// The manifest of the snapshot of this height: its file, and what that must hold.
    Manifest(Height, String, Vec<u8>),
    /// A chunk of a snapshot.
    Chunk(Digest),
}

/// What was read, and is sound now.
#[derive(Debug)]
pub struct Checked {
    bytes: u64,
    /// There is more of the segment.
    rest: Option<Box<SegmentCheck>>,
    /// What was wrong with a file that is written anew.
    mended: Option<Damage>,
}

/// What turned out to be damaged.
#[derive(Debug)]
pub enum Rotten {
    /// A segment of the log, and what is wrong with it.
    Segment(u64, String),
    /// A part of a snapshot.
    Snapshot(SnapshotError),
}

impl Check {
    /// Reads it from the device, or says what is wrong with it.
    pub(crate) fn run(self, disk: &impl Disk, id: &WalId) -> (Place, Result<Checked, Rotten>) {
        match self {
            Check::Segment(segment, begun) => {
                let checked = check_segment(disk, id, segment, begun).map_err(|error| match error {
                    OpenError::Faulty { offset, fault, .. } => format!("at byte {offset}: {fault}"),
                    error => error.to_string(),
                });
                (Place::Segment(segment), checked.map_err(|why| Rotten::Segment(segment, why)))
            }
            Check::Manifest(height, file, bytes) => {
                (Place::Manifest(height), keep_as_written(disk, &file, &bytes).map_err(Rotten::Snapshot))
            }
            Check::Chunk(digest) => {
                let checked = read_from_device(disk, &chunk_file(digest), digest);
                let checked = checked.map(|bytes| Checked { bytes: bytes.len() as u64, rest: None, mended: None });
                (Place::Chunk(digest), checked.map_err(Rotten::Snapshot))
            }
        }
    }
}

fn check_segment(
    disk: &impl Disk,
    id: &WalId,
    segment: u64,
    begun: Option<Box<SegmentCheck>>,
) -> Result<Checked, OpenError> {
    let mut check = begun.map_or_else(|| SegmentCheck::begin(disk, id, segment).map(Box::new), Ok)?;
    let before = check.bytes();
    let ended = check.go_on(disk, id, BYTES_AT_ONCE)?;
    Ok(Checked { bytes: check.bytes() - before, rest: (!ended).then_some(check), mended: None })
}

/// Reads a small file without which the log has no beginning, and writes it anew if it holds anything else.
fn keep_as_written(disk: &impl Disk, file: &str, bytes: &[u8]) -> Result<Checked, SnapshotError> {
    let mended = match disk.drop_cache(file).and_then(|()| disk.read(file)) {
        Ok(read) => (read != bytes).then(|| Damage::new(file, "it does not hold what was written")),
        Err(error) => Some(Damage::unread(file, &error)),
    };
    if mended.is_some() {
        store(disk, file, bytes)?;
    }
    Ok(Checked { bytes: bytes.len() as u64, rest: None, mended })
}

/// Counters since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubbingCounters {
    /// Files read to their end.
    pub checked: u64,
    /// Files found damaged.
    pub damaged: u64,
}

/// How far it is.
#[derive(Debug)]
pub(crate) struct Scrubbing {
    /// Microseconds between two passes.
    pause: u64,
    /// When it goes on; none: something is being read.
    next_at: Option<Moment>,
    /// The last file of this pass that was read.
    last: Option<Place>,
    /// Segments from this one on are left to the next pass.
    end: u64,
    begun: Option<Box<SegmentCheck>>,
    /// It could not be read, once.
    doubted: Option<Place>,
    /// Blocks that peers asked for and that cannot be read, and since when.
    pub doubted_blocks: BTreeMap<Height, Moment>,
    /// Damaged segments, and what is wrong with them.
    damaged: BTreeMap<u64, String>,
    asks_until: Moment,
    pub counters: ScrubbingCounters,
}

impl Scrubbing {
    pub fn new(now: Moment, pause: u64) -> Self {
        Scrubbing {
            pause,
            next_at: Some(now.plus(pause)),
            last: None,
            end: 0,
            begun: None,
            doubted: None,
            doubted_blocks: BTreeMap::new(),
            damaged: BTreeMap::new(),
            // For what the start has found.
            asks_until: now.plus(ASKS),
            counters: ScrubbingCounters::default(),
        }
    }

    /// Something has rotted: from now on snapshots are asked for that take its place.
    pub fn ask(&mut self, now: Moment) {
        self.asks_until = now.plus(ASKS);
    }

    pub fn deadline(&self) -> Moment {
        self.next_at.unwrap_or(Moment::from_micros(u64::MAX))
    }

    /// A damaged segment of the log, which begins with the `first` one, and what is wrong with it.
    fn damaged_from(&self, first: u64) -> Option<(&u64, &String)> {
        self.damaged.range(first..).next()
    }

    /// The same in words.
    pub fn trouble(&self, first: u64) -> Option<String> {
        let (segment, why) = self.damaged_from(first)?;
        Some(format!(
            "{} has rotted on the disk, {why}; the next snapshots take its place, and are asked for",
            segment_file(*segment)
        ))
    }
}

impl<D: Disk> Engine<D> {
    /// Has the next file read, or the next part of one, if it is time.
    pub(crate) fn drive_scrubbing(&mut self, now: Moment) {
        if now < self.scrubbing.deadline() {
            return;
        }
        match self.next_check() {
            Some(check) => {
                self.scrubbing.next_at = None;
                self.out.jobs.push(Job::Check(self.log.id(), Box::new(check)));
            }
            None => {
                self.scrubbing.last = None;
                self.scrubbing.next_at = Some(now.plus(self.scrubbing.pause));
                // What is known to be damaged by now is asked for once more.
                self.scrubbing.ask(now);
            }
        }
    }

    fn next_check(&mut self) -> Option<Check> {
        let begun = self.scrubbing.begun.take();
        let full = self.log.full_segments();
        if self.scrubbing.last.is_none() && begun.is_none() {
            self.scrubbing.end = full.end;
        }
        let (least, manifest, chunk) = match self.scrubbing.last {
            None => (0, Some(Height::ZERO), None),
            Some(Place::Segment(segment)) => (segment + 1, Some(Height::ZERO), None),
            Some(Place::Manifest(height)) => (u64::MAX, Some(height), None),
            Some(Place::Chunk(chunk)) => (u64::MAX, None, Some(chunk)),
        };
        let segment = least.max(full.start);
        if segment < self.scrubbing.end {
            // The one that was begun may be gone.
            return Some(Check::Segment(segment, begun.filter(|begun| begun.segment() == segment)));
        }
        let manifest = manifest.and_then(|height| self.snapshots.manifest_above(height));
        let manifest = manifest.map(|(height, file, bytes)| Check::Manifest(height, file, bytes));
        manifest.or_else(|| self.snapshots.chunk_after(chunk).map(Check::Chunk))
    }

    /// Something was read. Its file may have gone meanwhile, as it does when it is needed no more.
    pub(crate) fn on_checked(&mut self, now: Moment, place: Place, checked: Result<Checked, Rotten>) {
        let scrubbing = &mut self.scrubbing;
        let bytes = checked.as_ref().map_or(0, |checked| checked.bytes);
        scrubbing.next_at = Some(now.plus(bytes * 1_000_000 / BYTES_PER_SECOND));
        let rotten = match checked {
            Ok(Checked { rest: Some(rest), .. }) => {
                scrubbing.begun = Some(rest);
                return;
            }
            Ok(Checked { rest: None, mended, .. }) => {
                self.out.damage.extend(mended);
                scrubbing.last = Some(place);
                scrubbing.doubted = None;
                scrubbing.counters.checked += 1;
                return;
            }
            Err(rotten) => rotten,
        };
        let is_needed = match place {
            Place::Segment(segment) => segment >= self.log.full_segments().start,
            Place::Manifest(height) => self.snapshots.keeps(height),
            Place::Chunk(chunk) => self.snapshots.holds(chunk),
        };
        if is_needed && scrubbing.doubted.replace(place) != Some(place) {
            scrubbing.next_at = Some(now.plus(AGAIN));
            return;
        }
        scrubbing.last = Some(place);
        if !is_needed {
            return;
        }
        scrubbing.counters.damaged += 1;
        scrubbing.ask(now);
        match rotten {
            Rotten::Segment(segment, why) => _ = self.note_rotten_segment(segment, why),
            Rotten::Snapshot(error) => self.snapshots.note_damage(&error),
        }
    }

    /// Returns whether that is news.
    fn note_rotten_segment(&mut self, segment: u64, why: String) -> bool {
        let damage = Damage::new(segment_file(segment), &why);
        let is_new = self.scrubbing.damaged.insert(segment, why).is_none();
        self.out.damage.extend(is_new.then_some(damage));
        is_new
    }

    /// A block that a peer asked for cannot be read. If that is so a while later as well, and there is a snapshot to offer in its place, the
    /// log up to that goes.
    pub(crate) fn on_rotten_block(&mut self, now: Moment, height: Height, error: &ReadError) {
        let since = *self.scrubbing.doubted_blocks.entry(height).or_insert(now);
        let patience = match error {
            // The device may fail as a whole, for a while.
            ReadError::Wal(lockstep_wal::ReadError::Io(failure)) if failure.is_unreadable() => OUTAGE,
            ReadError::Wal(lockstep_wal::ReadError::Io(_)) => return,
            ReadError::Wal(lockstep_wal::ReadError::Damaged { .. }) | ReadError::Block { .. } => AGAIN,
        };
        if now.since(since) < patience {
            return;
        }
        let segment = self.log.segment_of(height).expect("a block that is not written is in memory");
        if self.note_rotten_segment(segment, error.to_string()) {
            self.scrubbing.counters.damaged += 1;
        }
        self.scrubbing.ask(now);
        if let Some(snapshot) = self.core.offered()
            && snapshot.block.height >= height
            && !self.divergence.is_halted()
        {
            self.forget_log(now, snapshot.block.height);
        }
    }

    /// Whether snapshots are wanted that take the place of something that has rotted.
    pub(crate) fn wants_snapshots(&self, now: Moment) -> bool {
        let first = self.log.full_segments().start;
        let rotten = self.scrubbing.damaged_from(first).is_some() || self.snapshots.has_damaged();
        // A fenced state gives no snapshots, and lets no log go.
        now < self.scrubbing.asks_until && rotten && !self.divergence.is_halted() && !self.waits_for_state()
    }
}
