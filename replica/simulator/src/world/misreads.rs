//! Misdirected reads in a running or starting replica. The replica may treat one as corruption, but must never use,
//! serve or write back the wrong data.

use super::*;

/// In a running process, the misdirected read is one of this many next reads.
const READS: u64 = 4;
/// The same limit for a starting process.
const READS_AT_START: u64 = 60;

impl World {
    /// Misdirects one of the victim's next reads, or crashes it and misdirects a read during its next start.
    pub(super) fn misread(&mut self, victim: usize) -> Result<(), Violation> {
        let disk = Arc::clone(&self.hosts[victim].disk);
        if disk.has_misread() || !self.may_be_damaged(victim) || !self.has_quorum_without(victim) {
            return Ok(());
        }
        let at_start =
            self.random.percent(50) && self.checkers.others_form_quorum(victim, &disk, &mut self.counters)?;
        if at_start {
            let power = self.random.percent(50);
            if !self.stop_at_rest(victim, power)? {
                return Ok(());
            }
            // The replica may truncate the part of its log that appears to be corrupt.
            self.checkers.on_log_corrupted(victim, &disk, &mut self.counters)?;
        }
        let after = self.random.below(if at_start { READS_AT_START } else { READS });
        self.trace
            .line(self.now, format_args!("a read of {} will be misdirected after {after} correct ones", slot(victim)));
        self.hosts[victim].disk_faulted = true;
        disk.misread(after, Random::new(self.random.number()));
        Ok(())
    }
}
