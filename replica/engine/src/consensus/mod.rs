//! The read-only view of a consensus protocol, which is all that the shared components see of it.
//!
//! A component that acts on one peer's word takes [`CrashConsensus`] in place of the view. A Byzantine engine has no
//! value of that type, so it cannot call such a component.

mod byzantine;
mod crash;

use std::collections::BTreeSet;

use lockstep_consensus::{Chain, Membership, Moment, RoleName, Standing};
use lockstep_types::{BlockRef, Configuration, Epoch, Height, Slot, SnapshotRef, View};

pub use byzantine::ByzantineConsensus;
pub use crash::CrashConsensus;

/// The consensus state that components may read.
pub trait ConsensusView {
    /// The slot of this replica.
    fn me(&self) -> Slot;

    /// The role of this replica in the current view.
    fn role(&self) -> RoleName;

    /// The leader, if it is this replica or has been heard from within the election timeout.
    fn leader(&self, now: Moment) -> Option<Slot>;

    /// The chain of blocks from the log base to the head, with its configurations.
    fn chain(&self) -> &Chain;

    /// The last block that is known to be committed.
    fn committed(&self) -> BlockRef;

    /// The height up to which the chain is durable on this replica.
    fn durable_height(&self) -> Height;

    /// The snapshot that is offered to peers whose next block has been compacted.
    fn offered_snapshot(&self) -> Option<SnapshotRef>;

    /// The newest configuration that is known to be committed.
    fn membership(&self) -> Membership<'_>;

    /// The other members, including those whose removal is not settled yet.
    fn peers(&self) -> BTreeSet<Slot>;

    /// Returns whether `slot` votes in any configuration from the last committed one on.
    fn is_voter(&self, slot: Slot) -> bool;

    /// Returns whether `slots` are a quorum of every configuration from the last committed one on.
    fn is_quorum(&self, slots: &BTreeSet<Slot>) -> bool;

    /// The height that `member` has acknowledged and whether it has responded recently. In the crash model, only the
    /// leader knows this.
    fn acknowledged(&self, member: Slot, now: Moment) -> Option<(Height, bool)>;

    /// The latest time for the next step.
    fn deadline(&self) -> Moment;

    /// Returns whether messages from `from`, sent in `epoch`, come from a member.
    fn accepts(&self, from: Slot, epoch: Epoch) -> bool;

    /// The current view.
    fn view(&self) -> View;

    /// Returns whether this replica lost acknowledged blocks and has not yet fetched them again.
    fn is_recovering(&self) -> bool;

    /// Returns whether the other voters form a quorum without this replica.
    fn is_dispensable(&self) -> bool;

    /// Details for status reports.
    fn diagnostics(&self, now: Moment) -> Diagnostics;

    /// Returns whether this replica is the leader.
    fn is_leader(&self) -> bool {
        self.role() == RoleName::Leader
    }

    /// The newest configuration on the chain, which may not be committed yet.
    fn config(&self) -> &Configuration {
        self.chain().newest()
    }

    /// The height up to which the log has been compacted.
    fn log_base(&self) -> Height {
        self.chain().base().height
    }
}

/// Consensus state that is used only to report status and readiness.
#[derive(Clone, Copy, Debug)]
pub struct Diagnostics {
    /// The membership state of this replica, according to its own chain.
    pub standing: Standing,
    /// On a follower, the time of the leader's last message and the leader's head at that time.
    pub leader_contact: Option<(Moment, BlockRef)>,
    /// If the disk is stalled, the microseconds that the oldest unfinished write has taken so far.
    pub disk_stall: Option<u64>,
}
