//! Bounds the memory of the state by moving it to the disk (`lockstep_machine`'s module `store` has the layout).
//!
//! A state that fits stays in memory, and this component does nothing. Beyond that, it seals the recent writes whenever
//! they reach their limit, and runs the compactions that follow as jobs. Each level has at most one, and their steps take
//! turns, so a merge of gigabytes does not hold up the tree that is waiting in memory.
//!
//! The log and a snapshot can rebuild every run. A restart therefore ignores the runs that it finds, and removes them.

use std::sync::Arc;

use lockstep_consensus::Moment;
use lockstep_machine::{
    COMPACTION_LEVELS, Compacted, Compaction, Executor, FileId, Replacement, Retired, Volume, VolumeSizes,
};

use crate::execution::Summary;
use crate::jobs::Job;
use crate::output::{NEVER, Outbox};

/// Microseconds before a failed compaction or removal is tried again.
const RETRY: u64 = 1_000_000;

/// The memory of a replica's state. It may differ between the replicas of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpillOptions {
    /// The memory up to which the whole state stays there.
    pub resident_bytes: u64,
    /// The memory of the recent writes of a larger state. As much again may be on its way to the disk.
    pub recent_bytes: u64,
    /// The sizes of its files and of their cache.
    pub sizes: VolumeSizes,
}

impl SpillOptions {
    /// Returns the options for a process with this memory limit, if it has one.
    pub fn within(memory_bytes: Option<u64>) -> Self {
        let memory = memory_bytes.unwrap_or(u64::MAX);
        let cache = (memory / 8).min(1 << 30) as usize;
        SpillOptions {
            // The automatic quota gives a third to the state, and an eighth to the idempotency keys.
            resident_bytes: memory / 3 + memory / 8,
            recent_bytes: (memory / 16).min(64 << 20),
            sizes: VolumeSizes { cache, ..VolumeSizes::default() },
        }
    }
}

/// The spill component.
#[derive(Debug)]
pub(crate) struct Spill {
    volume: Arc<Volume>,
    options: SpillOptions,
    levels: [Level; COMPACTION_LEVELS],
    /// The new tables that wait for the executor to return from a task, each with the level that has written it.
    finished: Vec<(Option<usize>, Replacement)>,
    /// The packs to remove, and from when.
    unused: (Vec<u64>, Moment),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Level {
    Idle,
    Running,
    PausedUntil(Moment),
}

impl Spill {
    /// `leftovers` are the packs of an earlier process.
    pub fn new(volume: Arc<Volume>, options: SpillOptions, leftovers: Vec<u64>) -> Self {
        let (levels, unused) = ([Level::Idle; COMPACTION_LEVELS], (leftovers, Moment::default()));
        Spill { volume, options, levels, finished: Vec::new(), unused }
    }

    pub fn volume(&self) -> &Volume {
        &self.volume
    }

    /// Returns whether blocks must wait, because the disk is slower than their writes.
    ///
    /// They do not wait for a disk that refuses the runs. It is usually full, and only blocks can delete from it. The
    /// leader refuses growth by then, and the next snapshot releases the sealed tree too.
    #[inline]
    pub fn holds_blocks(&self, state: &Summary) -> bool {
        self.levels[0] == Level::Running && state.recent_bytes > self.options.recent_bytes
    }

    pub fn deadline(&self) -> Moment {
        let pauses = self.levels.iter().filter_map(|it| if let Level::PausedUntil(at) = it { Some(*at) } else { None });
        pauses.fold(if self.unused.0.is_empty() { NEVER } else { self.unused.1 }, Moment::min)
    }

    /// Continues a compaction, unless the state has lost its inputs. `executor` is `None` while a task has it.
    pub fn on_compacted(&mut self, level: usize, compacted: Compacted, executor: Option<&Executor>, out: &mut Outbox) {
        match compacted {
            Compacted::Partly(rest) if executor.is_none_or(|it| it.awaits(&rest)) => start(level, rest, out),
            Compacted::Partly(rest) => {
                self.levels[level] = Level::Idle;
                out.start_job(Job::Discard(rest));
            }
            Compacted::Wholly(run) => self.finished.push((Some(level), run)),
        }
    }

    pub fn on_compaction_failed(&mut self, now: Moment, level: usize) {
        self.levels[level] = Level::PausedUntil(now.plus(RETRY));
    }

    /// Takes the base that a new snapshot gives a state that has spilled.
    pub fn on_snapshot_taken(&mut self, bases: Vec<Replacement>) {
        self.finished.extend(bases.into_iter().map(|base| (None, base)));
    }

    pub fn on_released(&mut self, files: &[FileId]) {
        self.unused
            .0
            .extend(files.iter().filter_map(|file| if let FileId::Pack(pack) = file { Some(pack) } else { None }));
    }

    pub fn on_removal_failed(&mut self, now: Moment, packs: Vec<u64>) {
        self.unused.0.extend(packs);
        self.unused.1 = now.plus(RETRY);
    }

    /// Changes the layers of the state and starts the jobs that are due. Returns whether the layers have changed.
    ///
    /// A merge needs space for its inputs twice, so it waits while the disk is tight.
    pub fn poll(&mut self, now: Moment, executor: &mut Executor, is_disk_tight: bool, out: &mut Outbox) -> bool {
        if !self.unused.0.is_empty() && now >= self.unused.1 {
            out.start_job(Job::RemovePacks(std::mem::take(&mut self.unused.0)));
        }
        let mut has_changed = !self.finished.is_empty();
        if has_changed {
            let mut retired = Retired::default();
            for (level, replacement) in self.finished.drain(..) {
                executor.replace_layers(&replacement, &mut retired);
                level.into_iter().for_each(|level| self.levels[level] = Level::Idle);
            }
            out.start_job(Job::Discard(Box::new(retired)));
        }
        for level in self.levels.iter_mut().filter(|it| matches!(it, Level::PausedUntil(at) if now >= *at)) {
            *level = Level::Idle;
        }
        let limit = if executor.has_spilled() { self.options.recent_bytes } else { self.options.resident_bytes };
        if executor.recent_bytes() > limit && self.levels[0] == Level::Idle && executor.compaction(0).is_none() {
            executor.seal(&self.volume);
            has_changed = true;
        }
        let levels = if !executor.has_spilled() {
            0
        } else if is_disk_tight {
            1
        } else {
            COMPACTION_LEVELS
        };
        for (number, level) in self.levels[..levels].iter_mut().enumerate().filter(|(_, it)| **it == Level::Idle) {
            if let Some(compaction) = executor.compaction(number) {
                *level = Level::Running;
                start(number, compaction, out);
            }
        }
        has_changed
    }
}

fn start(level: usize, compaction: Box<Compaction>, out: &mut Outbox) {
    out.start_job(Job::Compact(level, compaction));
}
