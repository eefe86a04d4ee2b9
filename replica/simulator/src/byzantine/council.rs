//! The council that replaces the admin key in some runs, and the former admin's attempts to get around it.
//!
//! The former admin stays a client. It submits the proposals, and sends the requests that they permit.

use bytes::Bytes;
use lockstep_proof::{Request, SecretKey, approve};
use lockstep_types::control::Control;
use lockstep_types::council::{Approval, Council, Member, Proposal, Step};
use lockstep_types::{Change, Digest, LogTime};

use super::*;

const THRESHOLD: u8 = 3;
const NEVER: LogTime = LogTime::from_millis(u64::MAX);

/// The secrets of all who were ever members. Approvals always use Ed25519.
#[derive(Default)]
pub(super) struct Members {
    keys: Vec<SecretKey>,
    submitted: Vec<Bytes>,
}

impl World {
    /// Returns a council of four that differs from the last one in one member.
    pub(super) fn next_council(&mut self) -> Council {
        for _ in 0..if self.members.keys.is_empty() { 4 } else { 1 } {
            self.members.keys.push(SecretKey::from_seed(*Digest::of(&self.random.bytes()).as_bytes()));
        }
        let newest = self.members.keys.iter().enumerate().rev().take(4);
        let members = newest.map(|(index, key)| Member::new(format!("m{index}"), key.public_key().0)).collect();
        Council::new(members, THRESHOLD).expect("the members differ")
    }

    /// Returns what to send next in order to have an admin request executed.
    pub(super) fn way_to(&mut self, request: Bytes) -> Bytes {
        let governance = self.checkers.governance();
        let is_permitted = governance.permitted.as_ref().is_some_and(|(step, _)| *step == Step::of(&request));
        if governance.council.is_none() || is_permitted {
            return request;
        }
        let proposal = self.proposal(&request);
        let submission = Control::Pass(proposal.clone(), self.approvals(&proposal)).encode();
        self.members.submitted.push(submission.clone());
        submission
    }

    /// Returns requests that must have no effect.
    pub(super) fn subversion(&mut self) -> Vec<Bytes> {
        let intruder = self.scheme.new_key(&mut self.random).public_key();
        let request = match self.random.percent(70) {
            true => Request::AddClientKey(intruder),
            false => Request::ChangeMembers {
                change: Change::AddStandby { replica: intruder.replica_id() },
                epoch: self.checkers.configuration().epoch(),
            },
        };
        let request = request.encode();
        let flaw = self.random.below(8);
        let mut proposal = self.proposal(&request);
        let genuine = self.approvals(&proposal);
        match flaw {
            0 => proposal.service = ServiceId::from_bytes([7; 16]),
            1 => proposal.expires = LogTime::from_millis(1),
            _ => {}
        }
        let mut approvals = self.approvals(&proposal);
        match flaw {
            0 | 1 => {}
            2 => _ = approvals.pop(),
            3 => approvals[2] = approvals[0],
            4 => approvals[2] = Approval::new(genuine[2].key, genuine[1].signature),
            5 => approvals[2] = approve(self.former_member().unwrap_or(&SecretKey::from_seed([9; 32])), &proposal),
            6 => return self.members.submitted.first().cloned().into_iter().collect(),
            _ => return vec![request],
        }
        self.counters.add(Kind::ProposalSubverted);
        vec![Control::Pass(proposal, approvals).encode(), request]
    }

    /// Returns a key that no present or future council has.
    fn former_member(&self) -> Option<&SecretKey> {
        let council = self.checkers.governance().council.as_ref()?;
        self.members.keys.first().filter(|key| council.member(&key.public_key().0).is_none())
    }

    fn proposal(&self, request: &Bytes) -> Proposal {
        let number = self.checkers.governance().passed + 1;
        Proposal::new(self.genesis.service, number, NEVER, std::slice::from_ref(request)).expect("the request is small")
    }

    fn approvals(&self, proposal: &Proposal) -> Vec<Approval> {
        let council = self.checkers.governance().council.as_ref().expect("the service has a council");
        let members = self.members.keys.iter().filter(|key| council.member(&key.public_key().0).is_some());
        members.take(THRESHOLD.into()).map(|key| approve(key, proposal)).collect()
    }
}
