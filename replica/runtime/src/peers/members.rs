//! The set of replicas that may open a peer stream: the members that this replica knows, and members from newer
//! configurations that it has not seen yet.

use std::collections::BTreeMap;

use lockstep_engine::MembershipStatus;
use lockstep_types::{Configuration, Epoch, ReplicaId, ServiceId, Slot};

use crate::peers::HelloError;

/// The members of both the newest configuration in the log and the newest committed one.
#[derive(Clone, Debug)]
pub(crate) struct Members {
    newest: Configuration,
    /// The epoch and the next free slot of the newest committed configuration. An uncommitted change may be replaced,
    /// and its slot assigned to another replica.
    committed: (Epoch, Slot),
    /// The members of `newest`, and those whose removal is not committed yet.
    slots: BTreeMap<ReplicaId, Slot>,
    /// Whether the newest configuration is settled.
    is_settled: bool,
}

impl Members {
    pub fn of(newest: Configuration) -> Self {
        let slots = newest.members().map(|(slot, replica)| (replica, slot)).collect();
        Members { committed: (newest.epoch(), newest.next_slot()), newest, slots, is_settled: true }
    }

    /// Builds the set from the engine's status. A member stays in it until its removal is committed.
    pub fn from_status(membership: &MembershipStatus) -> Self {
        let mut members = Members::of(membership.newest.clone());
        let removing = membership.committed.members().filter(|(slot, _)| membership.newest.member(*slot).is_none());
        members.slots.extend(removing.map(|(slot, replica)| (replica, slot)));
        members.committed = (membership.committed.epoch(), membership.committed.next_slot());
        members.is_settled = membership.settled && membership.committed.epoch() == membership.newest.epoch();
        members
    }

    /// Returns whether a slot's member was removed, and no election can need its vote any more.
    pub fn has_dismissed(&self, slot: Slot) -> bool {
        self.is_settled && self.newest.is_removed(slot)
    }

    pub fn newest(&self) -> &Configuration {
        &self.newest
    }

    /// Returns the slots of all members.
    pub fn slots(&self) -> impl Iterator<Item = Slot> {
        self.slots.values().copied()
    }

    /// Returns whether these members are too old to know who holds `slot` in the configuration of `epoch`.
    ///
    /// A damaged log can take the holder back to an epoch before the change that added it. That it `has_had_blocks`
    /// then shows that it was added, because only members are sent any.
    pub fn predate(&self, slot: Slot, epoch: Epoch, has_had_blocks: bool) -> bool {
        let (committed_epoch, next_slot) = self.committed;
        let is_unassigned = slot >= next_slot;
        let was_added_later = epoch > committed_epoch || has_had_blocks;
        is_unassigned && was_added_later
    }

    /// Returns the slot of a member.
    ///
    /// # Errors
    /// The replica was removed, or is unknown.
    pub fn slot_of(&self, service: ServiceId, replica: ReplicaId) -> Result<Slot, HelloError> {
        if let Some(slot) = self.slots.get(&replica) {
            return Ok(*slot);
        }
        if let Some((slot, _)) = self.newest.removed().iter().find(|(_, removed)| **removed == replica) {
            return Err(HelloError::Removed { replica, slot: *slot, service });
        }
        Err(HelloError::NotMember { replica, service })
    }
}
