//! Leadership transfer (Raft thesis §3.10).
//!
//! The leader stops proposing and waits until the target has acknowledged its whole chain. It then sends `HandOver`,
//! which names a view led by the target. The voters vote for that view at once, without a pre-vote. The rest is an
//! ordinary view change, so a transfer needs no safety argument of its own.
//!
//! A leader that is removed, is fenced or has a hung disk transfers leadership without waiting. The target then fetches
//! any blocks that it lacks.

use core::cmp::Reverse;

use lockstep_types::{Height, Slot, View};

use crate::effects::{Effects, Moment};
use crate::leader::{LeaderState, Progress};
use crate::message::Message;
use crate::reject::Reject;
use crate::replica::{Replica, Role, SEVERE_HANDICAP, Timing};

/// The number of election timeouts for which a fenced leader keeps leading if its only successors were fenced too.
const RETRY_FENCED_ELECTIONS: u64 = 8;

/// A leadership transfer that waits for its target to catch up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct HandOver {
    pub target: Slot,
    until: Moment,
}

impl HandOver {
    /// Returns the time at which the transfer is abandoned and proposals resume. A target that has died has no delay.
    pub fn deadline(&self, timing: &Timing) -> Moment {
        self.until.plus(timing.delay(self.target))
    }
}

impl Replica {
    pub(crate) fn start_hand_over(&mut self, now: Moment, target: Option<Slot>) -> Result<(), Reject> {
        if let Some(slot) = target
            && self.config().voter(slot).is_none()
        {
            return Err(Reject::UnknownSlot { slot });
        }
        let is_chosen = target.is_some();
        let target = target.unwrap_or_else(|| self.best_target(now, Height::ZERO));
        if target == self.me || !self.no_op_committed() {
            return Err(Reject::NotReady);
        }
        // An admin's choice stands, unless it would stop the service.
        let handicap_limit = SEVERE_HANDICAP.max(self.timing.handicap(self.me));
        if is_chosen && self.timing.handicap(target) >= handicap_limit {
            return Err(Reject::NotReady);
        }
        let until = now.plus(self.timing.election);
        let Role::Leader(leader) = &mut self.role else { return Err(Reject::NotReady) };
        leader.hand_over = Some(HandOver { target, until });
        Ok(())
    }

    /// Selects a successor among the other voters that have acknowledged at least height `least`, or returns this
    /// replica if there is none. It prefers a voter that responded recently, then one that is not fenced, then the one
    /// with the least handicap, then the most current.
    pub(crate) fn best_target(&self, now: Moment, least: Height) -> Slot {
        let Role::Leader(leader) = &self.role else { return self.me };
        let recent =
            |progress: &Progress| progress.contact.is_some_and(|contact| now.since(contact) < self.timing.election);
        let eligible = leader
            .progress
            .iter()
            .filter(|(slot, progress)| self.config().voter(**slot).is_some() && progress.acknowledged >= least);
        let best = eligible.max_by_key(|(slot, progress)| {
            let handicap = self.timing.handicap(**slot);
            (recent(progress), !self.fenced_peers.contains(slot), Reverse(handicap), progress.acknowledged)
        });
        best.map_or(self.me, |(slot, _)| *slot)
    }

    /// Returns true if this replica has led for long enough to try a successor that was fenced when the view started.
    pub(crate) fn may_retry_fenced(&self, now: Moment) -> bool {
        match &self.role {
            Role::Leader(leader) => now >= leader.since.plus(RETRY_FENCED_ELECTIONS * self.timing.election),
            Role::Follower(_) | Role::Candidate(_) => false,
        }
    }

    /// Completes the transfer in progress if its target has acknowledged the head.
    pub(crate) fn drive_hand_over(&mut self, now: Moment, out: &mut Effects) {
        let Role::Leader(LeaderState { hand_over: Some(HandOver { target, .. }), progress, .. }) = &self.role else {
            return;
        };
        let head = self.chain.head().height;
        let target = *target;
        if progress.get(&target).is_some_and(|progress| progress.acknowledged == head) {
            self.hand_over_now(now, target, out);
        }
    }

    /// Asks all voters to vote for a view led by `target`, and votes for it.
    pub(crate) fn hand_over_now(&mut self, now: Moment, target: Slot, out: &mut Effects) {
        let next = View::new(self.next_round(), target);
        for to in self.other_voters() {
            self.send(out, to, Message::HandOver { view: self.view, next });
        }
        self.vote_for(now, next, out);
    }

    /// Votes for `next` at the request of the current leader.
    pub(crate) fn on_hand_over(
        &mut self,
        now: Moment,
        from: Slot,
        view: View,
        next: View,
        out: &mut Effects,
    ) -> Result<(), Reject> {
        if view != self.view {
            return Err(Reject::StaleView { received: view, current: self.view });
        }
        if view.leader != from {
            return Err(Reject::WrongLeader { view, from });
        }
        if !self.can_vote() {
            return Err(Reject::NotAVoter);
        }
        if !self.is_active_voter(next.leader) {
            return Err(Reject::UnknownSlot { slot: next.leader });
        }
        if next <= view {
            return Err(Reject::StaleView { received: next, current: self.view });
        }
        self.vote_for(now, next, out);
        Ok(())
    }
}
