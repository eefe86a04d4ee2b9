//! Changes of the quota, and disks that report little free space.
//!
//! The measurements are invented, so the leader's reactions are tested for safety and not for the space that they free.

use std::num::NonZeroU64;

use lockstep_engine::Resources;

use super::*;

/// The free segments of disks that are critical, low or only tight, and whether all disks are alike.
const SHORTAGES: [(u64, bool); 4] = [(0, true), (2, true), (2, false), (4, false)];
const AMPLE_BYTES: u64 = 1 << 30;

impl World {
    /// Sets a quota near the size of the state, removes the quota, or changes the space on a disk.
    pub(super) fn squeeze(&mut self) {
        let next = self.random.around(self.plan.second);
        self.schedule(next, WorkloadEvent::Squeeze);
        let target = self.victim();
        let size = self.machine_checker().state_bytes();
        match self.random.below(8) {
            0..5 => {
                let bytes = NonZeroU64::new(self.random.pick(&[0, 0, 1, size, size + 300]));
                self.send_call(0, target, Command::SetQuota { bytes }.into());
            }
            _ if self.workload.low_disk.is_none() => {
                let (segments, affects_all) = self.random.pick(&SHORTAGES);
                self.workload.low_disk = Some(((!affects_all).then_some(target), segments));
            }
            5 => self.workload.low_disk = None,
            _ => {}
        }
    }

    pub(super) fn measure_all(&mut self) {
        self.schedule(SECOND / 4, WorkloadEvent::MeasureAll);
        (0..self.hosts.len()).for_each(|replica| self.schedule(0, WorkloadEvent::Measure { replica }));
        // The clients can finish only without a quota.
        if self.phase != Phase::Chaos && self.plan.machine.is_some() && self.machine_checker().has_explicit_quota() {
            let target = self.victim();
            self.schedule(0, WorkloadEvent::Arrive { target, call: Command::SetQuota { bytes: None }.into() });
        }
    }

    pub(super) fn measure(&mut self, replica: usize) -> Result<(), Violation> {
        if !matches!(self.hosts[replica].state, State::Up { .. }) || self.workload.old_releases.contains(&replica) {
            return Ok(());
        }
        let low = self.workload.low_disk.filter(|(only, _)| only.is_none_or(|only| only == replica));
        let low = if self.phase == Phase::Chaos { low } else { None };
        let resources = Resources {
            memory_bytes: Some(AMPLE_BYTES),
            disk_total_bytes: AMPLE_BYTES,
            disk_free_bytes: low.map_or(AMPLE_BYTES, |(_, segments)| segments * self.plan.segment_bytes),
            // The log's writer is never behind the engine.
            active_segment: u64::MAX,
            spare_segments: 0,
            free_inodes: None,
        };
        self.handle(replica, EngineEvent::Measured(resources))
    }
}
