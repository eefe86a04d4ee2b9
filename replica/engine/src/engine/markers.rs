//! The snapshots that a Byzantine leader asks for with a *marker* in its block.
//!
//! One member's request must be enough for a marker, because one correct member may need a snapshot to repair its files
//! or its state. Faulty members can therefore cause snapshots, but that must not erase the certified blocks. Unless a
//! replica has a reason of its own for such a snapshot, it treats it as *extra*: it writes and serves the snapshot, and
//! does not compact its log for it.

use lockstep_consensus::Moment;
use lockstep_proof::Body;
use lockstep_types::{Block, Outcome};
use lockstep_wal::Disk;

use super::Engine;
use crate::consensus::ConsensusView;
use crate::model::Model;

fn has_marker(block: &Block) -> bool {
    Body::from_bytes(block.body()).is_ok_and(|body| body.snapshot)
}

impl<D: Disk> Engine<D> {
    /// Prepares for the compaction that may follow the snapshot of `block`. It does nothing in the crash model.
    pub(super) fn before_snapshot_point(&mut self, now: Moment, block: &Block, outcomes: &[Outcome], interval: u64) {
        let (Model::Byzantine(byzantine), mut cx) = self.split() else { return };
        byzantine.repeat_history(&mut cx);

        // Any further request in the block is the admin's.
        let requests = outcomes.iter().filter(|outcome| matches!(outcome, Outcome::SnapshotPoint { .. })).count();
        let is_only_marker = requests == 1 && has_marker(block);
        if !is_only_marker {
            return;
        }
        let has_own_reason = self.wants_snapshots(now) || self.snapshots.has_interval_passed(interval);
        if !has_own_reason {
            self.snapshots.set_extra(block.height());
        }
    }

    /// Finds the snapshots that may have been extra before a restart.
    pub(super) fn find_extra_snapshots(&mut self) {
        let head = self.model.chain().head().height;
        let mut height = self.model.log_base();
        while let Some((_, snapshot)) = self.snapshots.catalog().snapshot_above(height) {
            height = snapshot.height();
            let may_have_marker = self.is_byzantine() && height <= head;
            if may_have_marker && self.log.block(height).is_ok_and(|block| has_marker(&block)) {
                self.snapshots.set_extra(height);
            }
        }
    }

    /// Returns whether a member's request needs no pause. Its disk may be filling up, and if it lies, the snapshot
    /// costs no more than the log since the last one did.
    pub(super) fn has_log_outgrown_snapshot(&self) -> bool {
        let cost = self.execution.summary().stats.snapshot_bytes.max(self.space.segment_bytes());
        self.is_byzantine() && self.snapshots.has_log_grown_by(cost)
    }
}
