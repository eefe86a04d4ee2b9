//! Stretches the snapshot interval as the state grows.
//!
//! Scattered writes change every chunk, so a snapshot costs as much as the whole state. At a fixed interval, that cost
//! per written byte would grow without bound. Once the state is large, replicas therefore ignore the periodic snapshot
//! points. The leader instead logs a snapshot command when the log has grown in proportion to the state.
//!
//! The points themselves, which are replicated state, do not change. Release 0.1.0 takes every periodic point, so the
//! other replicas do so too while a member runs it.
//!
//! A longer interval in the replicated state would need a new format, and a rule that each replica applies alone would
//! leave them out of step after an upgrade. The default value of `everyBytes` selects this, because the API server
//! stores a default as if the user had written it.

use lockstep_machine::{INTERVAL_BLOCKS, INTERVAL_PERCENT, STEPS_PER_LOG_BYTE, interval_blocks_max};

use crate::execution::Summary;

/// A state is large if this percentage of it exceeds the base interval. Replicas of different releases must ignore the
/// same points, so the value cannot change.
const LARGE_PERCENT: u64 = 150;
/// The approximate space that a block takes in the log beyond its commands. Each batch is padded to this size.
pub(super) const BLOCK_OVERHEAD: u64 = 4096;
/// The snapshots that a volume holds at most in normal operation: two, and one that is being written.
const SNAPSHOTS_ON_DISK: u64 = 3;
/// The intervals that must fit beside them. The log and its spare segments span two, and the third is headroom.
const INTERVALS_ON_DISK: u64 = 3;
/// The intervals in the size of a snapshot, on a tight disk. The log and the runs of one take two fifths of that size,
/// and the rest is for those that come while the next snapshot is written.
const TIGHT_INTERVALS: u64 = 5;
/// The memory limit that each block of a retained log needs. Its reference and location take about a quarter of that.
const MEMORY_PER_BLOCK: u64 = 512;

/// Returns the log between two snapshots of a large state, on a volume that has `disk_bytes` for snapshots and log.
pub fn scaled_interval(snapshot_bytes: u64, disk_bytes: u64) -> u64 {
    fitting_share(INTERVAL_PERCENT, snapshot_bytes, disk_bytes)
}

/// Returns `percent` of a snapshot's size, or the longest interval that the volume has space for if that is less.
fn fitting_share(percent: u64, snapshot_bytes: u64, disk_bytes: u64) -> u64 {
    let with_fallback = disk_bytes.saturating_sub(SNAPSHOTS_ON_DISK * snapshot_bytes) / INTERVALS_ON_DISK;
    // A state near its quota would otherwise be rewritten after every base interval, however large it is. Its disk is
    // tight, and does without the older snapshot.
    let without_fallback = disk_bytes.saturating_sub((SNAPSHOTS_ON_DISK - 1) * snapshot_bytes) / TIGHT_INTERVALS;
    let fitting = with_fallback.max(without_fallback.min(snapshot_bytes / TIGHT_INTERVALS));
    (snapshot_bytes * percent / 100).min(fitting)
}

/// The sizes of a state that decide on its next snapshot.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sizes {
    snapshot_bytes: u64,
    /// The size of its runs, if it has layers that can have a checkpoint.
    run_bytes: Option<u64>,
}

impl From<&Summary> for Sizes {
    fn from(state: &Summary) -> Self {
        Sizes {
            snapshot_bytes: state.stats.snapshot_bytes,
            run_bytes: state.has_complete_layers.then_some(state.run_bytes),
        }
    }
}

/// The progress toward the next snapshot.
#[derive(Debug)]
pub(super) struct Schedule {
    /// The interval of the periodic points, or `None` if the service keeps to it at any size.
    base: Option<u64>,
    /// The least size of runs or of deleted data that is worth a snapshot of its own.
    garbage_bytes_min: u64,
    has_older_member: bool,
    disk_bytes: u64,
    retained_blocks_max: u64,
    /// The size of the state at the last snapshot point.
    snapshot_bytes: u64,
    progress: Progress,
    /// The bytes of blocks since the last snapshot that was not extra.
    pub since_regular: u64,
}

/// What has happened since the last point that was not ignored.
#[derive(Debug, Default)]
struct Progress {
    log_bytes: u64,
    blocks: u64,
    steps: u64,
    ignored_points: u64,
    is_requested: bool,
    /// Whether a restart has passed over a point whose snapshot was still being written.
    has_lost_point: bool,
    /// The least size that the runs have had, until the point's snapshot has freed them. That may never happen.
    least_run_bytes: u64,
}

impl Schedule {
    pub fn new(base: Option<u64>, garbage_bytes_min: u64) -> Self {
        Schedule {
            base,
            garbage_bytes_min,
            has_older_member: false,
            disk_bytes: u64::MAX,
            retained_blocks_max: u64::MAX,
            snapshot_bytes: 0,
            progress: Progress::default(),
            since_regular: 0,
        }
    }

    pub fn set_disk_bytes(&mut self, disk_bytes: u64) {
        self.disk_bytes = disk_bytes;
    }

    pub fn set_memory_bytes(&mut self, memory_bytes: Option<u64>) {
        self.retained_blocks_max = memory_bytes.map_or(u64::MAX, |bytes| bytes / MEMORY_PER_BLOCK);
    }

    pub fn on_block(&mut self, body_bytes: usize, steps: u64, has_older_member: bool) {
        self.has_older_member = has_older_member;
        self.since_regular += body_bytes as u64;
        self.progress.log_bytes += body_bytes as u64 + BLOCK_OVERHEAD;
        self.progress.blocks += 1;
        self.progress.steps = self.progress.steps.saturating_add(steps);
    }

    /// Counts blocks of these sizes, and the periodic points among them, of which none has led to a snapshot here.
    /// The last `since_point` bytes have no point.
    pub fn skip(&mut self, sizes: impl Iterator<Item = usize>, snapshot_bytes: u64, since_point: u64) {
        for bytes in sizes {
            self.on_block(bytes, 0, false);
        }
        self.snapshot_bytes = snapshot_bytes;
        self.progress.ignored_points = self.base.map_or(0, |base| self.since_regular / base.max(1));
        self.progress.has_lost_point = self.since_regular > since_point && !self.is_large();
    }

    fn is_large(&self) -> bool {
        self.base.is_some_and(|base| self.snapshot_bytes * LARGE_PERCENT / 100 > base)
    }

    /// Returns whether a snapshot point counts. Replicas that took different points would never agree on a snapshot, so
    /// the answer must not depend on a replica's own resources.
    pub fn on_point(&mut self, is_requested: bool, snapshot_bytes: u64) -> bool {
        self.snapshot_bytes = snapshot_bytes;
        let counts = is_requested || !self.is_large() || self.has_older_member;
        if counts {
            self.restart();
        } else {
            self.progress.ignored_points += 1;
        }
        counts
    }

    /// Multiplies a length of log by the factor by which the interval has grown.
    pub fn stretch(&self, log_bytes: u64) -> u64 {
        self.scale(INTERVAL_PERCENT, log_bytes)
    }

    /// Returns whether a log of this size and number of blocks is too long to be retained for a follower.
    pub fn exceeds_retention(&self, retain_bytes: u64, log_bytes: u64, blocks: u64) -> bool {
        log_bytes > self.retention(retain_bytes) || self.exceeds_memory(blocks)
    }

    /// Returns whether a log with this number of blocks takes too much memory.
    pub fn exceeds_memory(&self, blocks: u64) -> bool {
        blocks > self.retained_blocks_max
    }

    /// Returns the log to retain for a follower. It must last for a transfer, so it grows from where a state is large.
    fn retention(&self, log_bytes: u64) -> u64 {
        self.scale(LARGE_PERCENT, log_bytes)
    }

    /// Multiplies `log_bytes` by the factor by which an interval of `percent` of the state exceeds the base interval.
    fn scale(&self, percent: u64, log_bytes: u64) -> u64 {
        let Some(base) = self.base else { return log_bytes };
        if self.has_older_member {
            return log_bytes;
        }
        let interval = fitting_share(percent, self.snapshot_bytes, self.disk_bytes).max(base);
        let scaled = u128::from(log_bytes) * u128::from(interval) / u128::from(base.max(1));
        u64::try_from(scaled).unwrap_or(u64::MAX)
    }

    /// Returns the length of the log since the last point that counted.
    pub fn log_bytes(&self) -> u64 {
        self.progress.log_bytes
    }

    /// Starts the next interval.
    pub fn restart(&mut self) {
        self.progress = Progress { least_run_bytes: u64::MAX, ..Progress::default() };
    }

    #[inline]
    pub fn observe_runs(&mut self, run_bytes: u64) {
        self.progress.least_run_bytes = self.progress.least_run_bytes.min(run_bytes);
    }

    /// Notes that a snapshot has become the state's base. The runs that are left came later, so all of them count.
    pub fn on_new_base(&mut self) {
        self.progress.least_run_bytes = 0;
    }

    /// Returns whether a retained snapshot of this size mostly keeps data that the state has deleted since.
    pub fn is_mostly_garbage(&self, retained_bytes: u64, state: Sizes) -> bool {
        retained_bytes.saturating_sub(state.snapshot_bytes) > state.snapshot_bytes.max(self.garbage_bytes_min / 2)
    }

    /// Returns true once in each interval, when the leader should log a snapshot command. An interval is never shorter
    /// than that of the periodic points, unless the runs call for it.
    pub fn take_due(&mut self, state: Sizes) -> bool {
        let Progress { ignored_points, is_requested, .. } = self.progress;
        let has_passed = ignored_points > 0 && self.has_passed(100, state);
        let is_due = !is_requested && (has_passed || self.have_runs_grown(100, state));
        self.progress.is_requested |= is_due;
        is_due
    }

    /// Returns whether the leader's command is missing. It may have been lost in a change of leader.
    pub fn is_overdue(&self, state: Sizes) -> bool {
        let has_passed = self.progress.ignored_points > 1 && self.has_passed(150, state);
        self.progress.has_lost_point || has_passed || self.have_runs_grown(150, state)
    }

    /// Returns whether the runs have grown by `percent` of the interval. Small requests can write so much more than
    /// they add to the log that no periodic point comes in time.
    #[inline]
    fn have_runs_grown(&self, percent: u64, Sizes { snapshot_bytes, run_bytes }: Sizes) -> bool {
        let Some(run_bytes) = run_bytes else { return false };
        let interval = scaled_interval(snapshot_bytes, self.disk_bytes).max(self.garbage_bytes_min);
        run_bytes.saturating_sub(self.progress.least_run_bytes) >= interval / 100 * percent
    }

    /// Returns whether `percent` of the interval has passed, measured in bytes, in blocks or in the machine's work.
    fn has_passed(&self, percent: u64, Sizes { snapshot_bytes, run_bytes }: Sizes) -> bool {
        let interval = scaled_interval(snapshot_bytes, self.disk_bytes);
        let has_layers = run_bytes.is_some();
        if self.progress.log_bytes >= interval * percent / 100 {
            return true;
        }
        // A quota that an administrator has set may exceed what the memory allows.
        let fitting_blocks = INTERVAL_BLOCKS.max(self.retained_blocks_max / INTERVALS_ON_DISK);
        let blocks_max = interval_blocks_max(snapshot_bytes).min(fitting_blocks);
        if has_layers && self.progress.blocks >= blocks_max * percent / 100 {
            return true;
        }

        // The machine's work keeps the base interval, which bounds the time that a restart spends in it. With layers,
        // checkpoints bound that.
        let work_interval = match self.base {
            Some(base) if has_layers => base.max(interval),
            Some(base) => base,
            None => u64::MAX,
        };
        self.progress.steps / STEPS_PER_LOG_BYTE >= work_interval.saturating_mul(percent) / 100
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// A service with a periodic point every 64 MiB, whose leader's command never arrives.
    #[derive(Clone, Copy)]
    struct Case {
        base: Option<u64>,
        state_mib: u64,
        disk_mib: u64,
        steps_per_mib: u64,
        has_older_member: bool,
        /// The runs that each MiB of log adds, if the state has spilled.
        runs_per_mib: Option<u64>,
    }

    const LARGE: Case = Case {
        base: Some(64 * MIB),
        state_mib: 1000,
        disk_mib: 1 << 20,
        steps_per_mib: 0,
        has_older_member: false,
        runs_per_mib: None,
    };

    /// Returns the MiB of log at which a snapshot is due, and from which it is overdue.
    fn thresholds(case: Case) -> (Vec<u64>, Option<u64>) {
        let (mut schedule, mut due, mut overdue) = (Schedule::new(case.base, 64 * MIB), Vec::new(), None);
        schedule.set_disk_bytes(case.disk_mib * MIB);
        for mib in 1..=10_000 {
            schedule.on_block((MIB - BLOCK_OVERHEAD) as usize, case.steps_per_mib, case.has_older_member);
            if mib % 64 == 0 {
                schedule.on_point(false, case.state_mib * MIB);
            }
            let state = Sizes { snapshot_bytes: case.state_mib * MIB, run_bytes: case.runs_per_mib.map(|it| it * mib) };
            due.extend(schedule.take_due(state).then_some(mib));
            overdue = overdue.or(schedule.is_overdue(state).then_some(mib));
        }
        (due, overdue)
    }

    #[test]
    fn interval_follows_a_large_state() {
        assert_eq!(thresholds(LARGE), (vec![700], Some(1050)));
    }

    #[test]
    fn periodic_points_count_for_a_small_state_a_fixed_interval_or_an_older_member() {
        for case in
            [Case { state_mib: 42, ..LARGE }, Case { base: None, ..LARGE }, Case { has_older_member: true, ..LARGE }]
        {
            assert_eq!(thresholds(case), (vec![], None));
        }
    }

    #[test]
    fn points_are_ignored_from_the_same_size_as_in_release_0_1_1() {
        assert_eq!(thresholds(Case { state_mib: 43, ..LARGE }), (vec![64], Some(128)));
    }

    #[test]
    fn small_volume_shortens_the_interval_down_to_the_base() {
        assert_eq!(thresholds(Case { disk_mib: 3900, ..LARGE }), (vec![300], Some(450)));
        assert_eq!(thresholds(Case { disk_mib: 3000, ..LARGE }), (vec![200], Some(300)));
        assert_eq!(thresholds(Case { disk_mib: 100, ..LARGE }), (vec![64], Some(128)));
    }

    #[test]
    fn retained_log_grows_with_the_state() {
        let stretched = |base, state_mib, log_bytes| {
            let mut schedule = Schedule::new(base, 64 * MIB);
            schedule.on_point(false, state_mib * MIB);
            schedule.retention(log_bytes)
        };
        assert_eq!(stretched(LARGE.base, 1000, 256 * MIB), 6000 * MIB);
        assert_eq!([stretched(LARGE.base, 10, 256 * MIB), stretched(None, 1000, 256 * MIB)], [256 * MIB; 2]);
        assert_eq!([0, u64::MAX].map(|log_bytes| stretched(LARGE.base, 1000, log_bytes)), [0, u64::MAX]);
    }

    #[test]
    fn retained_log_of_small_blocks_must_fit_in_memory() {
        let mut schedule = Schedule::new(LARGE.base, 64 * MIB);
        schedule.on_point(false, 5000 * MIB);
        schedule.set_memory_bytes(Some(512 * MIB));
        let is_too_long = |blocks| schedule.exceeds_retention(256 * MIB, blocks * BLOCK_OVERHEAD, blocks);
        assert_eq!([1 << 20, 2 << 20].map(is_too_long), [false, true]);
    }

    #[test]
    fn work_of_the_machine_keeps_the_base_interval() {
        assert_eq!(thresholds(Case { steps_per_mib: MIB * STEPS_PER_LOG_BYTE, ..LARGE }).0, [64]);
    }

    #[test]
    fn state_on_the_disk_counts_its_runs_and_stretches_for_work_too() {
        assert_eq!(thresholds(Case { runs_per_mib: Some(7 * MIB), ..LARGE }), (vec![100], Some(150)));
        let busy = Case { runs_per_mib: Some(0), steps_per_mib: 2 * MIB * STEPS_PER_LOG_BYTE, ..LARGE };
        assert_eq!(thresholds(busy), (vec![350], Some(525)));
    }

    #[test]
    fn runs_need_no_periodic_point() {
        for base in [LARGE.base, None] {
            let due_at = |state_mib| thresholds(Case { base, state_mib, runs_per_mib: Some(35 * MIB), ..LARGE }).0[0];
            assert_eq!([1000, 10].map(due_at), [20, 2]);
        }
    }

    #[test]
    fn runs_that_a_failed_snapshot_has_left_do_not_ask_for_another_at_once() {
        let with_runs = |mib: u64| Sizes { snapshot_bytes: 1000 * MIB, run_bytes: Some(mib * MIB) };
        for (left_mib, due_mib) in [(700, 1400), (50, 750)] {
            let mut schedule = Schedule::new(LARGE.base, 64 * MIB);
            assert!(schedule.take_due(with_runs(700)) && schedule.on_point(true, 1000 * MIB));
            schedule.observe_runs(700 * MIB);
            schedule.observe_runs(left_mib * MIB);
            assert_eq!([due_mib - 1, due_mib].map(|mib| schedule.take_due(with_runs(mib))), [false, true]);
        }
    }

    #[test]
    fn runs_that_came_during_a_slow_snapshot_count_toward_the_next() {
        let with_runs = |mib: u64| Sizes { snapshot_bytes: 1000 * MIB, run_bytes: Some(mib * MIB) };
        let mut schedule = Schedule::new(LARGE.base, 64 * MIB);
        assert!(schedule.take_due(with_runs(700)) && schedule.on_point(true, 1000 * MIB));
        schedule.observe_runs(700 * MIB);
        schedule.on_new_base();
        schedule.observe_runs(600 * MIB);
        assert_eq!([699, 700].map(|mib| schedule.take_due(with_runs(mib))), [false, true]);
    }

    #[test]
    fn state_on_the_disk_bounds_the_number_of_blocks() {
        let is_due = |blocks, run_bytes| {
            let mut schedule = Schedule::new(LARGE.base, 64 * MIB);
            schedule.skip(std::iter::repeat_n(500, blocks as usize), 10_000 * MIB, 0);
            schedule.take_due(Sizes { snapshot_bytes: 10_000 * MIB, run_bytes })
        };
        let max = INTERVAL_BLOCKS;
        assert_eq!([is_due(max - 1, Some(0)), is_due(max, Some(0)), is_due(max, None)], [false, true, false]);
    }

    #[test]
    fn huge_state_gets_as_many_blocks_as_its_size_and_the_memory_allow() {
        let snapshot_bytes = 64 << 30;
        let is_due = |blocks: u64, memory_bytes| {
            let mut schedule = Schedule::new(LARGE.base, 64 * MIB);
            schedule.set_memory_bytes(Some(memory_bytes));
            schedule.skip(std::iter::repeat_n(500, blocks as usize), snapshot_bytes, 0);
            schedule.take_due(Sizes { snapshot_bytes, run_bytes: Some(0) })
        };
        let max = 4 * INTERVAL_BLOCKS;
        assert_eq!([is_due(max - 1, 2 << 30), is_due(max, 2 << 30)], [false, true]);
        assert_eq!([is_due(max / 4 - 1, 256 * MIB), is_due(max / 4, 256 * MIB)], [false, true]);
    }

    #[test]
    fn point_that_a_restart_has_passed_over_is_made_up_for() {
        let state = Sizes { snapshot_bytes: 1000 * MIB, run_bytes: Some(0) };
        for (since_point, is_lost) in [(1000, false), (300, true)] {
            let mut schedule = Schedule::new(None, 64 * MIB);
            schedule.skip([400, 300].into_iter(), state.snapshot_bytes, since_point);
            assert_eq!(schedule.is_overdue(state), is_lost);
            assert!(schedule.on_point(true, state.snapshot_bytes) && !schedule.is_overdue(state));
        }
    }

    #[test]
    fn restart_from_a_checkpoint_continues_the_interval() {
        let state = Sizes { snapshot_bytes: 1000 * MIB, run_bytes: Some(0) };
        let is_due_after = |mib| {
            let mut schedule = Schedule::new(LARGE.base, 64 * MIB);
            schedule.skip(std::iter::repeat_n(MIB as usize, mib), state.snapshot_bytes, 0);
            (schedule.take_due(state), schedule.is_overdue(state))
        };
        assert_eq!([600, 700, 1100].map(is_due_after), [(false, false), (true, false), (true, true)]);
    }
}
