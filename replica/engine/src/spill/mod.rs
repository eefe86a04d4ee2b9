//! Bounds the memory of the state by moving it to the disk (`lockstep_machine`'s module `store` has the layout).
//!
//! This component does nothing for a small state. A larger one has layers, because it has outgrown the memory or has a
//! [`mirror`]. The component then seals the recent writes whenever they reach their limit, and runs the compactions
//! that follow as jobs. Each level has at most one, and their steps take turns, so a merge of gigabytes does not hold
//! up the writes that are waiting in memory. Each seal also leads to a [`checkpoint`].

pub(crate) mod checkpoint;
mod mirror;
mod strain;

use std::sync::Arc;

use lockstep_consensus::Moment;
use lockstep_machine::{COMPACTION_LEVELS, Compacted, Executor, FileId, Replacement, Retired};
use lockstep_machine::{SpillOptions, Volume, WarmUp};
use lockstep_types::Height;

use checkpoint::Checkpoints;
use mirror::{Change, Conditions, Mirror};

use crate::consensus::ConsensusView;
use crate::execution::Summary;
use crate::jobs::Job;
use crate::output::{NEVER, OutputBuffer};

/// Microseconds before a failed compaction or removal is tried again.
const RETRY: u64 = 1_000_000;
/// The most packs that one job removes. A snapshot releases thousands, and blocks may wait for a run behind that job.
const PACKS_PER_REMOVAL: usize = 32;

/// A restart replays the last blocks of a mirrored state on the disk, and with cold caches. The state is therefore
/// sealed this many times as often as one that has spilled.
const REPLAY_SLOWDOWN: u64 = 4;

/// While the disk refuses the recent writes, the service takes no further ones from this multiple of their limit on.
const EXHAUSTED_FACTOR: u64 = 2;
/// The multiple at which blocks wait. The difference is for those that are already in the log.
const STUCK_FACTOR: u64 = 3;

/// The memory and the files of a replica's state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpillStatus {
    /// The memory of the entries, apart from caches. Those of a state that has spilled are its recent writes.
    pub resident_bytes: u64,
    /// Whether the state is read from the disk, because it has outgrown the memory or is still warming up.
    pub has_spilled: bool,
    /// Whether the disk has the state in a form that can have a checkpoint.
    pub has_complete_layers: bool,
    /// The size of the runs on the disk.
    pub run_bytes: u64,
    /// The reads of the state's files since the start.
    pub reads: u64,
}

/// What the rest of the engine knows that decides on the files.
#[derive(Clone, Copy)]
pub(crate) struct Situation<'a, C> {
    pub consensus: &'a C,
    pub is_disk_tight: bool,
    pub is_disk_full: bool,
    pub is_halted: bool,
    pub is_rebuilding: bool,
    /// Whether it has a known backlog of blocks. A replica that is rebuilding may only be waiting for a leader.
    pub is_replaying: bool,
    /// The microseconds for which this process has executed blocks.
    pub busy_time: u64,
}

/// The spill component.
#[derive(Debug)]
pub(crate) struct Spill {
    volume: Arc<Volume>,
    options: SpillOptions,
    /// The memory of an instance of the code, for which `options` leave room.
    instance_bytes: u64,
    levels: [Level; COMPACTION_LEVELS],
    /// Whether the last attempt to write a sealed tree has failed.
    is_refused: bool,
    /// The new tables that wait for the executor to return from a task, each with the level that has written it.
    finished: Vec<(Option<usize>, Replacement)>,
    /// The packs to remove, and the earliest time for that. There is none while a job removes some.
    unused_packs: Vec<u64>,
    remove_at: Moment,
    mirror: Mirror,
    pub checkpoints: Checkpoints,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Level {
    Idle,
    Running,
    PausedUntil(Moment),
}

impl Spill {
    /// `packs` are those that an earlier process has left.
    pub fn new(volume: Arc<Volume>, options: SpillOptions, mut packs: Vec<u64>, checkpoints: Checkpoints) -> Self {
        // A checkpoint that was opened in vain has released its files, which are among those found at the start.
        volume.take_events();
        packs.retain(|pack| !volume.is_in_use(FileId::Pack(*pack)));
        Spill {
            volume,
            options,
            instance_bytes: 0,
            levels: [Level::Idle; COMPACTION_LEVELS],
            is_refused: false,
            finished: Vec::new(),
            unused_packs: packs,
            remove_at: Moment::default(),
            mirror: Mirror::default(),
            checkpoints,
        }
    }

    pub fn volume(&self) -> &Volume {
        &self.volume
    }

    pub fn status(&self, state: &Summary) -> SpillStatus {
        let Summary { recent_bytes: resident_bytes, has_spilled, has_complete_layers, run_bytes, .. } = *state;
        SpillStatus { resident_bytes, has_spilled, has_complete_layers, run_bytes, reads: self.volume.reads() }
    }

    /// Returns whether blocks must wait, because the disk is slower than their writes, or for a step of a warm-up.
    ///
    /// They wait longer for a disk that refuses the runs. It is usually full, and only blocks can delete from it. The
    /// leader refuses growth by then, but a replica that replays or lags would apply all that it has.
    #[inline]
    pub fn holds_blocks(&self, state: &Summary) -> bool {
        let SpillOptions { resident_bytes, recent_bytes, .. } = self.options;
        let awaits_disk = match self.levels[0] {
            Level::Idle => false,
            Level::Running if state.has_spilled => state.recent_bytes > recent_bytes,
            Level::Running => state.journal_bytes > recent_bytes || state.recent_bytes > resident_bytes,
            Level::PausedUntil(_) => self.is_stuck(state),
        };
        awaits_disk || self.mirror.holds_blocks(state.journal_bytes > recent_bytes)
    }

    /// Returns whether even deletes must be refused, because neither the disk nor the memory can take their tombstones.
    #[inline]
    pub fn is_exhausted(&self, state: &Summary) -> bool {
        self.has_refused_writes(EXHAUSTED_FACTOR, state)
    }

    /// Returns whether the replica applies no block until its disk has space.
    #[inline]
    pub fn is_stuck(&self, state: &Summary) -> bool {
        self.has_refused_writes(STUCK_FACTOR, state)
    }

    #[inline]
    fn has_refused_writes(&self, factor: u64, state: &Summary) -> bool {
        // A state that fits in memory may have replaced the one whose writes were refused. All of it counts as recent.
        self.is_refused
            && state.has_spilled
            && self.options.memory_bytes.is_some()
            && state.recent_bytes > factor * self.options.recent_bytes
    }

    pub fn deadline(&self) -> Moment {
        let removal = if self.unused_packs.is_empty() { NEVER } else { self.remove_at };
        let mut deadline = removal.min(self.checkpoints.deadline());
        for level in &self.levels {
            if let Level::PausedUntil(until) = *level {
                deadline = deadline.min(until);
            }
        }
        deadline
    }

    /// Continues a compaction, unless the state has lost its inputs. `executor` is `None` while a task has it.
    pub fn on_compacted(
        &mut self,
        level: usize,
        compacted: Compacted,
        executor: Option<&Executor>,
        out: &mut OutputBuffer,
    ) {
        match compacted {
            Compacted::Partly(rest) if executor.is_none_or(|executor| executor.awaits(&rest)) => {
                out.start_job(Job::Compact(level, rest));
            }
            Compacted::Partly(rest) => {
                self.levels[level] = Level::Idle;
                out.start_job(Job::Discard(rest));
            }
            Compacted::Wholly(run) => {
                self.is_refused &= level > 0;
                self.finished.push((Some(level), run));
            }
        }
    }

    pub fn on_compaction_failed(&mut self, now: Moment, level: usize) {
        self.is_refused |= level == 0;
        self.levels[level] = Level::PausedUntil(now.plus(RETRY));
    }

    /// Takes the result of a step of the warm-up, which is `None` if a file has failed.
    pub fn on_warmed_up(&mut self, warm_up: Option<Box<WarmUp>>) {
        self.mirror.on_step(warm_up);
    }

    #[inline]
    pub fn is_warming_up(&self) -> bool {
        self.mirror.is_warming_up()
    }

    /// Returns the height at which a mirror has started that still waits for a snapshot as its base.
    pub fn lacks_base_since(&self) -> Option<Height> {
        self.mirror.lacks_base_since
    }

    /// Notes that a file of the volume cannot be read.
    pub fn on_fault(&mut self) {
        self.mirror.on_fault();
    }

    /// Takes the base that a new snapshot gives a state that has layers.
    pub fn on_snapshot_taken(&mut self, bases: Vec<Replacement>) {
        self.finished.extend(bases.into_iter().map(|base| (None, base)));
    }

    /// Returns whether the next poll gives the state such a base.
    #[inline]
    pub fn has_new_base(&self) -> bool {
        self.finished.iter().any(|(level, _)| level.is_none())
    }

    /// Schedules the removal of the packs among `files`, which no copy of the state uses any more.
    pub fn on_released(&mut self, files: &[FileId]) {
        for file in files {
            if let FileId::Pack(pack) = *file {
                self.unused_packs.push(pack);
            }
        }
    }

    pub fn on_removed(&mut self, now: Moment) {
        self.remove_at = now;
    }

    pub fn on_removal_failed(&mut self, now: Moment, packs: Vec<u64>) {
        self.unused_packs.extend(packs);
        self.remove_at = now.plus(RETRY);
    }

    /// Changes the layers of the state and starts the jobs that are due. Returns whether the layers have changed.
    pub fn poll(
        &mut self,
        now: Moment,
        executor: &mut Executor,
        situation: &Situation<'_, impl ConsensusView>,
        out: &mut OutputBuffer,
    ) -> bool {
        if !self.unused_packs.is_empty() && now >= self.remove_at {
            let kept = self.unused_packs.len().saturating_sub(PACKS_PER_REMOVAL);
            out.start_job(Job::RemovePacks(self.unused_packs.split_off(kept)));
            self.remove_at = NEVER;
        }
        if executor.instance_memory_bytes() != self.instance_bytes {
            self.instance_bytes = executor.instance_memory_bytes();
            self.options = self.options.with_room_for_instance(self.instance_bytes);
            self.volume.resize_cache(self.options.sizes.cache);
        }

        let has_new_tables = self.take_tables(executor, out);
        for level in &mut self.levels {
            if matches!(*level, Level::PausedUntil(until) if now >= until) {
                *level = Level::Idle;
            }
        }
        self.checkpoints.poll(now, executor, situation, out);

        let small_bytes = self.options.resident_bytes.min(self.options.mirror_bytes);
        if !executor.has_layers() && executor.recent_bytes() < small_bytes && self.mirror.is_idle() {
            return has_new_tables;
        }
        let has_changed_form = self.poll_mirror(now, executor, situation, out);
        let has_sealed = self.seal_if_due(executor, situation, out);
        if has_sealed {
            self.checkpoints.poll(now, executor, situation, out);
        }
        // A merge needs space for its inputs twice, so it waits while the disk is tight. A warm-up makes it
        // unnecessary.
        let skips_merges = situation.is_disk_tight || self.mirror.is_warming_up();
        let level_count = if skips_merges { 1 } else { COMPACTION_LEVELS };
        self.start_compactions(executor, level_count, out);
        // A replay writes as fast as it can, which says nothing about the load.
        let is_flushing = self.levels[0] == Level::Running && !situation.is_rebuilding;
        self.mirror.observe(now, executor, is_flushing);
        has_new_tables || has_changed_form || has_sealed
    }

    /// Starts, continues or ends the mirror and the warm-up. Returns whether that has changed the state.
    fn poll_mirror(
        &mut self,
        now: Moment,
        executor: &mut Executor,
        situation: &Situation<'_, impl ConsensusView>,
        out: &mut OutputBuffer,
    ) -> bool {
        // The refusal was that of layers which are gone.
        self.is_refused &= executor.has_layers();
        let conditions = Conditions {
            options: &self.options,
            volume: &self.volume,
            is_disk_tight: situation.is_disk_tight,
            is_disk_full: situation.is_disk_full,
            is_halted: situation.is_halted,
            is_rebuilding: situation.is_rebuilding,
            is_replaying: situation.is_replaying,
            is_refused: self.is_refused,
        };
        let change = self.mirror.poll(now, executor, conditions, out);
        if change == Change::WarmedUp {
            self.checkpoints.on_sealed(executor, situation);
        }
        change != Change::None
    }

    /// Sets the recent writes aside for a run, if they or a checkpoint call for that. Returns whether it has.
    fn seal_if_due(
        &mut self,
        executor: &mut Executor,
        situation: &Situation<'_, impl ConsensusView>,
        out: &mut OutputBuffer,
    ) -> bool {
        let is_full = executor.recent_bytes() > self.options.seal_bytes(executor);
        let has_long_journal =
            executor.is_mirrored() && executor.journal_bytes() > self.options.recent_bytes / REPLAY_SLOWDOWN;
        let wants_seal = is_full || has_long_journal || self.checkpoints.is_due(executor, situation);
        // The writes of the previous seal must have become a run first.
        let seals = wants_seal && self.levels[0] == Level::Idle && executor.compaction(0).is_none();
        if !seals {
            return false;
        }

        if executor.has_spilled() {
            executor.seal(&self.volume);
        } else if is_full && !has_long_journal {
            self.mirror.on_outgrown();
            // A mirrored state drops its tree here. The copy frees it in the background.
            out.start_job(Job::Discard(Box::new(executor.share())));
            executor.seal(&self.volume);
        } else {
            // A full state spills after this run. Doing that now would sort a long journal on the consensus thread.
            executor.seal_mirror();
        }
        self.checkpoints.on_sealed(executor, situation);
        true
    }

    /// Puts the finished tables into the state in place of their inputs. Returns whether there were any.
    fn take_tables(&mut self, executor: &mut Executor, out: &mut OutputBuffer) -> bool {
        if self.finished.is_empty() {
            return false;
        }
        let mut retired = Retired::default();
        for (level, table) in self.finished.drain(..) {
            executor.replace_layers(&table, &mut retired);
            self.checkpoints.on_table(level, &table, &mut retired);
            if let Some(level) = level {
                self.levels[level] = Level::Idle;
            }
        }
        out.start_job(Job::Discard(Box::new(retired)));
        true
    }

    /// Starts the compactions that are due in the lowest `level_count` levels.
    fn start_compactions(&mut self, executor: &Executor, level_count: usize, out: &mut OutputBuffer) {
        for (number, level) in self.levels[..level_count].iter_mut().enumerate() {
            if *level == Level::Idle
                && let Some(compaction) = executor.compaction(number)
            {
                *level = Level::Running;
                out.start_job(Job::Compact(number, compaction));
            }
        }
    }
}
