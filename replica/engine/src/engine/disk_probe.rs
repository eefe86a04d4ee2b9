//! Lets consensus notice a hung disk for which only the leader's execution waits.
//!
//! A leader hands over when its disk fails to sync a block. But it proposes no blocks while its execution is behind,
//! and the execution of a state with files may be behind because of that very disk. The health component replaces such
//! a leader only if its peers report their delays, which those of an earlier release do not. The leader therefore
//! proposes an empty block, the *probe*. A disk that is merely busy syncs it, and the leader stays.

use lockstep_consensus::Moment;
use lockstep_types::Height;
use lockstep_wal::Disk;

use super::Engine;
use crate::consensus::ConsensusView;
use crate::model::Model;

/// The microseconds without progress after which the first probe is due.
const FIRST_PROBE: u64 = 500_000;

/// A time in which the leader's execution has stood still, and may have been waiting for the disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct DiskWait {
    applied: Height,
    since: Moment,
    probe_at: Moment,
    last_probe: Height,
}

impl<D: Disk> Engine<D> {
    /// Proposes a probe if one is due. It needs no timer, because the leader's heartbeats cause polls.
    #[inline]
    pub(super) fn probe_disk(&mut self, now: Moment) {
        let applied = self.execution.applied();
        let is_waiting = self.may_await_disk() && self.model.is_leader();
        // A wait lasts until its probes are applied. Slow blocks would otherwise add probes faster than those are run.
        self.disk_wait.take_if(|wait| applied >= wait.last_probe && (applied != wait.applied || !is_waiting));
        if !is_waiting {
            return;
        }

        let new_wait = DiskWait { applied, since: now, probe_at: now.plus(FIRST_PROBE), last_probe: Height::ZERO };
        let wait = self.disk_wait.get_or_insert(new_wait);
        if now < wait.probe_at {
            return;
        }

        // The wait doubles, so that a long migration does not leave all replicas with a long backlog of probes.
        wait.probe_at = now.plus(now.since(wait.since));
        wait.last_probe = self.model.chain().head().height.next();
        if let (Model::Crash(crash), mut cx) = self.split() {
            crash.propose_empty(now, &mut cx);
        }
    }

    /// Returns whether committed blocks wait for a job that writes the state's files, or for a task that may read them.
    #[inline]
    fn may_await_disk(&self) -> bool {
        let state = self.execution.summary();
        let may_read_files = state.has_spilled && self.execution.is_busy();
        let uses_disk = may_read_files || self.spill.holds_blocks(state);
        // A fenced leader hands over anyway, if another voter can lead.
        uses_disk && self.backlog() > 0 && !self.is_fenced && !self.divergence.is_halted()
    }
}
