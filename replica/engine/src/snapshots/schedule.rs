//! Stretches the snapshot interval as the state grows.
//!
//! Scattered writes change every chunk, so a snapshot costs as much as the whole state. At a fixed interval, that cost
//! per written byte would grow without bound. Once the state is large, replicas therefore ignore the periodic snapshot
//! points. The leader instead logs a snapshot command when the log has grown in proportion to the state.
//!
//! The points themselves, which are replicated state, do not change. A replica of an older release takes both kinds.

use lockstep_machine::STEPS_PER_LOG_BYTE;

/// The log between two snapshots, in percent of the state's size. More would lengthen restarts, and less would raise
/// the disk writes.
const INTERVAL_PERCENT: u64 = 150;
/// The approximate space that a block takes in the log beyond its commands. Each batch is padded to this size.
const BLOCK_OVERHEAD: u64 = 4096;
/// The snapshots that a volume holds at most in normal operation: two, and one that is being written.
const SNAPSHOTS_ON_DISK: u64 = 3;
/// The intervals that must fit beside them. The log and its spare segments span two, and the third is headroom.
const INTERVALS_ON_DISK: u64 = 3;

/// Returns the log between two snapshots of a large state, on a volume that has `disk_bytes` for snapshots and log.
pub fn scaled_interval(snapshot_bytes: u64, disk_bytes: u64) -> u64 {
    let fitting = disk_bytes.saturating_sub(SNAPSHOTS_ON_DISK * snapshot_bytes) / INTERVALS_ON_DISK;
    (snapshot_bytes * INTERVAL_PERCENT / 100).min(fitting)
}

/// The progress toward the next snapshot.
#[derive(Debug)]
pub(super) struct Schedule {
    /// The interval of the periodic points, or `None` if the service keeps to it at any size.
    base: Option<u64>,
    disk_bytes: u64,
    /// The log and the steps since the last point that was not ignored.
    log_bytes: u64,
    steps: u64,
    is_requested: bool,
}

impl Schedule {
    pub fn new(base: Option<u64>) -> Self {
        Schedule { base, disk_bytes: u64::MAX, log_bytes: 0, steps: 0, is_requested: false }
    }

    pub fn set_disk_bytes(&mut self, disk_bytes: u64) {
        self.disk_bytes = disk_bytes;
    }

    pub fn on_block(&mut self, body_bytes: usize, steps: u64) {
        self.log_bytes += body_bytes as u64 + BLOCK_OVERHEAD;
        self.steps = self.steps.saturating_add(steps);
    }

    /// Starts the next interval.
    pub fn restart(&mut self) {
        (self.log_bytes, self.steps, self.is_requested) = (0, 0, false);
    }

    /// Returns whether periodic points are ignored. The answer depends only on replicated state, because replicas that
    /// took different points would never agree on a snapshot.
    pub fn is_scaled(&self, snapshot_bytes: u64) -> bool {
        self.base.is_some_and(|base| scaled_interval(snapshot_bytes, u64::MAX) > base)
    }

    /// Returns true once in each interval, when the leader should log a snapshot command.
    pub fn take_due(&mut self, snapshot_bytes: u64) -> bool {
        let is_due = !self.is_requested && self.has_passed(100, snapshot_bytes);
        self.is_requested |= is_due;
        is_due
    }

    /// Returns whether the leader's command is missing. It may have been lost, or the leader may run an older release.
    pub fn is_overdue(&self, snapshot_bytes: u64) -> bool {
        self.has_passed(150, snapshot_bytes)
    }

    fn has_passed(&self, percent: u64, snapshot_bytes: u64) -> bool {
        let Some(base) = self.base.filter(|_| self.is_scaled(snapshot_bytes)) else { return false };
        let interval = scaled_interval(snapshot_bytes, self.disk_bytes).max(base);
        // The machine's work keeps the base interval, which bounds the time that a restart spends in it.
        self.log_bytes >= interval * percent / 100 || self.steps / STEPS_PER_LOG_BYTE >= base * percent / 100
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Returns the MiB of log after which a snapshot is due, and after which it is overdue.
    fn thresholds(mut schedule: Schedule, state_mib: u64, steps_per_mib: u64) -> (Vec<u64>, Option<u64>) {
        let (mut due, mut overdue) = (Vec::new(), None);
        for mib in 1..=10_000 {
            schedule.on_block((MIB - BLOCK_OVERHEAD) as usize, steps_per_mib);
            due.extend(schedule.take_due(state_mib * MIB).then_some(mib));
            overdue = overdue.or(schedule.is_overdue(state_mib * MIB).then_some(mib));
        }
        (due, overdue)
    }

    #[test]
    fn interval_follows_a_large_state() {
        assert_eq!(thresholds(Schedule::new(Some(64 * MIB)), 1000, 0), (vec![1500], Some(2250)));
        assert_eq!(thresholds(Schedule::new(Some(64 * MIB)), 42, 0), (vec![], None), "a small state");
        assert_eq!(thresholds(Schedule::new(None), 1000, 0), (vec![], None), "a fixed interval");
    }

    #[test]
    fn small_volume_shortens_the_interval_down_to_the_base() {
        for (disk_mib, interval) in [(3900, 300), (3000, 64), (100, 64)] {
            let mut schedule = Schedule::new(Some(64 * MIB));
            schedule.set_disk_bytes(disk_mib * MIB);
            assert!(schedule.is_scaled(1000 * MIB));
            assert_eq!(thresholds(schedule, 1000, 0).0, [interval]);
        }
    }

    #[test]
    fn work_of_the_machine_keeps_the_base_interval() {
        assert_eq!(thresholds(Schedule::new(Some(64 * MIB)), 1000, 2 * MIB * STEPS_PER_LOG_BYTE).0, [32]);
    }
}
