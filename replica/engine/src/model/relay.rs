//! Passes a Byzantine voter's ballots on to the voters that do not hear it.
//!
//! Every voter needs the ballots of a quorum. With a broken link, some voter often lacks one, and the height waits for a
//! retransmission. Ballots are signed, so any voter can deliver them. A faulty voter that claims to hear nobody makes
//! each peer send it one copy of each ballot and proposal, which is about what fetching the blocks would cost.

use std::collections::BTreeMap;

use lockstep_bft::Message;
use lockstep_types::{Configuration, Slot, planted};

use crate::health::HealthReport;
use crate::output::Outbox;

/// The voters that have reported a broken link.
#[derive(Debug, Default)]
pub(super) struct Relay {
    /// For each voter, the others that do not hear it.
    recipients: BTreeMap<Slot, Vec<Slot>>,
}

impl Relay {
    pub fn update(&mut self, config: &Configuration, peers: &BTreeMap<Slot, Option<HealthReport>>) {
        self.recipients.clear();
        for (peer, report) in peers {
            let unheard = report.iter().flat_map(|report| report.unheard.among(config));
            for voter in unheard.filter(|voter| voter != peer) {
                self.recipients.entry(voter).or_default().push(*peer);
            }
        }
    }

    /// Passes on a message from `from`, if it holds only that voter's own ballots. A copy is therefore never copied.
    #[inline]
    pub fn on_message(&self, from: Slot, message: &Message, config: &Configuration, out: &mut Outbox) {
        let Some(recipients) = self.recipients.get(&from) else { return };
        let ballots = match message {
            Message::Proposal(proposal) => std::slice::from_ref(&proposal.signed),
            Message::Ballots(ballots) => ballots,
            _ => return,
        };
        let are_own = ballots.iter().all(|signed| config.voter(from) == Some(signed.signature.signer.replica_id()));
        if are_own && !planted!("ballots-not-relayed") {
            out.send_byzantine(recipients, message);
        }
    }
}
