//! The messages between replicas, their encoding, and the verification of their signatures.

use std::fmt;

use bytes::Bytes;
use lockstep_proof::{
    Body, Certificate, CertifiedBlock, Check, Encoding, EpochChange, Evidence, Frame, Signed, SignedBallot,
    SignedStatement, Step, Verified, Verifier, verify_all,
};
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::limits::{BLOCK_COMMANDS_MAX, BYZANTINE_VOTERS_MAX};
use lockstep_types::{Block, DecodeError, Epoch, Height, ServiceId};

use crate::Fault;

/// The maximum number of blocks in a [`Message::Blocks`].
pub const BLOCKS_MAX: usize = 256;
/// The maximum number of changes in a [`Message::Epochs`].
pub const EPOCHS_MAX: usize = 256;
/// The maximum number of ballots in a message: the prevotes and precommits of one round.
const BALLOTS_MAX: usize = 2 * BYZANTINE_VOTERS_MAX;

// The first byte of each message.
const PROPOSAL: u8 = 1;
const BALLOTS: u8 = 2;
const POLKA: u8 = 3;
const FRAMES: u8 = 4;
const STATUS: u8 = 5;
const FETCH: u8 = 6;
const BLOCKS: u8 = 7;
const EPOCHS: u8 = 8;
const EVIDENCE: u8 = 9;
const STATEMENT: u8 = 10;

/// A message between two replicas. The transport authenticates its sender, who need not be the signer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// A proposal with its block.
    Proposal(Box<Proposal>),
    /// Ballots of one height and round. A proposal among them only serves to expose a proposer that signed two.
    Ballots(Vec<SignedBallot>),
    /// A quorum of prevotes for a block.
    Polka(Certificate),
    /// Clients' frames that wait for a block.
    Frames {
        /// The sender's last decided height. A frame that a later block included is no longer pending.
        head: Height,
        /// The frames, oldest first.
        frames: Vec<Frame>,
    },
    /// The sender's progress. It is sent periodically, and only guides requests whose replies are verified.
    Status(Status),
    /// Requests the decided blocks above a height.
    Fetch(Height),
    /// Consecutive decided blocks.
    Blocks(Vec<CertifiedBlock>),
    /// Consecutive membership changes, for a peer whose status shows that it lacks them.
    Epochs(Vec<EpochChange>),
    /// Proof that a member is faulty.
    Evidence(Box<Evidence>),
    /// The result of executing a block. Consensus does not use it.
    Statement(Box<SignedStatement>),
}

/// A proposal with everything that a voter needs to prevote on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The proposer's ballot, which names `block`.
    pub signed: SignedBallot,
    /// The block.
    pub block: Block,
    /// The decoded body of the block.
    pub body: Body,
    /// The prevotes of the ballot's valid round, if it has one.
    pub polka: Option<Certificate>,
}

/// What a replica says about itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The last decided height.
    pub head: Height,
    /// The height up to which the log is compacted.
    pub base: Height,
    /// The newest epoch that the sender can prove.
    pub epoch: Epoch,
    /// The sender will not propose, so nobody needs to wait for it.
    pub declines: bool,
    /// The sender may not vote until more blocks are decided, and asks an idle leader for one.
    pub wants_block: bool,
}

/// A class of messages that a transport treats alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// Small and periodic. It shows that the sender is alive.
    Heartbeat,
    /// Small, and someone waits for it. It may overtake other messages.
    Urgent,
    /// Blocks and other payloads of any size.
    Data,
    /// Clients' requests. Any other message may overtake them.
    Requests,
    /// Everything else.
    Other,
}

impl Traffic {
    /// Classifies an encoded [`Message`].
    pub fn of(encoded: &[u8]) -> Self {
        match encoded.first().copied() {
            Some(STATUS) => Traffic::Heartbeat,
            Some(BALLOTS | POLKA | FETCH | STATEMENT) => Traffic::Urgent,
            Some(PROPOSAL | BLOCKS) => Traffic::Data,
            Some(FRAMES) => Traffic::Requests,
            _ => Traffic::Other,
        }
    }
}

impl Message {
    /// Returns the height that a proposal or a vote is about.
    pub(crate) fn voting_height(&self) -> Option<Height> {
        match self {
            Message::Proposal(proposal) => Some(proposal.signed.ballot.height),
            Message::Ballots(ballots) => ballots.first().map(|signed| signed.ballot.height),
            Message::Polka(polka) => Some(polka.ballot.height),
            _ => None,
        }
    }
}

/// Decodes messages and verifies their signatures in one batch. A bad message does not affect the others.
pub fn verify_messages(
    service: ServiceId,
    verifier: &dyn Verifier,
    encoded: impl IntoIterator<Item = Bytes>,
) -> Vec<Result<Verified<Message>, Fault>> {
    let mut messages = Vec::new();
    let mut decode_results = Vec::new();
    for bytes in encoded {
        match Message::decode(bytes) {
            Ok(message) => {
                messages.push(message);
                decode_results.push(Ok(()));
            }
            Err(_) => decode_results.push(Err(Fault::Malformed)),
        }
    }

    // Only the decoded messages are verified, so their results go back between those of the malformed ones.
    let mut verified = verify_all(service, verifier, messages).into_iter();
    let mut next_verified = || verified.next().expect("each message has a result").map_err(|_| Fault::BadSignature);
    decode_results.into_iter().map(|decoded| decoded.and_then(|()| next_verified())).collect()
}

impl Signed for Message {
    fn collect_checks(&self, service: ServiceId, checks: &mut Vec<Check>) {
        let mut add = |signed: &dyn Signed| signed.collect_checks(service, checks);
        match self {
            Message::Proposal(proposal) => {
                add(&proposal.signed);
                add(&proposal.body);
                if let Some(polka) = &proposal.polka {
                    add(polka);
                }
            }
            Message::Ballots(ballots) => ballots.iter().for_each(|ballot| add(ballot)),
            Message::Polka(polka) => add(polka),
            Message::Frames { frames, .. } => frames.iter().for_each(|frame| add(frame)),
            Message::Blocks(blocks) => blocks.iter().for_each(|block| add(block)),
            Message::Epochs(changes) => changes.iter().for_each(|change| add(change)),
            Message::Evidence(evidence) => add(&**evidence),
            Message::Statement(statement) => add(&**statement),
            Message::Status(_) | Message::Fetch(_) => {}
        }
    }
}

impl Encoding for Message {
    fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        match self {
            Message::Proposal(proposal) => {
                proposal.signed.write(out.u8(PROPOSAL));
                out.option(proposal.polka.as_ref(), |polka, out| polka.write(out));
                proposal.block.write(out)
            }
            Message::Ballots(ballots) => out.u8(BALLOTS).list(ballots, SignedBallot::write),
            Message::Polka(polka) => polka.write(out.u8(POLKA)),
            Message::Frames { head, frames } => out.u8(FRAMES).height(*head).list(frames, Frame::write),
            Message::Status(Status { head, base, epoch, declines, wants_block }) => out
                .u8(STATUS)
                .height(*head)
                .height(*base)
                .u64(epoch.get())
                .u8((*declines).into())
                .u8((*wants_block).into()),
            Message::Fetch(after) => out.u8(FETCH).height(*after),
            Message::Blocks(blocks) => out.u8(BLOCKS).list(blocks, CertifiedBlock::write),
            Message::Epochs(changes) => out.u8(EPOCHS).list(changes, EpochChange::write),
            Message::Evidence(evidence) => evidence.write(out.u8(EVIDENCE)),
            Message::Statement(statement) => statement.write(out.u8(STATEMENT)),
        }
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8("message")? {
            PROPOSAL => Message::Proposal(Box::new(read_proposal(reader)?)),
            BALLOTS => Message::Ballots(read_ballots(reader)?),
            POLKA => Message::Polka(read_polka(reader)?),
            FRAMES => Message::Frames {
                head: reader.height("head")?,
                frames: reader.list(BLOCK_COMMANDS_MAX, "number of frames", Frame::read)?,
            },
            STATUS => Message::Status(Status {
                head: reader.height("head")?,
                base: reader.height("base")?,
                epoch: reader.epoch("epoch")?,
                declines: reader.flag("status flag")?,
                wants_block: reader.flag("status flag")?,
            }),
            FETCH => Message::Fetch(reader.height("height")?),
            BLOCKS => Message::Blocks(reader.list(BLOCKS_MAX, "number of blocks", CertifiedBlock::read)?),
            EPOCHS => Message::Epochs(reader.list(EPOCHS_MAX, "number of epochs", EpochChange::read)?),
            EVIDENCE => Message::Evidence(Box::new(Evidence::read(reader)?)),
            STATEMENT => Message::Statement(Box::new(SignedStatement::read(reader)?)),
            tag => return Err(DecodeError::UnknownTag { what: "message", tag }),
        })
    }
}

fn read_proposal(reader: &mut Reader) -> Result<Proposal, DecodeError> {
    let signed = SignedBallot::read(reader)?;
    let polka = reader.option(read_polka)?;
    let block = Block::read(reader)?;
    let ballot = signed.ballot;
    let proposes_block =
        (ballot.step, ballot.height, ballot.block) == (Step::Propose, block.height(), Some(block.hash()));
    // A proposal has a polka exactly if it names a valid round, and the polka is for that round and the same block.
    let polka_matches = match &polka {
        Some(Certificate { ballot: prevote, .. }) => {
            Some(prevote.round) == ballot.valid_round
                && prevote.height == ballot.height
                && prevote.block == ballot.block
        }
        None => ballot.valid_round.is_none(),
    };
    if !proposes_block || !polka_matches {
        return Err(DecodeError::OutOfRange { what: "proposal" });
    }
    Ok(Proposal { signed, body: Body::from_bytes(block.body())?, block, polka })
}

fn read_ballots(reader: &mut Reader) -> Result<Vec<SignedBallot>, DecodeError> {
    let ballots = reader.list(BALLOTS_MAX, "number of ballots", SignedBallot::read)?;
    let rounds =
        ballots.chunk_by(|a, b| (a.ballot.height, a.ballot.round) == (b.ballot.height, b.ballot.round)).count();
    // This also refuses an empty list.
    if rounds != 1 {
        return Err(DecodeError::OutOfRange { what: "round of the ballots" });
    }
    Ok(ballots)
}

fn read_polka(reader: &mut Reader) -> Result<Certificate, DecodeError> {
    let polka = Certificate::read(reader)?;
    if polka.ballot.step != Step::Prevote {
        return Err(DecodeError::OutOfRange { what: "step of a polka" });
    }
    Ok(polka)
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Message::Proposal(proposal) => {
                write!(f, "{} frames={}", proposal.signed.ballot, proposal.body.frames.len())
            }
            Message::Ballots(ballots) => {
                for (index, signed) in ballots.iter().enumerate() {
                    let separator = if index > 0 { ", " } else { "" };
                    write!(f, "{separator}{} by {:.4}", signed.ballot, signed.signature.signer)?;
                }
                Ok(())
            }
            Message::Polka(polka) => write!(f, "polka of {}", polka.ballot),
            Message::Frames { head, frames } => write!(f, "frames head={head} count={}", frames.len()),
            Message::Status(Status { head, base, epoch, declines, wants_block }) => {
                write!(f, "status head={head} base={base} epoch={epoch} declines={declines} wants-block={wants_block}")
            }
            Message::Fetch(after) => write!(f, "fetch after={after}"),
            Message::Blocks(blocks) => match blocks.first() {
                Some(first) => write!(f, "blocks {}+{}", first.block.height(), blocks.len()),
                None => f.write_str("no blocks"),
            },
            Message::Epochs(changes) => write!(f, "epochs count={}", changes.len()),
            Message::Evidence(evidence) => write!(f, "evidence: {evidence}"),
            Message::Statement(signed) => write!(f, "statement height={}", signed.statement.height),
        }
    }
}
