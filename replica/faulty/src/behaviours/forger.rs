//! Invents requests. It adds them to its proposals, and sends them to its peers as pending frames.

use lockstep_proof::{Ballot, Body, Request};
use lockstep_types::kv::KvRequest;
use lockstep_types::{Block, Change, Command, ReplicaId, SessionId};

use super::*;

#[derive(Default)]
pub(super) struct Forger {
    /// The engine's last proposal, and the block that replaces its block.
    replaced: Option<(Ballot, Option<Block>)>,
}

/// Returns a frame that has a client's key and signature, but another nonce or another last byte.
fn alter(context: &mut Context, frame: &Frame) -> Option<Frame> {
    let mut bytes = frame.as_bytes().to_vec();
    let at = context.pick(&[Frame::OVERHEAD - 16, bytes.len() - 1]);
    bytes[at] ^= 1;
    Frame::from_bytes(bytes.into()).ok()
}

/// Returns a frame that this replica has signed itself, for the start of the next block. The frame writes in a session
/// of its own, authorizes the replica's key, and copies a client's request.
fn impersonate(context: &mut Context, model: Option<&Frame>) -> Frame {
    let body = KvRequest::Put { key: "forged".into(), value: "forged".into() }.encode();
    let session = SessionId { height: context.height, index: 1 };
    let mut requests = vec![
        Command::OpenSession { nonce: [7; 16] }.encode(),
        Command::Execute { session, sequence: 1, acknowledged: 0, body }.encode(),
        Request::AddClientKey(context.signer.public_key()).encode(),
    ];
    requests.extend(model.map(|frame| frame.requests()[0].clone()).filter(|request| request.len() < 4096));
    context.sign_frame(u64::MAX, &requests)
}

fn forge_block(context: &mut Context, block: &Block, mut body: Body) -> Option<Block> {
    let mut header = *block.header();
    match context.below(5) {
        0 => body.frames.push(alter(context, body.frames.first()?)?),
        1 | 2 => body.frames.insert(0, impersonate(context, body.frames.first())),
        3 => {
            let change = Change::AddStandby { replica: ReplicaId::from_bytes([7; 16]) };
            let request = Request::ChangeMembers { change, epoch: header.epoch }.encode();
            let frames = context.percent(70).then(|| context.sign_frame(u64::MAX, &[request]));
            header.change = Some(change);
            body = Body { frames: frames.into_iter().collect(), snapshot: false };
        }
        _ => return None,
    }
    let tick = if header.change.is_none() { Body::tick_of(block.body()) } else { None };
    Some(Block::new(header, body.to_bytes_with_tick(tick)))
}

impl Behaviour for Forger {
    fn on_frame(&mut self, context: &mut Context, _: Token, frame: &Frame) -> bool {
        let forged = if context.percent(50) { alter(context, frame) } else { Some(impersonate(context, Some(frame))) };
        context.broadcast(&Message::Frames { head: context.height, frames: forged.into_iter().collect() });
        true
    }

    fn on_send(&mut self, context: &mut Context, to: Slot, message: &Message) -> bool {
        let Some(proposal) = context.own_proposal(message) else { return true };
        let ballot = proposal.signed.ballot;
        if self.replaced.as_ref().is_none_or(|(last, _)| *last != ballot) {
            self.replaced = Some((ballot, forge_block(context, &proposal.block, proposal.body.clone())));
        }
        let Some((_, Some(block))) = &self.replaced else { return true };
        context.propose(to, ballot.round, block.clone());
        false
    }
}
