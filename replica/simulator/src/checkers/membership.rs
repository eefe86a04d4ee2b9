//! Membership checks. The expected configuration is computed from the proposed changes and the applied blocks.
//!
//! See `docs/internals/protocol.md#membership`.

use lockstep_engine::MembershipStatus;
use lockstep_types::{Change, Epoch, Height, ReplicaId, View};

use super::{Checkers, Violation, index, require, slot};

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
                    members[slot.get() as usize - 1].iter_mut().for_each(|member| member.1 = true)
                }
                Change::Remove { slot } => members[slot.get() as usize - 1] = None,
            }
        }
        let config = &status.committed;
        let reported =
            (0..members.len()).map(slot).map(|slot| Some((config.member(slot)?, config.voter(slot).is_some())));
        require!(
            config.epoch().get() == epoch
                && reported.eq(members.iter().copied())
                && config.members().count() == members.iter().flatten().count(),
            PROPERTY,
            "{} has {config}, but the log up to {upto} gives epoch {epoch} with {members:?}",
            slot(replica)
        );
        Ok(())
    }

    fn committed_changes(&self, upto: Height) -> impl Iterator<Item = Change> {
        let view_at = |height| Some(self.log.get(index(height)?)?.block.view);
        let is_committed = move |(height, view): (Height, View)| height <= upto && view_at(height) == Some(view);
        self.changes.iter().filter(move |(block, _)| is_committed(**block)).map(|(_, change)| *change)
    }
}
