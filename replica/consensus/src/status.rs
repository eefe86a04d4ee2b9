//! Read-only accessors for the host.

use lockstep_types::{BlockRef, Height, Slot, SnapshotRef, View};

use crate::chain::Chain;
use crate::effects::Moment;
use crate::follower::FollowerState;
use crate::replica::{Replica, Role, RoleName};

impl Replica {
    /// Returns this replica's slot.
    pub fn me(&self) -> Slot {
        self.me
    }

    /// Returns the current view.
    pub fn view(&self) -> View {
        self.view
    }

    /// Returns the last block of the chain.
    pub fn head(&self) -> BlockRef {
        self.chain.head()
    }

    /// Returns the last block known to be committed.
    pub fn committed(&self) -> BlockRef {
        self.committed
    }

    /// Returns the chain.
    pub fn chain(&self) -> &Chain {
        &self.chain
    }

    /// Returns the snapshot that is offered to lagging peers.
    pub fn offered(&self) -> Option<SnapshotRef> {
        self.offer
    }

    /// Returns the role in the current view.
    pub fn role(&self) -> RoleName {
        match &self.role {
            Role::Follower(_) => RoleName::Follower,
            Role::Candidate(_) => RoleName::Candidate,
            Role::Leader(_) => RoleName::Leader,
        }
    }

    /// Returns the leader of the current view. A follower knows the leader only if it has heard from it, and the
    /// connection has not closed since.
    pub fn leader(&self) -> Option<Slot> {
        match &self.role {
            Role::Leader(_) => Some(self.me),
            Role::Follower(FollowerState { heard_at: Some(_), disconnected_at: None, .. }) => Some(self.view.leader),
            Role::Follower(_) | Role::Candidate(_) => None,
        }
    }

    /// On a follower, returns when the leader was last heard from and the leader's head.
    pub fn leader_heard(&self) -> Option<(Moment, BlockRef)> {
        match &self.role {
            Role::Follower(follower) => follower.heard_at.zip(follower.leader_head),
            Role::Candidate(_) | Role::Leader(_) => None,
        }
    }

    /// Returns the highest vote received from `member` since startup: the view and the member's head.
    pub fn last_vote(&self, member: Slot) -> Option<(View, BlockRef)> {
        self.peer_votes.get(&member).copied()
    }

    /// On the leader, returns the height that `member` has acknowledged, and whether it has responded within the
    /// election timeout.
    pub fn acknowledged(&self, member: Slot, now: Moment) -> Option<(Height, bool)> {
        match &self.role {
            Role::Leader(_) if member == self.me => Some((self.durable_height(), true)),
            Role::Leader(leader) => leader.acknowledged(member, now, self.timing.election),
            Role::Follower(_) | Role::Candidate(_) => None,
        }
    }
}
