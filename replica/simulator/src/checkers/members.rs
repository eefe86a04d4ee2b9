//! Who the members are, worked out from the changes that were asked for and the blocks that were executed. PROTOCOL §5.

use lockstep_engine::MembershipStatus;
use lockstep_types::{Change, Epoch, Height, ReplicaId, View};

use super::{Checkers, Violation, index, require, slot};

const PROPERTY: &str = "membership is the last committed one";

impl Checkers {
    /// The leader of this view put a change into its block of this height.
    pub fn proposes_change(&mut self, height: Height, view: View, change: Change) {
        self.changes.insert((height, view), change);
    }

    /// What a replica calls committed has every change up to what it has `applied`, and none that the log lacks. `born`: the first voters.
    pub fn check_members(
        &self,
        replica: usize,
        applied: Height,
        born: &[ReplicaId],
        said: &MembershipStatus,
    ) -> Result<(), Violation> {
        // A chain may prove a change before anybody executes it. This replica is asked again when it does.
        if said.height > self.height() {
            return Ok(());
        }
        let upto = said.height.max(applied);
        // By slot: who has it, and whether it votes.
        let mut members: Vec<Option<(ReplicaId, bool)>> = born.iter().map(|id| Some((*id, true))).collect();
        let mut epoch = Epoch::FIRST.get();
        for change in self.committed_changes(upto) {
            epoch += 1;
            match change {
                Change::AddStandby { replica } => members.push(Some((replica, false))),
                Change::Promote { slot } => members[slot.get() as usize - 1].iter_mut().for_each(|it| it.1 = true),
                Change::Remove { slot } => members[slot.get() as usize - 1] = None,
            }
        }
        let config = &said.committed;
        let theirs =
            (0..members.len()).map(slot).map(|slot| Some((config.member(slot)?, config.voter(slot).is_some())));
        require!(
            config.epoch().get() == epoch
                && theirs.eq(members.iter().copied())
                && config.members().count() == members.iter().flatten().count(),
            PROPERTY,
            "{} has {config}, and the log up to {upto} gives epoch {epoch} with {members:?}",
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
