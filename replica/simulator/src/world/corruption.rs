//! Corruption of logs and snapshot chunks.
//!
//! A replica with a corrupted log must fetch the lost blocks from its peers. Until then, no leader may be elected that
//! lacks a block which this replica acknowledged (counterexample "corrupt-tail" and
//! counterexample "vote-after-log-loss"). A running replica must detect a corrupted snapshot chunk and repair or remove
//! it.

use lockstep_engine::log::index::indexed_segment;
use lockstep_engine::snapshot_files::manifest::chunk_digest;
use lockstep_engine::snapshot_files::packs::pack_number;
use lockstep_engine::{CHECKPOINT_FILE, Damage};

use super::*;

/// The sizes of a segment's header and trailer. The batches lie between them.
const HEADER: u64 = 4096;
const TRAILER: u64 = 5 * 4096;
/// The unit of damage.
const SECTOR: u64 = 512;
/// The percentage of segment corruptions that truncate or delete the segment.
const TRUNCATE_PERCENT: u64 = 25;
/// The percentage of corruptions that hit a snapshot chunk and not the log.
const CHUNK_PERCENT: u64 = 30;
/// The percentage of chunk corruptions that are followed by a restart. It may leave the replica without a state.
const CHUNK_RESTART_PERCENT: u64 = 50;
/// Draws from `CHUNK_PERCENT` up to this percentage make a log sector unreadable while the replica runs. The replica
/// notices when a peer requests the block, or at its next start.
const BAD_SECTOR_PERCENT: u64 = 60;
/// The percentage of sector corruptions that may also hit a segment's header or trailer.
const METADATA_PERCENT: u64 = 25;
/// The percentage of sector corruptions that hit the last batch, which only its sync marker tells from a torn write.
const LAST_BATCH_PERCENT: u64 = 30;

impl World {
    /// Corrupts a voter's log or one of its snapshot chunks, if the other voters form a healthy quorum.
    pub(super) fn corrupt(&mut self, victim: usize) -> Result<(), Violation> {
        if self.may_be_damaged(victim) && self.has_quorum_without(victim) {
            self.damage(victim)?;
        }
        Ok(())
    }

    fn damage(&mut self, victim: usize) -> Result<(), Violation> {
        self.hosts[victim].disk_faulted = true;
        // One draw selects the damage. If the disk has no file for it, the next kind takes over.
        let draw = self.random.below(100);
        if draw < CHUNK_PERCENT / 2 && self.corrupt_pack(victim) {
            return Ok(());
        }
        if draw < CHUNK_PERCENT && self.corrupt_chunk(victim) {
            if self.random.percent(CHUNK_RESTART_PERCENT) {
                self.crash(victim, false)?;
            }
            return Ok(());
        }
        let disk = Arc::clone(&self.hosts[victim].disk);
        if !self.checkers.others_form_quorum(victim, &disk, &mut self.counters)? {
            return Ok(());
        }
        if draw < BAD_SECTOR_PERCENT {
            // Without its sync marker, damage to the last batch would look like a torn write.
            if !self.sync_marker(victim)? {
                return Ok(());
            }
            if self.make_log_sector_unreadable(victim) {
                return Ok(());
            }
        }
        self.damage_segment(victim)
    }

    /// Stops the victim, and corrupts a sector of its log or truncates a segment.
    fn damage_segment(&mut self, victim: usize) -> Result<(), Violation> {
        let power = self.random.percent(50);
        if !self.stop_at_rest(victim, power)? {
            return Ok(());
        }
        // A tainted replica rebuilds its state from its log. If that log is lost while a third replica is down, no
        // quorum can decide which state is correct.
        let truncates = self.random.percent(TRUNCATE_PERCENT) && !self.checkers.is_tainted(victim);
        let host = &mut self.hosts[victim];
        let Some((any_segment, _)) = written_segment(&host.disk, 1, &mut self.random) else { return Ok(()) };
        let may_hit_metadata = self.random.percent(METADATA_PERCENT);
        let (segment, begin, end) = match sometimes_last_batch(&host.disk, &mut self.random) {
            Some(last_batch) => last_batch,
            None if may_hit_metadata => (any_segment, 0, self.plan.segment_bytes),
            None => (any_segment, HEADER, self.plan.segment_bytes - TRAILER),
        };
        let intact = host.disk.synced_copy();
        let damaged_at = if truncates {
            host.disk.truncate_file(&segment, &mut self.random)
        } else {
            host.disk.corrupt_sector(&segment, begin, end, &mut self.random)
        };
        let Some(at) = damaged_at else { return Ok(()) };
        remove_index(&host.disk, &segment);
        self.checkers.on_log_corrupted(victim, &intact, &mut self.counters)?;
        self.counters.add(if truncates { Kind::SegmentTruncated } else { Kind::LogCorrupted });
        let what = if truncates { "is lost, with everything after it" } else { "is corrupted" };
        self.trace.line(self.now, format_args!("{}: byte {at} of {segment} {what}", slot(victim)));
        Ok(())
    }

    /// Returns whether damage to the victim is within the fault model: the victim can tell it from a crash, and no
    /// rollback detection depends on its log.
    pub(super) fn may_be_damaged(&self, victim: usize) -> bool {
        // A killed process has unsynced writes in the cache, which are not corrupted. A starting process has not yet
        // written the sync markers for the batches that it found.
        let is_up = matches!(self.hosts[victim].state, State::Up { .. });
        // The evidence against a rolled-back replica exists only in the logs of its peers.
        let any_rolled_back = self.hosts.iter().any(|host| host.stage == Stage::Member && host.rolled_back.is_some());
        is_up && !any_rolled_back && self.is_healthy(victim)
    }

    /// Kills the victim as soon as its last commit has returned, or cuts its power once the sync marker of that batch
    /// is durable. The disk then has no unsynced writes. Returns false if a disk error stopped the process first.
    pub(super) fn stop_at_rest(&mut self, victim: usize, power: bool) -> Result<bool, Violation> {
        if power && !self.sync_marker(victim)? {
            return Ok(false);
        }
        self.hosts[victim].disk.complete();
        self.end(victim, power)?;
        self.hosts[victim].disk.write_back();
        Ok(true)
    }

    /// Makes the sync marker of the last batch durable. If a power cut loses that marker, damage to the batch looks
    /// like a torn write, which is outside the fault model (see `lockstep_wal`). Returns false if a disk error stopped
    /// the process.
    pub(super) fn sync_marker(&mut self, replica: usize) -> Result<bool, Violation> {
        if let State::Up { writer, .. } = &mut self.hosts[replica].state
            && let Err(error) = writer.flush_marker()
        {
            self.stop(replica, &error)?;
            return Ok(false);
        }
        self.hosts[replica].disk.complete_of(Thread::Log);
        Ok(true)
    }

    /// Returns whether a replica has an unrepaired corrupted log or chunk. A chunk counts even if no manifest refers to
    /// it, because a manifest may be about to, or may have been lost with the replica's only state.
    pub(super) fn is_damaged(&self, replica: usize) -> bool {
        self.checkers.has_corrupt_log(replica) || self.checkers.corrupt_chunk(replica).is_some()
    }

    /// Returns whether a replica is damaged or has an unreadable log sector that it has not read yet.
    pub(super) fn lacks_data(&self, replica: usize) -> bool {
        self.is_damaged(replica) || self.hosts[replica].disk.has_bad_sector()
    }

    /// Returns whether a replica's log and all chunks that its snapshots need are intact.
    pub(super) fn is_intact(&self, replica: usize) -> bool {
        !self.checkers.has_corrupt_log(replica) && !self.checkers.lacks_chunk(replica, &self.hosts[replica].disk)
    }

    /// Makes a sector of the victim's log unreadable. Returns false if there is no suitable batch.
    fn make_log_sector_unreadable(&mut self, victim: usize) -> bool {
        let disk = &self.hosts[victim].disk;
        let Some((segment, last)) = written_segment(disk, 1, &mut self.random) else { return false };
        let Some(at) = disk.add_bad_sector(&segment, HEADER, last + SECTOR, &mut self.random) else { return false };
        self.counters.add(Kind::BadSector);
        self.trace.line(self.now, format_args!("{}: byte {at} of {segment} becomes unreadable", slot(victim)));
        true
    }

    /// Corrupts a run, an index or the checkpoint of a state that has spilled. The victim can rebuild those from its
    /// own disk.
    fn corrupt_pack(&mut self, victim: usize) -> bool {
        if !self.plan.spills {
            return false;
        }
        let disk = &self.hosts[victim].disk;
        let files = disk.list().expect("the simulated disk lists its files");
        let can_be_rebuilt =
            |file: &&String| pack_number(file).is_some() || indexed_segment(file).is_some() || *file == CHECKPOINT_FILE;
        let packs: Vec<&String> = files.iter().filter(can_be_rebuilt).collect();
        if packs.is_empty() {
            return false;
        }
        let file = self.random.pick(&packs);
        let corrupted = disk.corrupt_file(file, &mut self.random);
        if corrupted {
            self.counters.add(Kind::PackCorrupted);
            self.trace.line(self.now, format_args!("{}: {file} is corrupted", slot(victim)));
        }
        corrupted
    }

    /// Corrupts a random snapshot chunk of the victim. Returns false if there is no suitable chunk.
    fn corrupt_chunk(&mut self, victim: usize) -> bool {
        let disk = &self.hosts[victim].disk;
        let files = disk.list().expect("the simulated disk lists its files");
        let mut chunks: Vec<String> = files.into_iter().filter(|file| chunk_digest(file).is_some()).collect();
        if chunks.is_empty() {
            return false;
        }
        let file = chunks.swap_remove(self.random.below(chunks.len() as u64) as usize);
        let corrupted = disk.corrupt_file(&file, &mut self.random);
        if corrupted {
            self.counters.add(Kind::ChunkCorrupted);
            self.trace.line(self.now, format_args!("{}: {file} is corrupted", slot(victim)));
            self.checkers.on_chunk_corrupted(victim, file);
        }
        corrupted
    }

    /// Checks that scrubbing reports damage only after an injected disk error, misdirected read or corruption.
    pub(super) fn check_scrubbing(&mut self, replica: usize, counters: ScrubbingCounters) -> Result<(), Violation> {
        let before = std::mem::replace(&mut self.hosts[replica].scrubbing, counters);
        self.counters.add_many(Kind::Scrubbed, counters.checked - before.checked);
        if counters.damaged != before.damaged {
            self.check_scrubbed_damage(replica, counters.damaged)?;
        }
        // The scrubber checks one file at a time, so its next check cannot have read a file that is gone by now.
        if counters.checked != before.checked {
            self.checkers.forget_removed_log_files(replica, &self.hosts[replica].disk);
        }
        Ok(())
    }

    fn check_scrubbed_damage(&self, replica: usize, reports: u64) -> Result<(), Violation> {
        let host = &self.hosts[replica];
        let disk = &host.disk;
        // A misdirected read explains only one report.
        let is_misread = disk.has_misread() && reports == 1;
        let may_have_restored_damage = host.was_restored && self.checkers.was_log_damaged(replica);
        let has_log_damage = self.checkers.has_suspect_log_files(replica) || may_have_restored_damage;
        let was_corrupted = has_log_damage || self.checkers.corrupt_chunk(replica).is_some();
        require!(
            disk.has_failed() || is_misread || was_corrupted || disk.has_bad_sector(),
            "no errors on a healthy disk",
            "{} reports an intact file as damaged",
            slot(replica)
        );
        Ok(())
    }

    /// Checks that kills and power cuts alone never cause a damage report, which would make an operator replace a
    /// healthy disk.
    pub(super) fn check_damage(&mut self, replica: usize, found: &[Damage]) -> Result<(), Violation> {
        for damage in found {
            self.count_if(pack_number(&damage.file).is_some(), Kind::PackUnreadable);
            self.trace.line(self.now, format_args!("{} reports a {damage}", slot(replica)));
            require!(
                self.hosts[replica].disk_faulted,
                "no errors on a healthy disk",
                "{} reports a {damage}",
                slot(replica)
            );
        }
        Ok(())
    }

    /// Checks for completed repairs. When log recovery ends, the disk must again hold all of the replica's votes and
    /// acknowledged blocks.
    pub(super) fn check_repairs(&mut self, replica: usize) -> Result<(), Violation> {
        let State::Up { engine, .. } = &self.hosts[replica].state else { return Ok(()) };
        let has_state = engine.divergence().is_none_or(|found| found.state == StateDoubt::Over);
        if has_state && self.checkers.check_chunk_repaired(replica, &self.hosts[replica].disk) {
            self.counters.add(Kind::ChunkRepaired);
        }
        if !self.checkers.has_corrupt_log(replica) || engine.is_recovering() {
            return Ok(());
        }
        if self.checkers.check_log_recovered(replica, &self.hosts[replica].disk, &mut self.counters)? {
            self.counters.add(Kind::LogRecovered);
            self.trace.line(self.now, format_args!("{} has recovered its log", slot(replica)));
        }
        Ok(())
    }
}

/// Makes the next start read a segment, so that the checkers know when its damage is found. Unreadable sectors cover
/// the damage that outlasts a start.
pub(crate) fn remove_index(disk: &SimDisk, segment: &str) {
    let files = disk.list().expect("the simulated disk lists its files");
    for file in &files {
        let Some(number) = indexed_segment(file) else { continue };
        if lockstep_wal::segment_file(number) == segment {
            _ = disk.remove(file);
        }
    }
    disk.complete();
}

/// Chooses a segment with at least `batches` synced batches. Returns its name and the offset of its last batch.
pub(crate) fn written_segment(disk: &SimDisk, batches: usize, random: &mut Random) -> Option<(String, u64)> {
    let mut written = written_segments(disk, batches);
    if written.is_empty() {
        return None;
    }
    let chosen = random.below(written.len() as u64) as usize;
    Some(written.swap_remove(chosen))
}

/// In [`LAST_BATCH_PERCENT`] of the calls, returns the segment of the last batch and the range of its first block.
pub(crate) fn sometimes_last_batch(disk: &SimDisk, random: &mut Random) -> Option<(String, u64, u64)> {
    if !random.percent(LAST_BATCH_PERCENT) {
        return None;
    }
    let (segment, offset) = written_segments(disk, 1).pop()?;
    Some((segment, offset, offset + HEADER))
}

/// Lists the segments with at least `batches` synced batches in order, each with the offset of its last batch.
fn written_segments(disk: &SimDisk, batches: usize) -> Vec<(String, u64)> {
    let disk = disk.synced_copy();
    let segments = disk.list().expect("the simulated disk lists its files").into_iter().filter(|file| is_segment(file));
    let written = segments.filter_map(|segment| {
        let bytes = disk.read(&segment).ok()?;
        // A recycled file can hold stale data, so match the segment number in the header and in each batch.
        let number: u64 = segment.trim_matches(|digit: char| !digit.is_ascii_digit()).parse().ok()?;
        let has_number = |bytes: &[u8], at: usize| bytes.get(at..at + 8) == Some(&number.to_le_bytes());
        if !bytes.starts_with(b"LSTEPWAL") || !has_number(&bytes, 48) {
            return None;
        }
        let is_batch_start = |block: &[u8]| block.starts_with(b"LSTEPBAT") && has_number(block, 16);
        let blocks = bytes.chunks(HEADER as usize).enumerate().filter(|(_, block)| is_batch_start(block));
        let last = blocks.map(|(number, _)| number as u64 * HEADER).skip(batches - 1).last()?;
        Some((segment, last))
    });
    written.collect()
}
