//! The interface between the consensus core and its host: the [`Input`] of a step and the [`Effects`] that it requests.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::fmt;

use bytes::Bytes;
use lockstep_types::{Block, BlockRef, Change, Configuration, Digest, Epoch, Height, LogTime, Slot, SnapshotRef, View};

use crate::message::{Envelope, Message};
use crate::reject::Reject;

/// A reading of the replica's monotonic clock, in microseconds since an arbitrary origin.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Moment(u64);

impl Moment {
    /// The deadline of a timer that is not running.
    pub(crate) const NEVER: Moment = Moment(u64::MAX);

    /// Returns the moment `micros` microseconds after the origin.
    pub const fn from_micros(micros: u64) -> Self {
        Moment(micros)
    }

    /// Returns the microseconds since the origin.
    pub const fn as_micros(self) -> u64 {
        self.0
    }

    /// Returns the moment `micros` microseconds later, saturating.
    pub const fn plus(self, micros: u64) -> Moment {
        Moment(self.0.saturating_add(micros))
    }

    /// Returns the microseconds elapsed since `earlier`, or 0 if `earlier` is in the future.
    pub const fn since(self, earlier: Moment) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// The position of a record in the write-ahead log's queue. Numbering starts at 1 after every restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RecordSeq(u64);

impl RecordSeq {
    /// Stands for all records that were durable before the replica started.
    pub const ZERO: RecordSeq = RecordSeq(0);

    /// Returns the position of the next record.
    pub fn next(self) -> RecordSeq {
        RecordSeq(self.0 + 1)
    }

    /// Returns the position as a number.
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl fmt::Display for RecordSeq {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "#{}", self.0)
    }
}

/// An identifier that the host assigns to a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadId(pub u64);

/// An event that the host passes to [`crate::Replica::step`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Input {
    /// Time has passed. The host must step the replica no later than [`crate::Replica::deadline`].
    Tick,
    /// A message from a peer. The core validates it.
    Receive {
        /// The sender, as identified by the transport.
        from: Slot,
        /// The epoch of the sender's newest configuration.
        epoch: Epoch,
        /// The message.
        message: Message,
    },
    /// Proposes a block of commands. Rejected unless [`crate::Replica::can_propose`] is true.
    Propose {
        /// The encoded commands, from [`lockstep_types::block::encode_body`].
        body: Bytes,
        /// The host's wall clock, from which the block's log time is derived.
        wall: LogTime,
        /// Whether the clocks of a quorum have reached `wall`. Otherwise log time approaches it only gradually.
        is_confirmed: bool,
    },
    /// Proposes a membership change in an otherwise empty block, which [`Effects::proposed`] names. The change applies
    /// above that block. It is complete when [`crate::Replica::membership`] reports it as settled.
    Change {
        /// The change.
        change: Change,
        /// The epoch on which the caller based the change. The change is refused if the current epoch differs.
        expected: Epoch,
        /// Members that the host suspects of divergence. They do not count as healthy, however current their logs are.
        suspects: BTreeSet<Slot>,
    },
    /// All records up to and including this one are durable.
    Durable(RecordSeq),
    /// The host has applied blocks to its state machine.
    Applied {
        /// The last applied height. Must not exceed the committed height.
        height: Height,
        /// The rolling execution digest at that height.
        digest: Digest,
    },
    /// Sets the snapshot to offer to peers that need compacted blocks. A quorum must agree on it, and it must be
    /// readable on this replica.
    Offer(Option<SnapshotRef>),
    /// The snapshot requested by [`Effects::install`] is durable, and the host has loaded its state.
    Installed {
        /// The snapshot.
        snapshot: SnapshotRef,
        /// The log time of the snapshot's block.
        log_time: LogTime,
        /// The configuration in force above the snapshot's block.
        configuration: Configuration,
    },
    /// The snapshot requested by [`Effects::install`] could not be fetched.
    InstallFailed,
    /// The chain starts at a snapshot that no record of the log refers to. This must be the first input.
    BaseUnlogged,
    /// Damage to the log had cut these blocks off from the chain, and the host has repaired it.
    Restored {
        /// The blocks. The last one must outrank the head.
        blocks: alloc::boxed::Box<crate::RestoredBlocks>,
        /// The highest of them that is known to be committed, or the genesis.
        committed: BlockRef,
    },
    /// Lets a [suspended](crate::Replica::suspend) replica vote again.
    Resume {
        /// The target of a log recovery that is still in progress.
        target: Option<(View, Height)>,
        /// A view at least as high as any that the replica may have led and forgotten.
        voted: View,
    },
    /// Fences or unfences the replica. The host fences it while its state may have diverged
    /// (`docs/internals/protocol.md#divergence`).
    ///
    /// A fenced replica still replicates and votes, because its log is intact. It confirms no reads, offers no snapshot
    /// and starts no election. It leads only as a last resort, while no other voter can.
    Fence(bool),
    /// The connection from this member has closed, and all its messages have been delivered.
    ///
    /// The connections of a killed process close at once, so this often reveals a dead leader long before the election
    /// timeout. It is only a hint: it starts a pre-vote early, and a quorum must still agree.
    Disconnected(Slot),
    /// This member's disk was rolled back to an older copy, so its votes are discarded
    /// (counterexample "restored-volume"). The host must deliver no further messages from it.
    RolledBack(Slot),
    /// The host is about to compact the log below this height, which a durable snapshot covers.
    ///
    /// The height must be durable and applied. A fenced replica applies nothing and relies on a snapshot that a quorum
    /// of other replicas holds. For such a replica the height must be durable and committed.
    Compact(Height),
    /// Requests a linearizable read. The result arrives in [`Effects::reads`].
    Read(ReadId),
    /// Transfers leadership to another voter.
    HandOver {
        /// The target. `None` selects the voter that is best caught up.
        target: Option<Slot>,
    },
}

/// A record for the write-ahead log. The host must write records in the order in which they are issued.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Record {
    /// A block. It replaces any blocks at its height and above.
    Block(Block),
    /// The chain now starts at this block, because a snapshot of it was installed. A replica that restarts with this
    /// record but without that snapshot must not fall back to the earlier log.
    Base(BlockRef),
    /// An update of the hard state. The newest record of each kind applies.
    HardState(HardState),
}

/// The hard state: the commitments about views that must survive a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum HardState {
    /// The replica voted for this view. It acknowledges no more blocks in lower views.
    Timeout(View),
    /// The replica leads this view. After a restart it does not propose in this view or a lower one
    /// (counterexample "restarted-leader").
    Lead(View),
}

impl fmt::Display for HardState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            HardState::Timeout(view) => write!(f, "hard-state Timeout view={view}"),
            HardState::Lead(view) => write!(f, "hard-state Lead view={view}"),
        }
    }
}

/// The work that one step requests. The host carries it out in the order of the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[must_use]
pub struct Effects {
    /// Messages to send immediately. They do not depend on any pending write.
    pub send: Vec<Envelope>,
    /// Records to append to the write-ahead log, in order, with their positions.
    pub persist: Vec<(RecordSeq, Record)>,
    /// Messages to hold back until the given record is durable.
    pub send_after: Vec<(RecordSeq, Envelope)>,
    /// Ranges of blocks to read from the log and send to lagging peers.
    pub serve: Vec<Serve>,
    /// A snapshot to fetch, and the peer that offered it. The host answers with [`Input::Installed`] or
    /// [`Input::InstallFailed`]. At most one installation is in progress.
    pub install: Option<(Slot, SnapshotRef)>,
    /// The block created by [`Input::Propose`] or [`Input::Change`].
    pub proposed: Option<BlockRef>,
    /// The new commit pointer, if it advanced. The host may apply all blocks up to it, in order.
    pub committed: Option<BlockRef>,
    /// The results of reads.
    pub reads: Vec<(ReadId, ReadOutcome)>,
    /// The reason why the input was rejected, if it was.
    pub rejected: Option<Reject>,
}

/// A request to send the blocks at heights `after + 1 ..= upto` of the current chain in a [`Message::Fetched`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Serve {
    /// The recipient.
    pub to: Slot,
    /// The height below the first block.
    pub after: Height,
    /// The last height. The host may stop earlier to limit the size of the message.
    pub upto: Height,
    /// The commit pointer to include.
    pub committed: BlockRef,
}

/// The result of [`Input::Read`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ReadOutcome {
    /// The host may serve the read once it has applied this height.
    At(Height),
    /// This replica is not the leader, or is fenced. The read must be retried on the leader.
    NotLeader,
}
