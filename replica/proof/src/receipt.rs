//! Statements about the execution of a block, and the receipts that prove replies with them.
//!
//! A receipt's tree has one leaf for each request, not for each session. The replies to one frame are adjacent and
//! share a path, and large ones can be split over several receipts.

use std::ops::Range;

use lockstep_types::codec::{Reader, Writer};
use lockstep_types::{Configuration, DecodeError, Digest, Epoch, Height, Outcome, ServiceId, planted};

use crate::merkle::{self, Tree};
use crate::signature::signed_digest;
use crate::{Check, Encoding, FRAME_REQUESTS_MAX, Frame, ProofError, Signature, Signed, Signer};

/// The size of the replies at which a receipt is full. Its last reply may exceed it.
pub const RECEIPT_BYTES_TARGET: usize = 256 << 10;
/// The longest path: two nodes on each level of a tree with up to 2¹⁶ leaves.
const PATH_MAX: usize = 32;

/// What a voter signs after it has executed a block. All correct voters sign the same statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[expect(clippy::exhaustive_structs, reason = "released")]
pub struct Statement {
    /// The epoch of the block. Only the voters of this epoch count.
    pub epoch: Epoch,
    /// The height of the block.
    pub height: Height,
    /// The hash of the block.
    pub block: Digest,
    /// The rolling execution digest after the block.
    pub execution: Digest,
    /// The Merkle root of the replies.
    pub replies: Digest,
    /// The number of replies.
    pub reply_count: u32,
}

impl Statement {
    /// Signs the statement.
    pub fn sign(self, service: ServiceId, signer: &dyn Signer) -> SignedStatement {
        SignedStatement { statement: self, signature: signer.sign(&self.digest(service)) }
    }

    fn digest(&self, service: ServiceId) -> Digest {
        signed_digest("lockstep statement", service, &self.encode())
    }
}

impl Encoding for Statement {
    fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.u64(self.epoch.get()).height(self.height).raw(self.block.as_bytes());
        out.raw(self.execution.as_bytes()).raw(self.replies.as_bytes()).u32(self.reply_count)
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Statement {
            epoch: reader.epoch("statement epoch")?,
            height: reader.height("statement height")?,
            block: reader.digest("block hash")?,
            execution: reader.digest("execution digest")?,
            replies: reader.digest("reply root")?,
            reply_count: reader.u32("reply count")?,
        })
    }
}

/// A statement with one voter's signature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "released")]
pub struct SignedStatement {
    /// The statement.
    pub statement: Statement,
    /// The signature.
    pub signature: Signature,
}

impl Signed for SignedStatement {
    fn collect_checks(&self, service: ServiceId, checks: &mut Vec<Check>) {
        checks.push(Check { digest: self.statement.digest(service), signature: self.signature });
    }
}

impl Encoding for SignedStatement {
    fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        self.signature.write(self.statement.write(out))
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(SignedStatement { statement: Statement::read(reader)?, signature: Signature::read(reader)? })
    }
}

/// The outcome of one request.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "released")]
pub struct Reply {
    /// The digest of the encoded [`Request`](crate::Request).
    pub request: Digest,
    /// The outcome.
    pub outcome: Outcome,
}

impl Reply {
    /// Returns the leaf for the reply to request number `index` of a frame.
    fn leaf(&self, frame: Digest, index: usize) -> Digest {
        let mut out = Writer::with_capacity(128);
        out.u8(merkle::LEAF).raw(frame.as_bytes()).u64(index as u64).raw(self.request.as_bytes());
        self.outcome.write(&mut out);
        Digest::of(&out.finish())
    }

    fn bytes(&self) -> usize {
        match &self.outcome {
            Outcome::Replied { reply } => reply.len(),
            Outcome::Failed { failure } => failure.detail.len(),
            _ => 0,
        }
    }
}

/// Proves the replies to consecutive requests of one frame.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::exhaustive_structs, reason = "released")]
pub struct Receipt {
    /// The statement about the block that contains the frame.
    pub statement: Statement,
    /// The signatures of exactly a quorum or exactly f+1 voters, in the order of their keys. f+1 signatures prove the
    /// replies only to someone who knows that the epoch has not ended, because its keys may leak afterwards.
    pub signatures: Vec<Signature>,
    /// The id of the frame.
    pub frame: Digest,
    /// The index in the frame of the first reply's request.
    pub offset: u32,
    /// The index of the first reply among those of the block.
    pub position: u32,
    /// The replies.
    pub replies: Vec<Reply>,
    /// The Merkle path from the replies to the statement's root.
    pub path: Vec<Digest>,
}

impl Receipt {
    /// Checks the signers against the configuration of the statement's epoch, and the replies against the statement.
    /// The caller must also [`verify`](crate::verify) the signatures, and check that the frame is its own.
    ///
    /// # Errors
    /// The receipt proves nothing.
    pub fn check(&self, configuration: &Configuration) -> Result<(), ProofError> {
        let Receipt { statement, signatures, frame, offset, position, replies, path } = self;
        if statement.epoch != configuration.epoch() {
            return Err(ProofError::Epoch { found: statement.epoch, expected: configuration.epoch() });
        }

        // A receipt has f+1 signatures or those of a quorum. Their number says which it claims to be.
        let needed = match signatures.len() {
            found if planted!("one-statement-suffices") => found,
            found if found > configuration.liars_max() + 1 => configuration.quorum(),
            _ => configuration.liars_max() + 1,
        };
        Signature::check_list(signatures, needed, configuration)?;

        let leaves = (*offset as usize..).zip(replies).map(|(index, reply)| reply.leaf(*frame, index)).collect();
        let root = merkle::root_of(leaves, *position as usize, statement.reply_count as usize, path);
        if root == Some(statement.replies) || planted!("path-unchecked") { Ok(()) } else { Err(ProofError::Replies) }
    }
}

impl Signed for Receipt {
    fn collect_checks(&self, service: ServiceId, checks: &mut Vec<Check>) {
        let digest = self.statement.digest(service);
        checks.extend(self.signatures.iter().map(|signature| Check { digest, signature: *signature }));
    }
}

impl Encoding for Receipt {
    fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        self.statement.write(out).list(&self.signatures, Signature::write);
        out.raw(self.frame.as_bytes()).u32(self.offset).u32(self.position);
        out.list(&self.replies, |reply, out| out.raw(reply.request.as_bytes()).nested(|out| reply.outcome.write(out)));
        out.list(&self.path, |node, out| out.raw(node.as_bytes()))
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Receipt {
            statement: Statement::read(reader)?,
            signatures: Signature::read_list(reader)?,
            frame: reader.digest("frame id")?,
            offset: reader.u32("reply offset")?,
            position: reader.u32("reply position")?,
            replies: reader.list(FRAME_REQUESTS_MAX, "number of replies", |reader| {
                Ok(Reply { request: reader.digest("request")?, outcome: Outcome::decode(reader.bytes("outcome")?)? })
            })?,
            path: reader.list(PATH_MAX, "path length", |reader| reader.digest("path"))?,
        })
    }
}

/// The replies of one block, and their Merkle tree.
#[derive(Clone, Debug)]
pub struct Replies {
    /// Each frame's id, and the range of its replies.
    frames: Vec<(Digest, Range<usize>)>,
    replies: Vec<Reply>,
    /// The indices of the replies that an idempotency key has recalled. No signature covers them.
    recalled: Vec<usize>,
    tree: Tree,
}

impl Replies {
    /// Pairs the requests of a block's frames with their outcomes.
    pub fn new(frames: &[Frame], outcomes: &[Outcome]) -> Self {
        let mut ranges = Vec::new();
        let mut replies = Vec::new();
        let mut leaves = Vec::new();
        for frame in frames {
            let start = replies.len();
            for (index, (request, outcome)) in frame.requests().iter().zip(&outcomes[start..]).enumerate() {
                let reply = Reply { request: Digest::of(request), outcome: outcome.clone() };
                leaves.push(reply.leaf(frame.id(), index));
                replies.push(reply);
            }
            ranges.push((frame.id(), start..replies.len()));
        }
        Replies { frames: ranges, replies, recalled: Vec::new(), tree: Tree::new(leaves) }
    }

    /// Marks the replies with these ascending indices as recalled by an idempotency key.
    #[must_use]
    pub fn with_recalled(self, recalled: Vec<usize>) -> Self {
        Replies { recalled, ..self }
    }

    /// Returns the indices of the marked requests within the frame at `index`.
    pub fn recalled(&self, index: usize) -> Vec<u32> {
        let (_, range) = &self.frames[index];
        let first = self.recalled.partition_point(|reply| *reply < range.start);
        let in_frame = self.recalled[first..].iter().take_while(|reply| **reply < range.end);
        in_frame.map(|reply| (reply - range.start) as u32).collect()
    }

    /// Returns the statement for `block`, after which the execution digest is `execution`.
    pub fn statement(&self, block: &lockstep_types::Block, execution: Digest) -> Statement {
        Statement {
            epoch: block.header().epoch,
            height: block.height(),
            block: block.hash(),
            execution,
            replies: self.tree.root(),
            reply_count: self.replies.len() as u32,
        }
    }

    /// Iterates over the ids of the frames.
    pub fn frames(&self) -> impl Iterator<Item = Digest> {
        self.frames.iter().map(|(id, _)| *id)
    }

    /// Returns the receipts for frame number `index` of the block. There are several if its replies are large.
    pub fn receipts(&self, index: usize, statement: Statement, signatures: &[Signature]) -> Vec<Receipt> {
        let (frame, range) = &self.frames[index];
        let mut receipts = Vec::new();
        let mut start = range.start;
        let mut bytes = 0;
        for end in range.start + 1..=range.end {
            bytes += self.replies[end - 1].bytes();
            if bytes >= RECEIPT_BYTES_TARGET || end == range.end {
                receipts.push(Receipt {
                    statement,
                    signatures: signatures.to_vec(),
                    frame: *frame,
                    offset: (start - range.start) as u32,
                    position: start as u32,
                    replies: self.replies[start..end].to_vec(),
                    path: self.tree.path(start..end),
                });
                start = end;
                bytes = 0;
            }
        }
        receipts
    }
}
