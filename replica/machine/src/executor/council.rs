//! Decides whether a proposal passes. See [`lockstep_types::council`].

use lockstep_proof::{Ed25519, PublicKey, forged_approval};
use lockstep_types::council::{Approval, Proposal, Resolution};
use lockstep_types::{Failure, FailureCode, planted};

use super::run::Run;

impl Run<'_> {
    /// Makes a proposal a resolution. Whoever submits it needs no rights, because the approvals carry them.
    pub(super) fn pass(&mut self, proposal: &Proposal, approvals: &[Approval]) -> Result<(), Failure> {
        let refuse = |cause: String| Err(Failure { code: FailureCode::PermissionDenied, detail: cause.into() });
        let (Some(council), Some(agenda)) = (self.system.council(), self.system.agenda()) else {
            return refuse("the service has no council".to_owned());
        };
        let (number, next) = (proposal.number, agenda.passed + 1);
        if proposal.service != self.service && !planted!("foreign-proposal-passes") {
            return refuse(format!("the proposal is for service {}, not for {}", proposal.service, self.service));
        } else if number < next && !planted!("proposal-replayed") {
            return refuse(format!("a proposal with the number {number} has passed already; the next is {next}"));
        } else if number > next {
            return refuse(format!("the proposal has the number {number}, but the next is {next}"));
        } else if self.context.log_time > proposal.expires && !planted!("expiry-ignored") {
            return refuse("the proposal has expired".to_owned());
        }
        let mut named: Vec<(String, Approval)> = Vec::new();
        for approval in approvals {
            let Some(member) = council.member(&approval.key) else {
                return refuse(format!("the key {} is not that of a member of the council", PublicKey(approval.key)));
            };
            if named.iter().all(|(name, _)| *name != member.name) || planted!("approval-counted-twice") {
                named.push((member.name.clone(), *approval));
            }
        }
        if named.len() < council.threshold() {
            return refuse(format!(
                "the proposal has {} of the {} approvals that it needs",
                named.len(),
                council.threshold()
            ));
        }
        // Signatures are slow to verify, and all clients wait for this thread. So each gets one failure in a block.
        if self.tally.forgers.contains(&self.caller) {
            return Err(FailureCode::Busy.into());
        }
        let forged = forged_approval(&Ed25519::default(), proposal, approvals);
        if let Some(member) = forged.and_then(|it| council.member(&it.key)).filter(|_| !planted!("approval-unverified"))
        {
            self.tally.forgers.push(self.caller.clone());
            return refuse(format!("the approval of {} is not a signature on this proposal", member.name));
        }
        self.system.put_resolution(&Resolution::new(
            proposal.clone(),
            named,
            self.context.height,
            self.context.log_time,
        ));
        Ok(())
    }
}
