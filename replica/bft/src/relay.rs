//! Passes a voter's ballots on to the voters that do not hear it.
//!
//! Every voter needs the ballots of a quorum. With a broken link, some voter often lacks one, and the height waits for
//! a retransmission. Ballots are signed, so any voter can deliver them.
//!
//! A replica passes on only what it has checked and counted, because the recipient blames it for anything else. A
//! faulty voter that claims to hear no voter gets one copy of each ballot and proposal from each peer.

use std::collections::BTreeMap;

use lockstep_proof::{SignedBallot, Step};
use lockstep_types::{Slot, planted};

use crate::{Message, Replica};

impl Replica {
    /// Sets, for each voter, the others that do not hear it.
    pub fn set_broken_links(&mut self, unheard_by: BTreeMap<Slot, Vec<Slot>>) {
        self.unheard_by = unheard_by;
    }

    /// Passes on a ballot that is counted for the first time, if it has come from its `signer`. A copy is never copied.
    pub(crate) fn relay(&mut self, from: Slot, signer: Slot, signed: SignedBallot) {
        if from != signer {
            return;
        }
        let Some(cut_off) = self.unheard_by.get(&signer) else { return };
        // A voter that lags further fetches the decided blocks.
        let previous = self.chain.head().height.prev();
        let is_voting = |peer: &Slot| self.peers.head(*peer).is_some_and(|head| head >= previous);
        let recipients: Vec<Slot> = cut_off.iter().copied().filter(is_voting).collect();
        if recipients.is_empty() || planted!("ballots-not-relayed") {
            return;
        }
        let message = match signed.ballot.step {
            Step::Propose => self.proposal_message(signed),
            _ => Some(Message::Ballots(vec![signed])),
        };
        if let Some(message) = message {
            self.out.send.push((recipients, message));
        }
    }
}
