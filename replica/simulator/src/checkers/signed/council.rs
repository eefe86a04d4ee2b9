//! A model of the council: which proposals pass, and which request they permit.

use std::collections::BTreeSet;

use lockstep_proof::{Ed25519, forged_approval};
use lockstep_types::council::{Approval, Council, Proposal, Step};
use lockstep_types::{BlockHeader, LogTime};

/// The state of the model. The simulated proposals have one request each.
#[derive(Default)]
pub(crate) struct Governance {
    pub council: Option<Council>,
    pub passed: u64,
    /// The request of the last resolution until it is done, and its expiry.
    pub permitted: Option<(Step, LogTime)>,
    /// The last block with a forged approval. One key submits all proposals, so no later one passes in that block.
    forged_in: Option<BlockHeader>,
    verifier: Ed25519,
}

impl Governance {
    /// Returns whether a proposal passes.
    pub(super) fn pass(&mut self, header: &BlockHeader, proposal: &Proposal, approvals: &[Approval]) -> bool {
        let Some(council) = &self.council else { return false };
        let keys: BTreeSet<_> = approvals.iter().map(|approval| approval.key).collect();
        let is_next = proposal.service == header.service && proposal.number == self.passed + 1;
        let is_expired = header.log_time > proposal.expires;
        let is_approved = keys.len() >= council.threshold() && keys.iter().all(|key| council.member(key).is_some());
        let follows_forgery = self.forged_in == Some(*header);
        if !is_next || is_expired || !is_approved || follows_forgery {
            return false;
        }
        if forged_approval(&self.verifier, proposal, approvals).is_some() {
            self.forged_in = Some(*header);
            return false;
        }
        self.passed = proposal.number;
        self.permitted = Some((proposal.steps[0].clone(), proposal.expires));
        true
    }
}
