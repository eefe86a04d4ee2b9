//! A log that rots while its replica is down: what lies behind the damage must come back from the others, and nobody may be elected
//! meanwhile who lacks what this one had acknowledged (schedules S7 and S9). And chunks of snapshots that rot below a replica that runs:
//! it must notice, and get over it.

use lockstep_engine::Damage;
use lockstep_engine::snapshots::manifest::chunk_digest;

use super::*;

/// Where batches lie in a segment: behind its header, before what vouches for them.
const BATCHES: u64 = 4096;
const TRAILER: u64 = 5 * 4096;
/// In so many percent a segment loses its end, or all of it.
const LOSES_END: u64 = 25;
/// In so many percent it is a chunk that rots, and no log.
const CHUNK_ROTS: u64 = 30;
/// Up to so many the log of a replica that runs, which it may find out when somebody asks for a block, or at its next start.
const LOG_WEARS_OUT: u64 = 60;
/// In so many percent what rots of a segment may be its header or what vouches for its batches.
const FRAME_ROTS: u64 = 25;

impl World {
    /// The power of a voter fails, and its log rots; or a chunk rots while it runs. The others have what it had, unless
    /// the plan goes beyond that.
    pub(super) fn rot(&mut self, victim: usize) -> Result<(), Violation> {
        let is_spare = self.is_spare(victim);
        if self.may_be_damaged(victim) && (is_spare || self.may_go_beyond()) {
            self.damage(victim)?;
            if !is_spare && !self.is_sound(victim) {
                self.went_beyond = true;
                self.counters.add(Kind::Beyond);
            }
        }
        Ok(())
    }

    fn damage(&mut self, victim: usize) -> Result<(), Violation> {
        self.hosts[victim].disk_harmed = true;
        let kind = self.random.below(100);
        if kind < CHUNK_ROTS && self.rot_chunk(victim) {
            return Ok(());
        }
        let disk = Arc::clone(&self.hosts[victim].disk);
        if !self.checkers.is_dispensable(victim, &disk, &mut self.counters)? {
            return Ok(());
        }
        if kind < LOG_WEARS_OUT && self.wear_out_log(victim) {
            return Ok(());
        }
        if !self.cut_power_at_rest(victim)? {
            return Ok(());
        }
        // A state that is wrong is built anew from the log: without it, and with a third replica away, nobody decides who is right.
        let loses_end = self.random.percent(LOSES_END) && !self.checkers.is_suspect(victim);
        let host = &mut self.hosts[victim];
        let Some((segment, _)) = written_segment(&host.disk, 1, &mut self.random) else { return Ok(()) };
        let frame = self.random.percent(FRAME_ROTS);
        let (begin, end) =
            if frame { (0, self.plan.segment_bytes) } else { (BATCHES, self.plan.segment_bytes - TRAILER) };
        let whole = host.disk.synced_copy();
        let (at, kind) = match loses_end {
            true => (host.disk.lose_end(&segment, &mut self.random), Kind::LostEnd),
            false => (host.disk.rot(&segment, begin, end, &mut self.random), Kind::Rotten),
        };
        if let Some(at) = at {
            self.checkers.rots(victim, &whole, &mut self.counters)?;
            self.counters.add(kind);
            let what = if kind == Kind::LostEnd { "and all behind it is gone" } else { "rots" };
            self.trace.line(self.now, format_args!("{}: byte {at} of {segment} {what}", slot(victim)));
        }
        Ok(())
    }

    /// Whether this replica can tell damage to its disk from a crash, and nobody counts on what it alone remembers.
    pub(super) fn may_be_damaged(&self, victim: usize) -> bool {
        // Who was killed has writes in a cache, which do not rot; who starts has not yet vouched for what it found.
        let is_up = matches!(self.hosts[victim].state, State::Up { .. });
        // What the others remember of one that forgot stands in their logs alone.
        let forgot = self.hosts.iter().any(|host| host.life == Life::Member && host.forgot.is_some());
        is_up && !forgot && self.is_sound(victim)
    }

    /// The power fails, and not in the second after the last write, before its identifier is there: together with damage that is one
    /// fault too many (crate `wal`). False if the process stopped before, by an error of its disk.
    pub(super) fn cut_power_at_rest(&mut self, victim: usize) -> Result<bool, Violation> {
        if let State::Up { writer, .. } = &mut self.hosts[victim].state
            && let Err(error) = writer.vouch()
        {
            return self.stop(victim, &error).map(|()| false);
        }
        self.hosts[victim].disk.complete();
        self.end(victim, true).map(|()| true)
    }

    /// Whether the log or a snapshot of a replica rotted, and is not whole again. Also a chunk that no manifest names:
    /// one may be about to, or have gone with the replica's only state.
    pub(super) fn is_damaged(&self, replica: usize) -> bool {
        self.checkers.is_rotten(replica) || self.checkers.rotten_chunk(replica).is_some()
    }

    /// Whether it is damaged, or will be as soon as it reads a certain part of its log.
    pub(super) fn lacks_data(&self, replica: usize) -> bool {
        self.is_damaged(replica) || self.hosts[replica].disk.is_worn_out()
    }

    /// Whether nothing is damaged but what is left over: nobody reads that.
    pub(super) fn is_whole(&self, replica: usize) -> bool {
        !self.checkers.is_rotten(replica) && !self.checkers.lacks_chunk(replica, &self.hosts[replica].disk)
    }

    /// Whether there was a batch to wear out.
    fn wear_out_log(&mut self, victim: usize) -> bool {
        let disk = &self.hosts[victim].disk;
        let Some((segment, last)) = written_segment(disk, 2, &mut self.random) else { return false };
        // One that a power cut makes the last one of the log is taken for a torn one: that is one fault too many (crate `wal`).
        let Some(at) = disk.wear_out(&segment, BATCHES, last, &mut self.random) else { return false };
        self.counters.add(Kind::WornOut);
        self.trace.line(self.now, format_args!("{}: byte {at} of {segment} cannot be read any more", slot(victim)));
        true
    }

    /// Whether there was a chunk to rot.
    fn rot_chunk(&mut self, victim: usize) -> bool {
        let disk = &self.hosts[victim].disk;
        let files = disk.list().expect("the simulated disk lists its files");
        let mut chunks: Vec<String> = files.into_iter().filter(|file| chunk_digest(file).is_some()).collect();
        if chunks.is_empty() {
            return false;
        }
        let file = chunks.swap_remove(self.random.below(chunks.len() as u64) as usize);
        let rots = disk.rot_below(&file, &mut self.random);
        if rots {
            self.counters.add(Kind::RottenChunk);
            self.trace.line(self.now, format_args!("{}: {file} rots", slot(victim)));
            self.checkers.chunk_rots(victim, file);
        }
        rots
    }

    /// What a replica reads again is as it was written, unless its disk failed or that rotted.
    pub(super) fn check_scrubbing(&mut self, replica: usize, counters: ScrubbingCounters) -> Result<(), Violation> {
        let before = std::mem::replace(&mut self.hosts[replica].scrubbing, counters);
        self.counters.add_many(Kind::Scrubbed, counters.checked - before.checked);
        require!(
            counters.damaged == before.damaged
                || self.hosts[replica].disk.has_failed()
                || (self.hosts[replica].disk.has_misread() && counters.damaged == 1)
                || self.checkers.rotten_chunk(replica).is_some(),
            "a sound disk is written and read",
            "{} takes a file for damaged",
            slot(replica)
        );
        Ok(())
    }

    /// No kill and no power cut makes a replica call a file damaged: somebody would replace a sound disk.
    pub(super) fn check_damage(&mut self, replica: usize, found: &[Damage]) -> Result<(), Violation> {
        for damage in found {
            self.trace.line(self.now, format_args!("{} reports a {damage}", slot(replica)));
            require!(
                self.hosts[replica].disk_harmed,
                "a sound disk is written and read",
                "{} reports a {damage}",
                slot(replica)
            );
        }
        Ok(())
    }

    /// Once a replica owes nothing any more, its disk holds all that it ever promised. What rotted of its snapshots is gone, or whole.
    pub(super) fn check_rotten(&mut self, replica: usize) -> Result<(), Violation> {
        let State::Up { engine, .. } = &self.hosts[replica].state else { return Ok(()) };
        let has_state = engine.divergence().is_none_or(|found| found.state == StateDoubt::Over);
        if has_state && self.checkers.gets_over_chunk(replica, &self.hosts[replica].disk) {
            self.counters.add(Kind::MendedChunk);
        }
        if !self.checkers.is_rotten(replica) || engine.owes() {
            return Ok(());
        }
        if self.checkers.mends(replica, &self.hosts[replica].disk, &mut self.counters)? {
            self.counters.add(Kind::Mended);
            self.trace.line(self.now, format_args!("{} is whole again", slot(replica)));
        }
        Ok(())
    }
}

/// A segment in which so many batches reached the device, and where the last of them begins.
fn written_segment(disk: &SimDisk, batches: usize, random: &mut Random) -> Option<(String, u64)> {
    let disk = disk.synced_copy();
    let segments = disk.list().expect("the simulated disk lists its files").into_iter().filter(|file| is_segment(file));
    let written = segments.filter_map(|segment| {
        let bytes = disk.read(&segment).ok()?;
        // Of a file that is used again, header and batches name the segment that they were written to.
        let number: u64 = segment.trim_matches(|digit: char| !digit.is_ascii_digit()).parse().ok()?;
        let names = |bytes: &[u8], at: usize| bytes.get(at..at + 8) == Some(&number.to_le_bytes());
        if !bytes.starts_with(b"LSTEPWAL") || !names(&bytes, 48) {
            return None;
        }
        let begins = |block: &[u8]| block.starts_with(b"LSTEPBAT") && names(block, 16);
        let blocks = bytes.chunks(BATCHES as usize).enumerate().filter(|(_, block)| begins(block));
        let last = blocks.map(|(number, _)| number as u64 * BATCHES).skip(batches - 1).last()?;
        Some((segment, last))
    });
    let mut written: Vec<(String, u64)> = written.collect();
    (!written.is_empty()).then(|| written.swap_remove(random.below(written.len() as u64) as usize))
}
