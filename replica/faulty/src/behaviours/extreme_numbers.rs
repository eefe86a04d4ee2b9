//! Sends every kind of message with extreme numbers in its fields, and messages with damaged encodings.

use bytes::Bytes;
use lockstep_consensus::Moment;
use lockstep_engine::{HealthReport, Probe, VoterSet};
use lockstep_proof::{Ballot, Body, Certificate, CertifiedBlock, Encoding, EpochChange, Evidence, Statement, Step};
use lockstep_types::{Block, BlockRef, Change, Digest, Epoch, Height, LogTime, Slot, SnapshotRef, View};

use super::*;

#[derive(Default)]
pub(super) struct ExtremeNumbers;

/// Returns an extreme number, or one near `real`.
fn number(context: &mut Context, real: u64) -> u64 {
    context.pick(&[0, 1, real, real, real.wrapping_add(1), 1 << 31, 1 << 63, u64::MAX - 1, u64::MAX, u64::MAX])
}

fn small(context: &mut Context) -> u32 {
    context.pick(&[0, 1, 2, i32::MAX as u32, 1 << 31, u32::MAX - 1, u32::MAX])
}

fn height(context: &mut Context) -> Height {
    Height::new(number(context, context.height.get()))
}

fn epoch(context: &mut Context) -> Epoch {
    Epoch::new(number(context, context.configuration.epoch().get()))
}

/// Returns a block with an extreme number in one field of its header.
fn distort(context: &mut Context, block: &Block) -> Block {
    let mut header = *block.header();
    match context.below(6) {
        0 => header.epoch = epoch(context),
        1 => header.height = height(context),
        2 => header.view.round = number(context, header.view.round),
        3 => header.view.leader = Slot::new(small(context)),
        4 => header.log_time = LogTime::from_millis(number(context, header.log_time.as_millis())),
        _ => header.change = Some(Change::Remove { slot: Slot::new(small(context)) }),
    }
    Block::new(header, block.body().clone())
}

fn consensus_message(context: &mut Context) -> Option<Message> {
    let block = context.next_block(&Body::default(), None)?;
    let block = distort(context, &block);
    let digest = context.random_digest();
    let ballot = Ballot::vote(height(context), small(context), Step::Prevote, Some(digest));
    let certificate = Certificate { ballot, signatures: vec![context.sign(ballot).signature] };
    Some(match context.below(10) {
        0 => context.proposal(ballot.round, block),
        1 => context.support(ballot.height, ballot.round, ballot.block),
        2 => Message::Polka(certificate),
        3 => Message::Frames { head: ballot.height, frames: vec![context.sign_frame(u64::MAX, &[Bytes::new()])] },
        4 => {
            let head = height(context);
            let base = height(context);
            let epoch = epoch(context);
            Message::Status(lockstep_bft::Status { head, base, epoch, declines: false, wants_block: false })
        }
        5 => Message::Fetch(ballot.height),
        6 => Message::Blocks(vec![CertifiedBlock { block, certificate }]),
        7 => Message::Epochs(vec![EpochChange { header: *block.header(), certificate }]),
        8 => {
            let evidence = Evidence::new(context.sign(ballot), context.sign(Ballot { block: None, ..ballot }));
            Message::Evidence(Box::new(evidence.ok()?))
        }
        _ => {
            let epoch = epoch(context);
            let height = ballot.height;
            let reply_count = small(context);
            let statement = Statement { epoch, height, block: digest, execution: digest, replies: digest, reply_count };
            Message::Statement(Box::new(statement.sign(context.service, &*context.signer)))
        }
    })
}

fn other_message(context: &mut Context) -> PeerMessage {
    let digest = context.pick(&[Digest::ZERO, Digest::from_bytes([0xff; 32])]);
    let count = context.pick(&[0, 1, 3, 1025]);
    let bytes = context.percent(80).then(|| Bytes::from(vec![0xff; count]));
    match context.below(9) {
        0 | 1 => {
            let view = View::new(number(context, 1), Slot::new(small(context)));
            let block = BlockRef { view, height: height(context), hash: digest };
            let kept = vec![SnapshotRef { block, manifest: context.random_digest() }; count];
            PeerMessage::Snapshots { kept, wants_reply: context.percent(50), wants_snapshot: context.percent(10) }
        }
        2 => PeerMessage::FetchChunk { digest },
        3 => PeerMessage::Chunk { digest, bytes },
        4 => PeerMessage::FetchWrites { height: height(context) },
        5 => PeerMessage::Writes { height: height(context), writes: bytes },
        6 => PeerMessage::Clock(LogTime::from_millis(number(context, 1 << 41))),
        7 if count < 3 => {
            let [sent, echo, marker] = [(); 3].map(|()| Moment::from_micros(number(context, 1 << 22)));
            let lag = number(context, 1 << 20);
            let [disk, execution, process, link, handicap, block_time] = [(); 6].map(|()| number(context, 0));
            let applied = height(context);
            let unheard = VoterSet(small(context));
            let health = HealthReport {
                disk,
                execution,
                process,
                link,
                handicap,
                applied,
                block_time: Some(block_time),
                unheard,
                mib_time: Some(link),
            };
            let probe = PeerMessage::Probe(Probe { sent, echo: Some(echo), marker, lag, health: Some(health) });
            if count == 0 { probe } else { PeerMessage::Marker { sent, padding: Bytes::new() } }
        }
        _ => PeerMessage::Digests {
            generation: number(context, 1 << 20),
            first: height(context),
            digests: vec![digest; count],
            acknowledged: (number(context, 1 << 20), height(context)),
        },
    }
}

/// Returns the encoding of a message with a trailing byte, without its end, or with eight bytes overwritten.
fn damage(context: &mut Context, message: &Message) -> PeerMessage {
    let mut bytes = message.encode().to_vec();
    let at = context.below(bytes.len());
    match context.below(4) {
        0 => bytes.push(0),
        1 => bytes.truncate(at),
        _ => bytes.iter_mut().skip(at).take(8).for_each(|byte| *byte = 0xff),
    }
    PeerMessage::Byzantine(bytes.into())
}

impl Behaviour for ExtremeNumbers {
    fn on_send(&mut self, context: &mut Context, to: Slot, message: &Message) -> bool {
        if let Some(proposal) = context.own_proposal(message)
            && context.percent(30)
        {
            let block = distort(context, &proposal.block);
            context.propose(to, proposal.signed.ballot.round, block);
        } else if context.percent(10) {
            let damaged = damage(context, message);
            context.send_other(to, damaged);
        }
        true
    }

    fn on_tick(&mut self, context: &mut Context) {
        for _ in 0..3 {
            let to = context.random_peer();
            let other = other_message(context);
            context.send_other(to, other);
            if let Some(message) = consensus_message(context) {
                context.send(to, &message);
            }
        }
    }
}
