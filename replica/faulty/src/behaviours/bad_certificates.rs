//! Offers blocks, polkas and membership changes whose certificates prove nothing.

use lockstep_proof::{Ballot, Body, Certificate, CertifiedBlock, EpochChange, Signature, Step};
use lockstep_types::{Block, BlockHeader, Change, Epoch, ReplicaId};

use super::*;

#[derive(Default)]
pub(super) struct BadCertificates {
    /// The last proposed block, and the prevotes for it.
    proposed: Option<(Block, Ballot, Vec<Signature>)>,
}

impl BadCertificates {
    /// Offers a proposed block as decided as soon as it has a quorum of prevotes.
    fn collect_prevotes(&mut self, context: &mut Context, message: &Message) {
        match (message, &mut self.proposed) {
            (Message::Proposal(proposal), _) => {
                let Ballot { height, round, block, .. } = proposal.signed.ballot;
                let prevote = Ballot::vote(height, round, Step::Prevote, block);
                self.proposed = Some((proposal.block.clone(), prevote, vec![context.sign(prevote).signature]));
            }
            (Message::Ballots(ballots), Some((block, prevote, signatures))) => {
                for signed in ballots.iter().filter(|signed| signed.ballot == *prevote) {
                    if signatures.iter().all(|known| known.signer != signed.signature.signer) {
                        signatures.push(signed.signature);
                    }
                }
                if let Some(certificate) = Certificate::assemble(*prevote, signatures.clone(), &context.configuration) {
                    context.broadcast(&Message::Blocks(vec![CertifiedBlock { block: block.clone(), certificate }]));
                    self.proposed = None;
                }
            }
            _ => {}
        }
    }
}

/// Returns a bad certificate for a block that nobody has voted for. `real` is the certificate of its parent.
fn bad_certificate(context: &mut Context, block: &Block, step: Step, real: Certificate) -> Certificate {
    let ballot = Ballot::vote(block.height(), 0, step, Some(block.hash()));
    let own = context.sign(ballot).signature;
    let quorum = context.configuration.quorum();
    let mut signatures: Vec<Signature> = match context.below(7) {
        0 => return real,
        1 => real.signatures,
        2 => real.signatures.iter().map(|other| Signature { signer: other.signer, ..own }).collect(),
        3 => vec![own; quorum],
        4 => vec![own; context.pick(&[0, 1, quorum + 1, 13])],
        _ => {
            let keys = context.removed_keys();
            let removed = keys.iter().map(|key| ballot.sign(context.service, &**key).signature);
            [own].into_iter().chain(removed).take(quorum).collect()
        }
    };
    signatures.sort_unstable_by_key(|signature| signature.signer);
    Certificate { ballot, signatures }
}

/// Returns a real block whose certificate is padded, out of order, or has a repeated signer.
fn non_canonical(context: &mut Context, mut real: CertifiedBlock) -> CertifiedBlock {
    let own = context.sign(real.certificate.ballot).signature;
    let signatures = &mut real.certificate.signatures;
    match context.below(3) {
        0 => signatures.push(own),
        1 => signatures.reverse(),
        _ => signatures[1] = signatures[0],
    }
    real
}

fn bad_message(context: &mut Context) -> Option<Message> {
    let head = context.head.clone()?;
    let kind = context.below(6);
    let change = (kind == 0).then_some(Change::AddStandby { replica: ReplicaId::from_bytes([7; 16]) });
    let mut block = context.next_block(&Body::default(), change)?;
    if context.percent(10) {
        let epoch = Epoch::new(block.header().epoch.get() + 1);
        block = Block::new(BlockHeader { epoch, ..*block.header() }, block.body().clone());
    }
    let step = if kind == 1 { Step::Prevote } else { Step::Precommit };
    let certificate = bad_certificate(context, &block, step, head.certificate.clone());
    Some(match kind {
        0 => Message::Epochs(vec![EpochChange { header: *block.header(), certificate }]),
        1 => Message::Polka(certificate),
        2 => Message::Blocks(vec![non_canonical(context, head)]),
        _ => Message::Blocks(vec![CertifiedBlock { block, certificate }]),
    })
}

impl Behaviour for BadCertificates {
    fn on_receive(&mut self, context: &mut Context, _: Slot, message: &Message) -> bool {
        self.collect_prevotes(context, message);
        true
    }

    fn on_tick(&mut self, context: &mut Context) {
        if let Some(message) = bad_message(context) {
            context.broadcast(&message);
        }
    }
}
