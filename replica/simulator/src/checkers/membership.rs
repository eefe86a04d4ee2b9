//! Membership checks. The expected configuration is computed from the proposed changes and the applied blocks.
//!
//! See `docs/internals/protocol.md#membership`.

use lockstep_engine::MembershipStatus;
use lockstep_types::{Change, Epoch, Height, ReplicaId, View};

use super::{Checkers, Violation, require, slot};

const PROPERTY: &str = "membership matches the log";

impl Checkers {
    /// Records that the leader of `view` proposed a membership change at `height`.
    pub fn on_change_proposed(&mut self, height: Height, view: View, change: Change) {
        self.changes.insert((height, view), change);
    }

    /// Checks that a replica's committed configuration includes every change up to `applied`, and no change that is
    /// missing from the log.
    pub fn check_members(
        &self,
        replica: usize,
        applied: Height,
        genesis_voters: &[ReplicaId],
        status: &MembershipStatus,
    ) -> Result<(), Violation> {
        // A chain can prove a change before any replica applies it. This check runs again when this replica applies it.
        if status.height > self.height() {
            return Ok(());
        }
        let upto = status.height.max(applied);
        // For each slot, its member and whether that member votes.
        let mut members: Vec<Option<(ReplicaId, bool)>> = genesis_voters.iter().map(|id| Some((*id, true))).collect();
        let mut epoch = Epoch::FIRST.get();
        for change in self.committed_changes(upto) {
            epoch += 1;
            match change {
                Change::AddStandby { replica } => members.push(Some((replica, false))),
                Change::Promote { slot } => {
                    if let Some((_, votes)) = &mut members[slot.get() as usize - 1] {
                        *votes = true;
                    }
                }
                Change::Remove { slot } => members[slot.get() as usize - 1] = None,
            }
        }
        let config = &status.committed;
        let reported_member = |slot| {
            let id = config.member(slot)?;
            Some((id, config.voter(slot).is_some()))
        };
        let reported = (0..members.len()).map(slot).map(reported_member);
        let has_expected_members = reported.eq(members.iter().copied());
        let has_no_others = config.members().count() == members.iter().flatten().count();
        require!(
            config.epoch().get() == epoch && has_expected_members && has_no_others,
            PROPERTY,
            "{} has {config}, but the log up to {upto} gives epoch {epoch} with {members:?}",
            slot(replica)
        );
        Ok(())
    }

    /// Returns the changes up to a height whose blocks were applied, and not replaced by another view's.
    fn committed_changes(&self, upto: Height) -> Vec<Change> {
        let mut committed = Vec::new();
        for (&(height, view), change) in &self.changes {
            let is_applied = self.applied_at(height).is_some_and(|entry| entry.block.view == view);
            if height <= upto && is_applied {
                committed.push(*change);
            }
        }
        committed
    }
}
