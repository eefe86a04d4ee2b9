//! A council member's signature on a proposal.

use lockstep_types::Digest;
use lockstep_types::codec::Writer;
use lockstep_types::council::{Approval, Proposal};

use crate::signature::signed_digest;
use crate::{Check, PublicKey, Signature, Signer, Verifier};

/// Returns what the members sign. People can compare it to make sure that they hold the same proposal.
pub fn proposal_digest(proposal: &Proposal) -> Digest {
    signed_digest("lockstep proposal", proposal.service, &Writer::encode(|out| proposal.write(out)))
}

/// Signs a proposal.
pub fn approve(signer: &dyn Signer, proposal: &Proposal) -> Approval {
    let Signature { signer, bytes } = signer.sign(&proposal_digest(proposal));
    Approval::new(signer.0, bytes)
}

/// Returns the first approval whose signature is invalid. This says nothing about who the signers are.
pub fn forged_approval<'a>(
    verifier: &dyn Verifier,
    proposal: &Proposal,
    approvals: &'a [Approval],
) -> Option<&'a Approval> {
    let digest = proposal_digest(proposal);
    approvals.iter().find(|approval| {
        let signature = Signature { signer: PublicKey(approval.key), bytes: approval.signature };
        !verifier.are_valid(&[Check { digest, signature }])
    })
}
