//! Holds valid receipts until the session knows that old keys have not forged them.
//!
//! A receipt normally has a quorum of signatures, and waits only for the [survey](super::survey). It has f+1 if its
//! replica runs release 0.1.1, missed some statements, or is faulty. The session then sends a probe through every
//! replica, each of which adds its own signature to its receipt. Once a quorum has signed for frames that were created
//! after the held receipt arrived, a correct voter has executed one of them in that epoch. So the epoch had not ended
//! when the receipt was signed, and f+1 signatures prove it.
//!
//! For example, the voters are A, B, C and D, so that f is 1 and a quorum is 3:
//!
//! | Event | Witnesses from frame 6 on | The receipt of frame 5 |
//! |---|---|---|
//! | A and B sign for frame 5, and the probes 6 to 9 go out | | Is held |
//! | A and B sign for probe 6 | A, B | Is held |
//! | A and C sign for probe 8 | A, B, C | Is accepted, if the survey is current |

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use lockstep_proof::{Frame, Receipt, Request};
use lockstep_types::{Epoch, Outcome, ReplicaId, planted};

use super::{FrameNumber, Obstacle, SignedSession};
use crate::session::Closing;
use crate::{Micros, RefusalKind};

/// The first and the longest pause before unsuccessful probes are repeated.
const PAUSE_MIN: Micros = 1_000_000;
const PAUSE_MAX: Micros = 5_000_000;

/// The held receipts, and the evidence that their epoch is current.
#[derive(Debug, Default)]
pub(super) struct Acceptance {
    /// The receipts in the order of their arrival. Each request of a frame has at most one.
    held: VecDeque<Held>,
    /// For each voter, the newest epoch and frame for which it has signed while receipts were held.
    witnesses: BTreeMap<ReplicaId, (Epoch, FrameNumber)>,
    probes: Option<Probes>,
}

#[derive(Debug)]
struct Held {
    number: FrameNumber,
    receipt: Receipt,
    /// The first number that was unused when the receipt arrived.
    arrived: FrameNumber,
}

/// The probes that confirm the receipts which arrived before them.
#[derive(Debug)]
struct Probes {
    numbers: Range<FrameNumber>,
    /// The number of targets that got the last ones.
    targets: usize,
    repeat_at: Micros,
    pause: Micros,
}

impl SignedSession {
    /// Returns the reason why valid receipts are waiting, for error messages.
    pub fn obstacle(&self) -> Option<Obstacle> {
        if let Some(fork) = self.survey.fork() {
            return Some(Obstacle::Fork(fork));
        }
        let oldest = self.acceptance.held.front()?;
        if self.has_quorum(oldest) {
            Some(Obstacle::Surveying)
        } else {
            Some(Obstacle::Unconfirmed(oldest.receipt.statement.epoch))
        }
    }

    /// Handles a receipt that is valid in its own epoch.
    pub(super) fn on_verified(&mut self, now: Micros, number: FrameNumber, receipt: Receipt) {
        if !self.acceptance.held.is_empty() {
            let signed = (receipt.statement.epoch, number);
            for signature in &receipt.signatures {
                let newest = self.acceptance.witnesses.entry(signature.signer.replica_id()).or_insert(signed);
                *newest = signed.max(*newest);
            }
        }
        let sent = self.sent.get_mut(&number).expect("the receipt was checked against its frame");
        if sent.is_probe() {
            return self.on_probe_receipt(now, number, &receipt);
        }
        if sent.verified == 0 {
            self.latency_tracker.answered(now, number, now - sent.sent_at);
        }
        sent.verified += receipt.replies.len();
        self.acceptance.held.push_back(Held { number, receipt, arrived: FrameNumber(self.next_frame) });
    }

    fn on_probe_receipt(&mut self, now: Micros, number: FrameNumber, receipt: &Receipt) {
        let Some(probe) = self.sent.remove(&number) else { return };
        self.unauthorized_by.clear();
        let is_confirmation = self.acceptance.probes.as_ref().is_some_and(|probes| probes.numbers.contains(&number));
        if !is_confirmation {
            // The probe measured the latency of another replica.
            return self.on_probe(now, number, &probe);
        }
        self.accept_receipts(now);
        // A replica that delivers a quorum spares the probes. The session moves there if that repeats no request.
        if receipt.signatures.len() == self.history.newest().quorum() && self.session.current.is_empty() {
            self.session.router.switch_to(probe.target);
        }
    }

    /// Passes on the held receipts that have become trustworthy, and drops those that never will.
    pub(super) fn accept_receipts(&mut self, now: Micros) {
        self.end_survey_if_due(now);
        while let Some(held) = self.acceptance.held.pop_front() {
            let Some(sent) = self.sent.get(&held.number) else { continue };
            let is_certified = self.is_certified(&sent.frame, &held.receipt);
            let is_proven = self.survey.is_current(now) && (is_certified || self.has_quorum(&held));
            if held.receipt.statement.epoch < self.history.newest().epoch() && !is_certified {
                // The receipt may be true, so nobody is accused. A repeated write gets its reply in the new epoch.
                self.refuse_frame(now, held.number, RefusalKind::Unavailable);
            } else if is_proven || planted!("old-epoch-trusted") {
                self.on_proven(now, held.number, held.receipt);
            } else if sent.attempts.iter().any(|id| self.session.attempts.contains_key(id)) {
                // The session still waits for this receipt, and the later ones stay behind it.
                self.acceptance.held.push_front(held);
                return;
            } else {
                // The session waits for none of the frame's attempts.
                self.sent.remove(&held.number);
            }
        }
    }

    /// Returns true if a receipt reports the success of a membership change whose certificate the session has. The
    /// epoch of such a receipt has always ended.
    fn is_certified(&self, frame: &Frame, Receipt { statement, replies, .. }: &Receipt) -> bool {
        let Some(end) = self.history.end_of(statement.epoch) else { return false };
        let ending_change = end.header.change.map(|change| (change, statement.epoch));
        if frame.membership_change() != ending_change {
            return false;
        }
        let is_same_block =
            end.header.height == statement.height && end.certificate.ballot.block == Some(statement.block);
        is_same_block && replies.iter().all(|reply| matches!(reply.outcome, Outcome::Replied { .. }))
    }

    /// Returns true if a quorum has signed the receipt itself, or later frames in its epoch.
    fn has_quorum(&self, Held { receipt, arrived, .. }: &Held) -> bool {
        let quorum = self.history.newest().quorum();
        if receipt.signatures.len() >= quorum {
            return true;
        }
        let confirms = |(epoch, number): &&(Epoch, FrameNumber)| *epoch == receipt.statement.epoch && number >= arrived;
        let confirming_voters = self.acceptance.witnesses.values().filter(confirms).count();
        confirming_voters >= quorum
    }

    /// Sends the questions and probes that the held receipts need, and those of new frames if the session `is_sending`.
    pub(super) fn seek_acceptance(&mut self, now: Micros, is_sending: bool) {
        if self.session.closing == Closing::Ended || self.survey.fork().is_some() {
            return;
        }
        let is_holding = !self.acceptance.held.is_empty();
        if is_sending || is_holding {
            self.start_survey_if_due(now);
        }

        let repeat_at = match self.acceptance.held.front() {
            Some(oldest) if !self.has_quorum(oldest) => Some(self.probe_all(now, oldest.arrived)),
            Some(_) | None => None,
        };
        // The session ignores an alarm that is not in the future.
        let survey_ends = match self.survey_deadline() {
            Some(deadline) if is_holding => Some(deadline.max(now + 1)),
            Some(_) | None => None,
        };
        let alarm = [repeat_at, survey_ends].into_iter().flatten().min();
        if self.session.alarm != alarm {
            self.session.alarm = alarm;
            let mut actions = Vec::new();
            self.session.schedule_wake(now, &mut actions);
            self.carry_out(actions);
        }
    }

    /// Probes every target, unless that has been done since `arrived`. Returns the time at which to repeat it.
    fn probe_all(&mut self, now: Micros, arrived: FrameNumber) -> Micros {
        if let Some(old) = self.acceptance.probes.take_if(|probes| probes.numbers.start < arrived) {
            // Probes from before the receipt cannot confirm it.
            self.sent.extract_if(old.numbers, |_, sent| sent.is_probe()).for_each(drop);
        }
        let (first, pause) = match &self.acceptance.probes {
            Some(probes) if now >= probes.repeat_at => (probes.numbers.start, (2 * probes.pause).min(PAUSE_MAX)),
            Some(probes) if self.targets.len() > probes.targets => (probes.numbers.start, probes.pause),
            Some(probes) => return probes.repeat_at,
            None => (FrameNumber(self.next_frame), PAUSE_MIN),
        };
        for target in self.targets.clone() {
            self.send_probe(now, target, Request::MachineStatus.encode());
        }
        let numbers = first..FrameNumber(self.next_frame);
        let repeat_at = now + pause;
        self.acceptance.probes = Some(Probes { numbers, targets: self.targets.len(), repeat_at, pause });
        repeat_at
    }
}
