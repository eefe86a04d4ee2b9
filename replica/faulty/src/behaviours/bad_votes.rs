//! Sends votes that must not count: forged and duplicated ones, and those of a removed key or for another service.

use lockstep_proof::{Ballot, Signature, SignedBallot, Step};
use lockstep_types::ServiceId;

use super::*;

#[derive(Default)]
pub(super) struct BadVotes;

/// Returns bad versions of a vote.
fn bad_votes(context: &mut Context, ballot: Ballot) -> Vec<SignedBallot> {
    let own = context.sign(ballot);
    let others = context.head.as_ref().map_or(Vec::new(), |head| head.certificate.signatures.clone());
    let with = |signature| SignedBallot { ballot, signature };
    match context.below(6) {
        // Other voters' keys with this replica's signature.
        0 => others.iter().map(|other| with(Signature { signer: other.signer, ..own.signature })).collect(),
        // Their real signatures of another ballot, behind a valid vote.
        1 => [own].into_iter().chain(others.into_iter().map(with)).collect(),
        2 => vec![own; context.configuration.quorum()],
        3 => vec![ballot.sign(ServiceId::from_bytes([7; 16]), &*context.signer)],
        4 => context.removed_keys().iter().map(|key| ballot.sign(context.service, &**key)).collect(),
        // A proposal, although it may not be this replica's turn.
        _ => {
            let block = Some(context.random_digest());
            vec![context.sign(Ballot { step: Step::Propose, block, ..ballot })]
        }
    }
}

impl Behaviour for BadVotes {
    fn on_send(&mut self, context: &mut Context, to: Slot, message: &Message) -> bool {
        if let Message::Ballots(ballots) = message
            && context.percent(30)
        {
            let Ballot { height, round, block, .. } = ballots[0].ballot;
            let step = context.pick(&[Step::Prevote, Step::Precommit]);
            let block = context.pick(&[block, block, None]);
            let votes = bad_votes(context, Ballot::vote(height, round, step, block));
            context.send(to, &Message::Ballots(votes));
        }
        true
    }
}
