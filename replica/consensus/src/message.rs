//! The messages that replicas exchange.

use alloc::vec::Vec;
use core::fmt;

use lockstep_types::{Block, BlockRef, Digest, Epoch, Height, Slot, SnapshotRef, View};

/// An outgoing message. The transport tells the recipient who sent it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Envelope {
    /// The recipient.
    pub to: Slot,
    /// The epoch of the sender's newest configuration.
    pub epoch: Epoch,
    /// The message.
    pub message: Message,
}

/// A consensus message. Its `Display` form fits on one line.
///
/// | Message | Direction | Purpose |
/// |---|---|---|
/// | `Propose`, `Heartbeat` | leader → all members | replication, reads |
/// | `Ack`, `HeartbeatReply` | follower → leader | replication, reads |
/// | `PreCheck`, `PreCheckReply` | voter ↔ all voters | pre-vote |
/// | `HandOver` | leader → all voters | leadership transfer |
/// | `Timeout` | candidate → all voters | view change |
/// | `Fetch`, `Fetched` | lagging replica ↔ any peer | catch-up |
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Message {
    /// A new block that extends the leader's chain.
    Propose {
        /// The leader's view, which is also the block's.
        view: View,
        /// The block.
        block: Block,
        /// The leader's commit pointer.
        committed: BlockRef,
    },
    /// Shows that the leader is alive, and lets followers detect missing blocks.
    Heartbeat {
        /// The leader's view.
        view: View,
        /// The heartbeat round, which increases within the view. Replies confirm the reads that arrived before it.
        round: u64,
        /// The leader's head, or the genesis if the heartbeat may overtake blocks.
        head: BlockRef,
        /// The leader's commit pointer.
        committed: BlockRef,
        /// The highest height that the leader has seen the recipient acknowledge in this view.
        acknowledged: Height,
    },
    /// Confirms that the sender is still in `view`. It implies nothing about the sender's disk.
    HeartbeatReply {
        /// The leader's view.
        view: View,
        /// The round of the heartbeat.
        round: u64,
    },
    /// Acknowledges that a block and all blocks below it are durable on the sender.
    Ack {
        /// The sender's view.
        view: View,
        /// The height of the block.
        height: Height,
        /// The hash of the block. The leader counts the acknowledgement only if the block is on its own chain.
        hash: Digest,
        /// The height that the sender has applied.
        applied: Height,
        /// The rolling execution digest at `applied`.
        digest: Digest,
    },
    /// A pre-vote request: asks whether the recipient would vote for a view change. It changes no state.
    PreCheck {
        /// The proposed view, which is above the sender's current view.
        view: View,
    },
    /// The reply to a pre-vote request. It also lets a replica that is cut off from the leader catch up.
    PreCheckReply {
        /// The view in the request.
        view: View,
        /// True if the sender grants the pre-vote.
        would_leave: bool,
        /// The highest view that the sender knows to have started.
        current: View,
        /// The sender's last durable block. The voter with the best one is nominated as leader.
        head: BlockRef,
        /// The last block that the sender knows to be committed.
        committed: BlockRef,
        /// True if the sender is fenced. Other voters are then preferred as leader.
        fenced: bool,
    },
    /// The leader of `view` asks all voters to vote for `next`. The message depends on no write, so a leader with a
    /// hung disk can send it.
    HandOver {
        /// The sender's view.
        view: View,
        /// The view to enter. Its leader is the target of the transfer.
        next: View,
    },
    /// A vote for `view`. The sender acknowledges no more blocks in lower views. The vote is durable before it is sent.
    Timeout {
        /// The view to enter.
        view: View,
        /// The sender's head. It ranks at least as high as any block that the sender has acknowledged
        /// (counterexample "understated-vote").
        rank: BlockRef,
        /// Heights below `rank` that the sender cannot read. Always empty, because a replica with missing blocks does
        /// not vote.
        faults: Vec<Height>,
        /// True if the sender is fenced. It then leads only if no other voter can.
        fenced: bool,
    },
    /// Requests the blocks that follow a block that the sender has, the anchor.
    Fetch {
        /// The height of the anchor.
        after: Height,
        /// The hash of the anchor.
        anchor: Digest,
        /// The block that the sender wants to reach.
        tip: BlockRef,
    },
    /// The reply to `Fetch`: blocks up to the tip if the sender has it, and otherwise only committed blocks.
    Fetched {
        /// The height of the anchor in the request.
        after: Height,
        /// Consecutive blocks starting at `after + 1`, or the reason why there are none.
        blocks: Result<Vec<Block>, FetchRefusal>,
        /// The sender's commit pointer.
        committed: BlockRef,
    },
}

impl Message {
    /// Returns the highest view round that the recipient might store because of this message.
    pub(crate) fn highest_round(&self) -> Option<u64> {
        match self {
            Message::Propose { view, .. } | Message::Heartbeat { view, .. } | Message::PreCheck { view } => {
                Some(view.round)
            }
            Message::Timeout { view, rank, .. } => Some(view.round.max(rank.view.round)),
            Message::PreCheckReply { view, current, .. } => Some(view.round.max(current.round)),
            Message::HandOver { view, next } => Some(view.round.max(next.round)),
            Message::HeartbeatReply { .. } | Message::Ack { .. } | Message::Fetch { .. } | Message::Fetched { .. } => {
                None
            }
        }
    }
}

/// The reason why a [`Message::Fetch`] returned no blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FetchRefusal {
    /// The sender has a different block at the anchor's height.
    Diverged,
    /// The sender has no blocks to serve above the anchor.
    Nothing,
    /// The sender has compacted its log beyond the anchor and offers a snapshot instead.
    Compacted {
        /// A snapshot that a quorum agrees on. The sender's log continues from its block.
        snapshot: SnapshotRef,
    },
}

impl fmt::Display for FetchRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FetchRefusal::Diverged => f.write_str("diverged"),
            FetchRefusal::Nothing => f.write_str("nothing"),
            FetchRefusal::Compacted { snapshot } => write!(f, "compacted, {snapshot}"),
        }
    }
}

impl fmt::Display for Envelope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "→{} {}", self.to, self.message)
    }
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Message::Propose { view, block, committed } => {
                write!(f, "Propose view={view} block={block} committed={}", committed.height)
            }
            Message::Heartbeat { view, round, head, committed, acknowledged } => {
                write!(
                    f,
                    "Heartbeat view={view} round={round} head={head} committed={} acked={acknowledged}",
                    committed.height
                )
            }
            Message::HeartbeatReply { view, round } => write!(f, "HeartbeatReply view={view} round={round}"),
            Message::Ack { view, height, hash: _, applied, digest: _ } => {
                write!(f, "Ack view={view} height={height} applied={applied}")
            }
            Message::PreCheck { view } => write!(f, "PreCheck view={view}"),
            Message::PreCheckReply { view, would_leave, current, head, committed, fenced } => write!(
                f,
                "PreCheckReply view={view} {} current={current} head={head} committed={}{}",
                if *would_leave { "yes" } else { "no" },
                committed.height,
                if *fenced { " fenced" } else { "" }
            ),
            Message::HandOver { view, next } => write!(f, "HandOver view={view} next={next}"),
            Message::Timeout { view, rank, faults, fenced } => {
                write!(f, "Timeout view={view} rank={rank}{}", if *fenced { " fenced" } else { "" })?;
                if faults.is_empty() { Ok(()) } else { write!(f, " faults={}", faults.len()) }
            }
            Message::Fetch { after, anchor: _, tip } => write!(f, "Fetch after={after} tip={tip}"),
            Message::Fetched { after, blocks: Ok(blocks), committed } => {
                write!(f, "Fetched after={after} blocks={} committed={}", blocks.len(), committed.height)
            }
            Message::Fetched { after, blocks: Err(refusal), committed } => {
                write!(f, "Fetched after={after} {refusal} committed={}", committed.height)
            }
        }
    }
}
