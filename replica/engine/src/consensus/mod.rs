//! The interface between the engine and a consensus protocol.
//!
//! A protocol is a state machine without I/O. The engine feeds it one [`Input`] at a time through [`Consensus::step`]
//! and carries out the [`Effects`] that come back. Components cannot step it. They see only the read-only
//! [`ConsensusView`], and they return to the engine any input that they want delivered.
//!
//! [`Protocol`] is one of the two implementations, as the genesis selects. They share the inputs about disks,
//! snapshots, execution and connections. Requests take a different path in each: the crash model forwards commands and
//! read indexes on a single peer's word, and the Byzantine model orders signed frames (`engine/byzantine.rs`).

mod byzantine;
mod crash;

use std::collections::BTreeSet;

use lockstep_consensus::{Chain, Effects, Input, Membership, Moment, RoleName, Standing};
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

    /// Returns whether an [`Input::Propose`] would produce a block now.
    fn can_propose(&self) -> bool;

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

    /// The newest view change vote received from `member`: the view, and the last block that it had acknowledged.
    fn last_vote(&self, member: Slot) -> Option<(View, BlockRef)>;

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

/// A consensus protocol, as the engine drives it.
pub trait Consensus: ConsensusView {
    /// Processes one input. Inputs must arrive in the order in which they happened, and `now` must never decrease.
    fn step(&mut self, now: Moment, input: Input) -> Effects;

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

/// The protocol of a service's fault model.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a process has one")]
pub enum Protocol {
    /// The crash model.
    Crash(CrashConsensus),
    /// The Byzantine model.
    Byzantine(ByzantineConsensus),
}

impl Protocol {
    /// Returns the Byzantine replica, unless the service has the crash model.
    pub(crate) fn bft(&self) -> Option<&lockstep_bft::Replica> {
        if let Protocol::Byzantine(consensus) = self { Some(&consensus.replica) } else { None }
    }

    pub(crate) fn bft_mut(&mut self) -> Option<&mut lockstep_bft::Replica> {
        if let Protocol::Byzantine(consensus) = self { Some(&mut consensus.replica) } else { None }
    }
}

/// Implements methods that call the same method of the selected protocol.
macro_rules! delegate {
    ($(fn $name:ident(&self $(, $argument:ident: $type:ty)*) -> $result:ty;)*) => {$(
        #[inline]
        fn $name(&self $(, $argument: $type)*) -> $result {
            match self {
                Protocol::Crash(consensus) => consensus.$name($($argument),*),
                Protocol::Byzantine(consensus) => consensus.$name($($argument),*),
            }
        }
    )*};
}

impl ConsensusView for Protocol {
    delegate! {
        fn me(&self) -> Slot;
        fn role(&self) -> RoleName;
        fn leader(&self, now: Moment) -> Option<Slot>;
        fn can_propose(&self) -> bool;
        fn chain(&self) -> &Chain;
        fn committed(&self) -> BlockRef;
        fn durable_height(&self) -> Height;
        fn offered_snapshot(&self) -> Option<SnapshotRef>;
        fn membership(&self) -> Membership<'_>;
        fn peers(&self) -> BTreeSet<Slot>;
        fn is_voter(&self, slot: Slot) -> bool;
        fn is_quorum(&self, slots: &BTreeSet<Slot>) -> bool;
        fn acknowledged(&self, member: Slot, now: Moment) -> Option<(Height, bool)>;
        fn last_vote(&self, member: Slot) -> Option<(View, BlockRef)>;
        fn config(&self) -> &Configuration;
    }
}

impl Consensus for Protocol {
    #[inline]
    fn step(&mut self, now: Moment, input: Input) -> Effects {
        match self {
            Protocol::Crash(consensus) => consensus.step(now, input),
            Protocol::Byzantine(consensus) => consensus.step(now, input),
        }
    }

    delegate! {
        fn deadline(&self) -> Moment;
        fn accepts(&self, from: Slot, epoch: Epoch) -> bool;
        fn view(&self) -> View;
        fn is_recovering(&self) -> bool;
        fn is_dispensable(&self) -> bool;
        fn diagnostics(&self, now: Moment) -> Diagnostics;
    }
}
