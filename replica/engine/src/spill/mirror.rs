//! Decides when a state that fits in memory is written to the disk too, and reads one from the disk into memory.
//!
//! | State | Form | Restart |
//! |---|---|---|
//! | Small | In memory | Loads a snapshot and replays the log |
//! | Larger, but fits | In memory, and *mirrored* on the disk | Opens the checkpoint, and *warms up* while it serves |
//! | Does not fit | On the disk | Opens the checkpoint |
//!
//! A mirror only saves time at the next start. The replica therefore starts none on a tight disk. It gives one up on a
//! disk that is full or refuses the runs, after a failed read, and under a load that leaves no time for it (see
//! [`strain`](super::strain)).

use std::sync::Arc;

use lockstep_consensus::Moment;
use lockstep_machine::{Executor, SpillOptions, Volume, WarmUp};
use lockstep_types::Height;

use super::strain::{Activity, Strain};
use crate::jobs::Job;
use crate::output::OutputBuffer;

/// Microseconds between the failure of a mirror or a warm-up and the next attempt.
const PAUSE: u64 = 60_000_000;
/// The bytes of entries that a warm-up reads in a microsecond, roughly.
const WARM_UP_RATE: u64 = 512;
/// The consensus thread applies the last writes that a warm-up lacks, if they are this fraction of the recent ones.
const LAST_STEP_DIVISOR: u64 = 64;
/// The fraction of the cache that is left at least while a warm-up needs the memory.
const CACHE_LEFT_DIVISOR: usize = 8;

/// What the mirror and the warm-up must know about the replica.
#[derive(Clone, Copy)]
pub(super) struct Conditions<'a> {
    pub options: &'a SpillOptions,
    pub volume: &'a Arc<Volume>,
    pub is_disk_tight: bool,
    pub is_disk_full: bool,
    pub is_halted: bool,
    pub is_rebuilding: bool,
    pub is_replaying: bool,
    /// Whether the last attempt to write a run has failed.
    pub is_refused: bool,
}

/// What a poll has done to the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    None,
    /// A mirror has started or ended, or a warm-up has taken the journal.
    Journal,
    /// A warm-up has ended, which seals the state.
    WarmedUp,
}

#[derive(Debug, Default)]
pub(super) struct Mirror {
    warm_up: Stage,
    /// The time at which the replay has begun, while it lasts.
    replaying_since: Option<Moment>,
    /// Whether the replay waits for the warm-up.
    holds_replay: bool,
    paused_until: Moment,
    strain: Strain,
    /// Whether a file has failed since the last poll.
    has_fault: bool,
    /// Whether a state has outgrown the memory of this process.
    has_outgrown: bool,
    /// The height at which the mirror has started, until it has a base or ends.
    pub lacks_base_since: Option<Height>,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Idle,
    /// The warm-up starts once the replica has caught up, or at this time.
    ///
    /// A short replay makes the replica ready sooner than a warm-up. A long one is dozens of times faster in memory.
    /// Its cost is not known in advance, so it gets as much time as the warm-up would take, and then waits for that.
    Deferred(Moment),
    /// A job has the warm-up.
    Running,
    /// The same, but only the latest writes are missing. Blocks wait, or a busy state would always be ahead.
    Finishing,
    /// The result of a step waits for the executor. It is `None` if a file has failed.
    Returned(Option<Box<WarmUp>>),
}

impl Mirror {
    #[inline]
    pub fn is_idle(&self) -> bool {
        matches!(self.warm_up, Stage::Idle) && !self.has_fault && self.lacks_base_since.is_none()
    }

    /// Returns whether the state is on its way into memory.
    pub fn is_warming_up(&self) -> bool {
        !matches!(self.warm_up, Stage::Idle)
    }

    /// Returns whether blocks must wait for the warm-up. `is_behind` says that it lacks many writes.
    #[inline]
    pub fn holds_blocks(&self, is_behind: bool) -> bool {
        match self.warm_up {
            Stage::Idle | Stage::Deferred(_) => false,
            Stage::Returned(_) => self.holds_replay,
            Stage::Running => self.holds_replay || is_behind,
            Stage::Finishing => true,
        }
    }

    /// `is_flushing` says that sealed writes of clients are on their way to the disk.
    pub fn observe(&mut self, now: Moment, state: &Executor, is_flushing: bool) {
        let activity = Activity {
            written_bytes: state.written_bytes(),
            snapshot_bytes: state.stats().snapshot_bytes,
            is_flushing: is_flushing && state.is_mirrored(),
        };
        self.strain.observe(now, activity);
    }

    pub fn on_fault(&mut self) {
        self.has_fault = true;
    }

    pub fn on_outgrown(&mut self) {
        self.has_outgrown = true;
    }

    pub fn on_step(&mut self, warm_up: Option<Box<WarmUp>>) {
        self.warm_up = Stage::Returned(warm_up);
    }

    pub fn poll(
        &mut self,
        now: Moment,
        state: &mut Executor,
        conditions: Conditions,
        out: &mut OutputBuffer,
    ) -> Change {
        let has_fault = std::mem::take(&mut self.has_fault);
        if !state.is_mirrored() || state.has_complete_layers() {
            self.lacks_base_since = None;
        }
        self.replaying_since = if conditions.is_replaying { self.replaying_since.or(Some(now)) } else { None };
        self.holds_replay = self.replaying_since.is_some_and(|since| now.since(since) >= warm_up_time(state));
        // Each step takes the journal, which may let blocks continue.
        let unchanged = if matches!(self.warm_up, Stage::Returned(_)) { Change::Journal } else { Change::None };
        if self.continue_warm_up(now, state, conditions, out) {
            return Change::WarmedUp;
        }
        let Conditions { options, volume, is_disk_tight, is_disk_full, is_halted, is_rebuilding, is_refused, .. } =
            conditions;
        let may_start = now >= self.paused_until && !is_halted;
        self.start_warm_up(now, state, may_start, conditions, out);
        if state.has_spilled() {
            return unchanged;
        }

        let is_overloaded = self.strain.is_overloaded();
        if !state.is_mirrored() {
            let is_sizeable = (options.mirror_bytes..=options.resident_bytes).contains(&state.entry_bytes());
            if !may_start || !is_sizeable || is_disk_tight || is_overloaded || is_rebuilding {
                return Change::None;
            }
            state.start_mirror(volume);
            self.lacks_base_since = Some(state.applied());
            return Change::Journal;
        }

        let has_failed = has_fault || is_disk_full || (is_refused && state.journal_bytes() > options.recent_bytes);
        if has_failed {
            self.paused_until = now.plus(PAUSE);
        }
        if !has_failed && !is_overloaded && state.entry_bytes() >= options.mirror_bytes / 2 {
            return Change::None;
        }
        // The copy frees the layers and the journal in the background.
        out.start_job(Job::Discard(Box::new(state.share())));
        state.stop_journal();
        Change::Journal
    }

    /// Starts to read a state into memory if it has spilled and fits.
    fn start_warm_up(
        &mut self,
        now: Moment,
        state: &mut Executor,
        may_start: bool,
        Conditions { options, volume, is_rebuilding, is_replaying, .. }: Conditions,
        out: &mut OutputBuffer,
    ) {
        let start_at = match self.warm_up {
            Stage::Idle => now.plus(warm_up_time(state)),
            Stage::Deferred(start_at) => start_at,
            Stage::Running | Stage::Finishing | Stage::Returned(_) => return,
        };
        // Without the margin, a state near the limit would go back and forth.
        let limit = if self.has_outgrown { options.resident_bytes / 4 * 3 } else { options.resident_bytes };
        if !(may_start && state.has_spilled() && state.entry_bytes() < limit) {
            self.warm_up = Stage::Idle;
            return;
        }
        if (is_rebuilding || is_replaying) && now < start_at {
            self.warm_up = Stage::Deferred(start_at);
            return;
        }

        // The tree takes the place of the caches.
        let spare_bytes = usize::try_from(options.resident_bytes - state.entry_bytes()).unwrap_or(usize::MAX);
        let cache_bytes = options.sizes.cache;
        volume.resize_cache(spare_bytes.clamp(cache_bytes / CACHE_LEFT_DIVISOR, cache_bytes));
        self.warm_up = Stage::Running;
        out.start_job(Job::WarmUp(state.start_warm_up(volume)));
    }

    /// Starts the next step of a warm-up, or ends it. Returns true if the state is now in memory.
    fn continue_warm_up(
        &mut self,
        now: Moment,
        state: &mut Executor,
        conditions: Conditions,
        out: &mut OutputBuffer,
    ) -> bool {
        let Stage::Returned(returned) = &mut self.warm_up else { return false };
        let returned = returned.take();
        self.warm_up = Stage::Idle;

        let Conditions { options, volume, .. } = conditions;
        let has_outgrown = state.entry_bytes() > options.resident_bytes;
        let mut warm_up = match returned {
            Some(warm_up) if state.awaits_warm_up(&warm_up) && !has_outgrown => warm_up,
            useless => {
                if useless.is_none() {
                    self.paused_until = now.plus(PAUSE);
                }
                self.has_outgrown |= has_outgrown;
                // The journal of a state in memory, which has replaced the one that was warming up, is its mirror's.
                if state.has_spilled() {
                    state.stop_journal();
                }
                volume.resize_cache(options.sizes.cache);
                out.start_job(Job::Discard(Box::new(useless)));
                return false;
            }
        };

        if warm_up.has_all_entries() && state.journal_bytes() <= options.recent_bytes / LAST_STEP_DIVISOR {
            state.finish_warm_up(*warm_up);
            out.start_job(Job::Discard(Box::new(volume.take_cached())));
            volume.resize_cache(options.sizes.cache);
            return true;
        }
        self.warm_up = if warm_up.has_all_entries() { Stage::Finishing } else { Stage::Running };
        state.update_warm_up(&mut warm_up);
        out.start_job(Job::WarmUp(warm_up));
        false
    }
}

/// Returns the microseconds that a warm-up takes, roughly.
fn warm_up_time(state: &Executor) -> u64 {
    state.entry_bytes() / WARM_UP_RATE
}
