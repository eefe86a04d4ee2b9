//! Disks that give errors. A process ends then, since nobody knows what is there; the next one reads it.

use std::fmt::Display;

use super::*;
use crate::disk::Failing;

/// The call of a running process that fails is one of the next so many.
pub(super) const CALLS: u64 = 40;

impl World {
    /// One of the next `calls` to this disk fails, or all from there on, or there is no room for new files.
    pub(super) fn fail_disk(&mut self, victim: usize, calls: u64) {
        let failing = match self.random.below(100) {
            0..25 => Failing::Full,
            25..40 => Failing::All(self.random.below(calls)),
            _ => Failing::Call(self.random.below(calls)),
        };
        self.trace.line(self.now, format_args!("disk of {} fails: {failing:?}", slot(victim)));
        let random = Random::new(self.random.number());
        self.hosts[victim].disk_harmed = true;
        self.hosts[victim].disk.fail(failing, random);
    }

    /// A process cannot go on without its disk.
    pub(super) fn stop(&mut self, replica: usize, error: &dyn Display) -> Result<(), Violation> {
        let failed = self.hosts[replica].disk.explains(error);
        require!(failed, "a sound disk is written and read", "{}: {error}", slot(replica));
        self.counters.add(Kind::DiskFailed);
        self.trace.line(self.now, format_args!("{} stops: {error}", slot(replica)));
        self.end(replica, false)
    }

    /// A start found its disk failing. Somebody starts it again.
    pub(super) fn start_failed(&mut self, replica: usize, error: &StartError) {
        self.counters.add(Kind::StartFailed);
        let mended = self.random.percent(MAKES_ROOM);
        self.does_not_start(replica, error);
        if mended {
            self.hosts[replica].disk.heal();
        }
        let downtime = self.random.around(self.plan.downtime);
        self.after(downtime, Event::Restart { replica });
    }
}
