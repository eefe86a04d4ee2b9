//! The interface between the engine and a consensus protocol.
//!
//! A protocol is a state machine without I/O. The engine feeds it one [`Input`] at a time through [`Consensus::step`]
//! and carries out the [`Effects`] that come back. Components cannot step it. They see only the read-only
//! [`ConsensusView`], and they return to the engine any input that they want delivered.
//!
//! [`CrashConsensus`] implements the interface with the crash-tolerant protocol of `lockstep-consensus`. Apart from
//! creating it at startup, the engine does not depend on that type.
//!
//! The interface hides how blocks are decided. It does not hide the fault model: request forwarding, read indexes and
//! rollback detection each trust a single peer, which is sound only if peers do not lie.

use std::collections::BTreeSet;

use lockstep_consensus::{Chain, Effects, Input, Membership, Moment, Options, Recovered, Replica, RoleName, Standing};
use lockstep_types::{BlockRef, Configuration, Epoch, Height, ServiceId, Slot, SnapshotRef, View};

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

    /// On the leader, the height that `member` has acknowledged and whether it has responded recently.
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

/// The crash-tolerant protocol of `lockstep-consensus`.
#[derive(Debug)]
pub struct CrashConsensus {
    replica: Replica,
    election_timeout: u64,
}

impl CrashConsensus {
    pub(crate) fn start(service: ServiceId, me: Slot, options: Options, recovered: Recovered, now: Moment) -> Self {
        let election_timeout = options.election;
        CrashConsensus { replica: Replica::start(service, me, options, recovered, now), election_timeout }
    }
}

impl ConsensusView for CrashConsensus {
    fn me(&self) -> Slot {
        self.replica.me()
    }

    fn role(&self) -> RoleName {
        self.replica.role()
    }

    #[inline]
    fn leader(&self, now: Moment) -> Option<Slot> {
        match self.replica.leader_heard() {
            Some((contact, _)) if now.since(contact) > self.election_timeout => None,
            Some(_) | None => self.replica.leader(),
        }
    }

    fn can_propose(&self) -> bool {
        self.replica.can_propose()
    }

    fn chain(&self) -> &Chain {
        self.replica.chain()
    }

    fn committed(&self) -> BlockRef {
        self.replica.committed()
    }

    fn durable_height(&self) -> Height {
        self.replica.durable_height()
    }

    fn offered_snapshot(&self) -> Option<SnapshotRef> {
        self.replica.offered()
    }

    fn membership(&self) -> Membership<'_> {
        self.replica.membership()
    }

    fn peers(&self) -> BTreeSet<Slot> {
        self.replica.peers()
    }

    fn is_voter(&self, slot: Slot) -> bool {
        self.replica.is_counted(slot)
    }

    fn is_quorum(&self, slots: &BTreeSet<Slot>) -> bool {
        self.replica.is_quorum(slots)
    }

    fn acknowledged(&self, member: Slot, now: Moment) -> Option<(Height, bool)> {
        self.replica.acknowledged(member, now)
    }

    fn last_vote(&self, member: Slot) -> Option<(View, BlockRef)> {
        self.replica.last_vote(member)
    }
}

impl Consensus for CrashConsensus {
    #[inline]
    fn step(&mut self, now: Moment, input: Input) -> Effects {
        self.replica.step(now, input)
    }

    fn deadline(&self) -> Moment {
        self.replica.deadline()
    }

    fn accepts(&self, from: Slot, epoch: Epoch) -> bool {
        self.replica.accepts_from(from, epoch)
    }

    fn view(&self) -> View {
        self.replica.view()
    }

    fn is_recovering(&self) -> bool {
        self.replica.recovery_target().is_some()
    }

    fn is_dispensable(&self) -> bool {
        self.replica.is_dispensable()
    }

    fn diagnostics(&self, now: Moment) -> Diagnostics {
        Diagnostics {
            standing: self.replica.standing(),
            leader_contact: self.replica.leader_heard(),
            disk_stall: self.replica.disk_hangs_for(now),
        }
    }
}
