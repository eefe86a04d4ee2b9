//! The messages between replicas: those of consensus, and those of the engine's components.

use std::fmt;

use bytes::Bytes;
use lockstep_consensus::{Message, Moment};
use lockstep_proof::Encoding;
use lockstep_types::{Digest, Height, LogTime, Outcome, ReplicaId, SnapshotRef};

use crate::links::Probe;
use crate::rollback::PeerRecord;
use crate::space::SpaceReport;

/// The maximum number of digests in one message, which amounts to 32 KiB.
pub const DIGESTS_MAX: usize = 1024;

/// A message between two replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerMessage {
    /// A consensus message.
    Consensus(Message),
    /// A client's command, for the leader to propose.
    Forward {
        /// The sender's id for the command. A retry uses the same id.
        id: u64,
        /// The command in its canonical encoding.
        command: Bytes,
    },
    /// The reply to a [`PeerMessage::Forward`].
    ForwardReply {
        /// The id of the forwarded command.
        id: u64,
        /// The result.
        result: ForwardResult,
    },
    /// Requests a read index: the height that must be applied before reads that arrived earlier can be answered.
    ReadIndex {
        /// The sender's id for the request.
        id: u64,
    },
    /// The reply to a [`PeerMessage::ReadIndex`].
    ReadIndexReply {
        /// The id of the request.
        id: u64,
        /// The read index. `None` if the sender is not the leader or is fenced.
        height: Option<Height>,
    },
    /// The sender's rollback detection records, including those of itself and of the receiver.
    PeerRecords(Vec<(ReplicaId, PeerRecord)>),
    /// Announces the intact snapshots on the sender's disk.
    Snapshots {
        /// The snapshots, oldest first.
        kept: Vec<SnapshotRef>,
        /// The sender wants the receiver's announcement in return.
        wants_reply: bool,
        /// The sender needs a new snapshot to be taken, because it has no state and finds none to fetch, or because it
        /// has damaged files to replace.
        wants_snapshot: bool,
    },
    /// Answers a [`PeerMessage::Snapshots`] that wants a snapshot. The receiver may hear too few peers to learn of an
    /// agreement from their announcements. An older release takes this for an announcement.
    Offer {
        /// The intact snapshots on the sender's disk, oldest first.
        kept: Vec<SnapshotRef>,
        /// The newest snapshots that a quorum has agreed on, whether or not the sender has them. There is at least one.
        agreed: Vec<SnapshotRef>,
    },
    /// Requests a manifest or a chunk.
    FetchChunk {
        /// The digest of the manifest or the chunk.
        digest: Digest,
    },
    /// The reply to a [`PeerMessage::FetchChunk`].
    Chunk {
        /// The requested digest.
        digest: Digest,
        /// The manifest or the chunk. `None` if the sender cannot serve it.
        bytes: Option<Bytes>,
    },
    /// Requests a block that the sender's log has lost.
    FetchBlock {
        /// The block's height, which is above zero.
        height: Height,
        /// The block's hash.
        hash: Digest,
    },
    /// The reply to a [`PeerMessage::FetchBlock`]. In the Byzantine model it is only the refusal, because the block
    /// comes in a [`PeerMessage::Byzantine`], whose certificate the receiving host verifies.
    Block {
        /// The requested hash.
        hash: Digest,
        /// The encoded block. `None` if the sender has no intact copy.
        bytes: Option<Bytes>,
    },
    /// The sender's rolling execution digests at consecutive heights.
    Digests {
        /// The sender's generation. It increases whenever the sender's state is rebuilt, which invalidates its earlier
        /// digests.
        generation: u64,
        /// The height of the first digest. Zero means that the sender has no state to compare.
        first: Height,
        /// At most [`DIGESTS_MAX`] digests.
        digests: Vec<Digest>,
        /// Acknowledges the receiver's digests: the receiver's generation, and the height up to which the sender has
        /// them.
        acknowledged: (u64, Height),
    },
    /// Requests the writes of a block, to find the key on which two executions differ.
    FetchWrites {
        /// The block's height.
        height: Height,
    },
    /// The reply to a [`PeerMessage::FetchWrites`].
    Writes {
        /// The block's height.
        height: Height,
        /// A prefix of the block's canonically encoded writes. `None` if they are not available.
        writes: Option<Bytes>,
    },
    /// The sender's report on its memory and its disk. It is sent only to peers that support quotas.
    Space(SpaceReport),
    /// The sender's time of day. It is sent only to peers that support feature level 5.
    Clock(LogTime),
    /// An encoded [`lockstep_bft::Message`]. The receiving host verifies it and passes it in as
    /// [`Event::Verified`](crate::Event::Verified).
    Byzantine(Bytes),
    /// Measures the link. It is sent only on the express lane.
    Probe(Probe),
    /// Follows all earlier messages on the ordered lane. It is sent only to peers that have an express lane.
    Marker {
        /// The sender's clock, as in the probe that it sent at the same time.
        sent: Moment,
        /// Bytes that only load the link.
        padding: Bytes,
    },
}

impl PeerMessage {
    /// Estimates the encoded size.
    #[inline]
    pub fn size(&self) -> usize {
        const FIELDS: usize = 256;
        let payload = match self {
            PeerMessage::Consensus(Message::Propose { block, .. }) => block.body().len(),
            PeerMessage::Consensus(Message::Fetched { blocks: Ok(blocks), .. }) => {
                blocks.iter().map(|block| FIELDS + block.body().len()).sum()
            }
            PeerMessage::Consensus(Message::Timeout { faults, .. }) => 8 * faults.len(),
            PeerMessage::Consensus(_) => 0,
            PeerMessage::Forward { command, .. } => command.len(),
            PeerMessage::ForwardReply { result, .. } => match result {
                ForwardResult::Outcome(Outcome::Replied { reply })
                | ForwardResult::Recalled(Outcome::Replied { reply }) => reply.len(),
                _ => 0,
            },
            PeerMessage::Chunk { bytes, .. } | PeerMessage::Block { bytes, .. } => bytes.as_ref().map_or(0, Bytes::len),
            PeerMessage::Snapshots { kept, .. } => 128 * kept.len(),
            PeerMessage::Offer { kept, agreed } => 128 * (kept.len() + agreed.len()),
            PeerMessage::PeerRecords(records) => 160 * records.len(),
            PeerMessage::Digests { digests, .. } => 32 * digests.len(),
            PeerMessage::Writes { writes, .. } => writes.as_ref().map_or(0, Bytes::len),
            PeerMessage::ReadIndex { .. }
            | PeerMessage::ReadIndexReply { .. }
            | PeerMessage::FetchChunk { .. }
            | PeerMessage::FetchBlock { .. }
            | PeerMessage::FetchWrites { .. }
            | PeerMessage::Clock(_)
            | PeerMessage::Probe(_)
            | PeerMessage::Space(_) => 0,
            PeerMessage::Byzantine(bytes) | PeerMessage::Marker { padding: bytes, .. } => bytes.len(),
        };
        FIELDS + payload
    }
}

/// The result of a forwarded command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ForwardResult {
    /// The command was committed and applied.
    Outcome(Outcome),
    /// The same, and its idempotency key already had this result.
    Recalled(Outcome),
    /// This attempt will never commit, because its receiver is not the leader or its block was replaced.
    NotLeader,
    /// The command was proposed, but its outcome is unknown.
    Unknown,
    /// This attempt was not proposed, because the leader's queue is full.
    Overloaded,
}

impl fmt::Display for PeerMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PeerMessage::Consensus(message) => message.fmt(f),
            PeerMessage::Byzantine(bytes) => match lockstep_bft::Message::decode(bytes.clone()) {
                Ok(message) => message.fmt(f),
                Err(error) => write!(f, "malformed Byzantine message: {error}"),
            },
            PeerMessage::Forward { id, command } => write!(f, "Forward id={id} {}B", command.len()),
            PeerMessage::ForwardReply {
                id,
                result: ForwardResult::Outcome(outcome) | ForwardResult::Recalled(outcome),
            } => {
                write!(f, "ForwardReply id={id} {outcome}")
            }
            PeerMessage::ForwardReply { id, result } => write!(f, "ForwardReply id={id} {result:?}"),
            PeerMessage::ReadIndex { id } => write!(f, "ReadIndex id={id}"),
            PeerMessage::ReadIndexReply { id, height: Some(height) } => {
                write!(f, "ReadIndexReply id={id} height={height}")
            }
            PeerMessage::ReadIndexReply { id, height: None } => write!(f, "ReadIndexReply id={id} not leader"),
            PeerMessage::PeerRecords(records) => {
                write!(f, "PeerRecords")?;
                records.iter().try_for_each(|(replica, record)| write!(f, " {replica} {}", record.observed))
            }
            PeerMessage::Snapshots { kept, wants_reply, wants_snapshot } => {
                write!(f, "Snapshots")?;
                for snapshot in kept {
                    write!(f, " {}", snapshot.block)?;
                }
                if *wants_reply {
                    f.write_str(" wants-reply")?;
                }
                if *wants_snapshot {
                    f.write_str(" wants-snapshot")?;
                }
                Ok(())
            }
            PeerMessage::Offer { agreed, .. } => {
                write!(f, "Offer")?;
                agreed.iter().try_for_each(|snapshot| write!(f, " {}", snapshot.block))
            }
            PeerMessage::FetchChunk { digest } => write!(f, "FetchChunk {digest}"),
            PeerMessage::Chunk { digest, bytes: Some(bytes) } => write!(f, "Chunk {digest} {}B", bytes.len()),
            PeerMessage::Chunk { digest, bytes: None } => write!(f, "Chunk {digest} missing"),
            PeerMessage::FetchBlock { height, hash } => write!(f, "FetchBlock {height} {hash}"),
            PeerMessage::Block { hash, bytes: Some(bytes) } => write!(f, "Block {hash} {}B", bytes.len()),
            PeerMessage::Block { hash, bytes: None } => write!(f, "Block {hash} missing"),
            PeerMessage::Digests { generation, first, digests, acknowledged: (ack_generation, ack_height) } => {
                write!(
                    f,
                    "Digests gen={generation} {first}+{} ack={ack_height} ack_gen={ack_generation}",
                    digests.len()
                )
            }
            PeerMessage::FetchWrites { height } => write!(f, "FetchWrites {height}"),
            PeerMessage::Writes { height, writes: Some(writes) } => write!(f, "Writes {height} {}B", writes.len()),
            PeerMessage::Writes { height, writes: None } => write!(f, "Writes {height} unavailable"),
            PeerMessage::Probe(Probe { sent, lag, .. }) => write!(f, "Probe {} lag={lag}us", sent.as_micros()),
            PeerMessage::Marker { sent, padding } => write!(f, "Marker {} {}B", sent.as_micros(), padding.len()),
            PeerMessage::Clock(time) => write!(f, "Clock {time}"),
            PeerMessage::Space(SpaceReport { capacity, writable_bytes, level, .. }) => {
                write!(f, "Space capacity={}B writable={writable_bytes}B {level:?}", capacity.state_bytes)
            }
        }
    }
}
