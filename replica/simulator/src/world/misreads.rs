//! Reads that go astray, while a replica runs or starts. What it makes of one is as if that had rotted; nothing wrong may be believed,
//! served or written back.

use super::*;

/// The read that goes astray is one of the next so many of a process that runs.
const READS: u64 = 4;
/// And of one that starts.
const READS_OF_A_START: u64 = 60;

impl World {
    /// One of the next reads of a replica goes astray; or its power fails, and one of those of its next start does.
    pub(super) fn misread(&mut self, victim: usize) -> Result<(), Violation> {
        let disk = Arc::clone(&self.hosts[victim].disk);
        if disk.has_misread() || !self.may_be_damaged(victim) || !self.is_spare(victim) {
            return Ok(());
        }
        let at_start = self.random.percent(50) && self.checkers.is_dispensable(victim, &disk, &mut self.counters)?;
        if at_start {
            if !self.cut_power_at_rest(victim)? {
                return Ok(());
            }
            // It may let go of what it takes for damaged.
            self.checkers.rots(victim, &disk, &mut self.counters)?;
        }
        let after = self.random.below(if at_start { READS_OF_A_START } else { READS });
        self.trace.line(self.now, format_args!("a read of {} will go astray, after {after} others", slot(victim)));
        self.hosts[victim].disk_harmed = true;
        disk.misread(after, Random::new(self.random.number()));
        Ok(())
    }
}
