//! Decides whether a proposal passes, and when its code may be activated. See [`lockstep_types::council`].

use lockstep_proof::{Ed25519, PublicKey, forged_approval};
use lockstep_types::control::Compiled;
use lockstep_types::council::{Approval, Proposal, Resolution};
use lockstep_types::{CodeLimits, Configuration, Failure, FailureCode, LogTime, Slot, planted};

use super::Executor;
use super::run::Run;
use crate::machine::Code;
use crate::system::Compilation;

/// How long an activation waits for the remaining voters once a quorum has compiled the code. The quorum may include a
/// faulty voter, which could stop the service while a correct one is still compiling. A longer wait would let a silent
/// voter hold an urgent fix back.
const COMPILE_GRACE_SECONDS: u64 = 300;

/// Code whose activation waits for a voter to compile it.
#[derive(Clone, Debug)]
pub struct AwaitedCode {
    /// The code.
    pub code: Code,
    /// The limits of the active code, if there is any.
    pub active_limits: Option<CodeLimits>,
    /// What the voter signs once it can run the code.
    pub report: Compiled,
}

impl Executor {
    /// Returns the code whose activation the council permits, unless this voter has reported that it can run it.
    pub fn awaited_code(&self, voter: Slot) -> Option<AwaitedCode> {
        let (id, limits) = self.system.permitted_code(self.system.registers.log_time)?;
        if self.has_compiled(voter) {
            return None;
        }
        let deployment = &self.system.registers.deployment;
        Some(AwaitedCode {
            code: self.system.code(id, limits)?,
            active_limits: deployment.active.map(|_| deployment.limits),
            report: Compiled { revision: self.system.agenda()?.revision },
        })
    }

    /// Returns whether a voter has reported that it can run the code whose activation the council permits.
    pub fn has_compiled(&self, voter: Slot) -> bool {
        self.system.compilation().voters.contains(&voter)
    }

    /// Fails if the council permits the activation of code that too few voters have compiled.
    pub(super) fn check_compiled(&self, first_members: &Configuration, now: LogTime) -> Result<(), Failure> {
        let members = self.system.members(first_members);
        let Compilation { voters: compiled, reported_at, .. } = self.system.compilation();
        let missing: Vec<_> =
            members.voters().keys().filter(|voter| !compiled.contains(voter)).map(Slot::to_string).collect();

        // The grace period runs only once a quorum has compiled the code.
        let seconds_waited = now.as_millis().saturating_sub(reported_at.as_millis()) / 1000;
        let has_quorum = members.is_quorum(compiled);
        let seconds_left = if has_quorum { Some(COMPILE_GRACE_SECONDS.saturating_sub(seconds_waited)) } else { None };
        if missing.is_empty() || seconds_left == Some(0) || self.system.permitted_code(now).is_none() {
            return Ok(());
        }

        let outlook = match seconds_left {
            Some(seconds) => format!("the activation waits up to {seconds} s for that"),
            None => "if that lasts, check their logs and memory limits".to_owned(),
        };
        let detail = format!("{} must still compile the code; {outlook}", missing.join(", "));
        Err(Failure { code: FailureCode::Busy, detail: detail.into() })
    }
}

impl Run<'_> {
    /// Makes a proposal a resolution. Whoever submits it needs no rights, because the approvals carry them.
    pub(super) fn pass(&mut self, proposal: &Proposal, approvals: &[Approval]) -> Result<(), Failure> {
        let refuse = |cause: String| Err(Failure { code: FailureCode::PermissionDenied, detail: cause.into() });
        let (Some(council), Some(agenda)) = (self.system.council(), self.system.agenda()) else {
            return refuse("the service has no council".to_owned());
        };

        let number = proposal.number;
        let next = agenda.passed + 1;
        if proposal.service != self.service && !planted!("foreign-proposal-passes") {
            return refuse(format!("the proposal is for service {}, not for {}", proposal.service, self.service));
        }
        if number < next && !planted!("proposal-replayed") {
            return refuse(format!("a proposal with the number {number} has passed already; the next is {next}"));
        }
        if number > next {
            return refuse(format!("the proposal has the number {number}, but the next is {next}"));
        }
        if self.context.log_time > proposal.expires && !planted!("expiry-ignored") {
            return refuse("the proposal has expired".to_owned());
        }

        // Each member counts once, however many of the approvals are its own.
        let mut named: Vec<(String, Approval)> = Vec::new();
        for approval in approvals {
            let Some(member) = council.member(&approval.key) else {
                return refuse(format!("the key {} is not that of a member of the council", PublicKey(approval.key)));
            };
            let is_new = named.iter().all(|(name, _)| *name != member.name);
            if is_new || planted!("approval-counted-twice") {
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
        if let Some(forged) = forged_approval(&Ed25519::default(), proposal, approvals)
            && let Some(member) = council.member(&forged.key)
            && !planted!("approval-unverified")
        {
            self.tally.forgers.push(self.caller.clone());
            return refuse(format!("the approval of {} is not a signature on this proposal", member.name));
        }

        let resolution = Resolution::new(proposal.clone(), named, self.context.height, self.context.log_time);
        self.system.put_resolution(&resolution);
        Ok(())
    }
}
