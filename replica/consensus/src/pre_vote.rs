//! Pre-vote: a replica votes for a view change only after a quorum has said that it would too (Raft thesis §9.6;
//! `docs/internals/protocol.md#view-changes`).
//!
//! A vote is durable and locks its sender out of the current view. If replicas voted whenever they missed a few
//! heartbeats, one bad link would force a view change on the whole service. A pre-vote (`PreCheck`) commits neither
//! side to anything, and voters that still hear the leader deny it.
//!
//! Unlike in Raft, the replies also describe each voter's log. The requester uses them to nominate the voter with the
//! best chain, and to find blocks that it lacks while no leader is reachable.

use alloc::collections::BTreeMap;

use lockstep_types::{BlockRef, Slot, View};

use crate::effects::{Effects, Moment};
use crate::follower::FollowerState;
use crate::message::Message;
use crate::planted::{self, inject};
use crate::reject::Reject;
use crate::replica::{Replica, Role};
use crate::view_change::CandidateState;

/// A pre-vote in progress.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PreVote {
    /// The proposed view. Its round is final, but its leader is chosen from the replies.
    pub view: View,
    /// The replicas that have granted the pre-vote, including this one.
    pub grants: BTreeMap<Slot, Grant>,
    /// The time at which the pre-vote is repeated.
    pub retry_at: Moment,
}

/// The state that a replica reported when it granted a pre-vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Grant {
    /// The replica's last durable block.
    pub head: BlockRef,
    pub fenced: bool,
}

impl Replica {
    /// Returns true if this replica has lost its leader and would join a view change. Half the election timeout is
    /// enough, so that the first follower to time out finds the others ready.
    pub(crate) fn would_leave(&self, now: Moment) -> bool {
        match &self.role {
            Role::Follower(follower) => {
                follower.disconnected_at.is_some() || now.since(follower.last_contact()) >= self.timing.election / 2
            }
            Role::Candidate(_) => true,
            Role::Leader(_) => false,
        }
    }

    /// Returns the pre-vote in progress.
    pub(crate) fn pre_vote(&self) -> Option<&PreVote> {
        match &self.role {
            Role::Follower(follower) => follower.pre_vote.as_ref(),
            Role::Candidate(candidate) => candidate.pre_vote.as_ref(),
            Role::Leader(_) => None,
        }
    }

    /// Returns true if this replica grants pre-votes now. A candidate denies them until its own vote is durable.
    /// Otherwise views could keep changing faster than any disk can record them.
    fn grants_pre_vote(&self, now: Moment) -> bool {
        if self.recovery_target.is_some() || !self.would_leave(now) {
            return false;
        }
        matches!(self.role, Role::Follower(_)) || self.vote_is_durable()
    }

    pub(crate) fn on_pre_check(
        &mut self,
        now: Moment,
        from: Slot,
        ahead: bool,
        view: View,
        out: &mut Effects,
    ) -> Result<(), Reject> {
        // A grant is not binding, so even a non-voter grants it to a peer with a newer epoch. It may be a voter in that
        // epoch, and the requester counts the grant only if it is.
        let would_leave = view > self.view && self.grants_pre_vote(now) && (ahead || self.can_vote());
        let durable = self.chain.at(self.durable_height()).expect("durable blocks are on the chain");
        let reply = Message::PreCheckReply {
            view,
            would_leave,
            current: self.started_view(),
            // Report the durable head, so that a replica with a hung disk does not look like the best leader.
            head: durable,
            committed: self.known_committed(),
            fenced: self.fenced,
        };
        self.send(out, from, reply);
        self.send_vote_to_unknown_peer(from, view, out);
        if ahead && !self.other_voters().contains(&from) {
            // The requester became a voter through changes that this replica has missed, so this replica's pre-votes do
            // not reach it. Send it one: only its reply reveals the missing blocks.
            if let Some(pre_vote) = self.pre_vote() {
                self.send(out, from, Message::PreCheck { view: pre_vote.view });
            }
        }
        Ok(())
    }

    #[allow(clippy::too_many_arguments, reason = "the fields of one message")]
    pub(crate) fn on_pre_check_reply(
        &mut self,
        now: Moment,
        from: Slot,
        ahead: bool,
        view: View,
        would_leave: bool,
        current: View,
        (head, fenced): (BlockRef, bool),
        committed: BlockRef,
        out: &mut Effects,
    ) -> Result<(), Reject> {
        let pre_vote = match &mut self.role {
            Role::Follower(FollowerState { pre_vote: Some(pre_vote), .. })
            | Role::Candidate(CandidateState { pre_vote: Some(pre_vote), .. }) => pre_vote,
            Role::Follower(_) | Role::Candidate(_) | Role::Leader(_) => return Err(Reject::Unexpected),
        };
        if pre_vote.view != view {
            return Err(Reject::Unexpected);
        }
        if would_leave {
            pre_vote.grants.insert(from, Grant { head, fenced });
            self.commit_to(committed, out);
            if self.recovery_target.is_some() {
                // There is no leader from which a recovering replica could learn of the blocks that it lost.
                self.fetch_higher_chain(now, from, head, out);
            }
            self.try_to_vote(now, out);
        } else {
            // The view continues without this replica. It cannot hear the leader, but can fetch committed blocks from
            // this peer.
            self.learn_committed(now, from, ahead, current, committed, out);
            if self.is_suspended() {
                // This replica needs the highest chain of all, whose holder may deny because it is recovering too.
                self.fetch_higher_chain(now, from, head, out);
            }
        }
        Ok(())
    }

    /// Fetches the best chain among the replicas that granted the last pre-vote or voted for the current view, if that
    /// chain outranks the local one.
    ///
    /// This breaks a stalemate over which configuration applies. That chain may contain a change under which the
    /// reachable voters are a quorum, or lack an uncommitted change under which they are not. Its holder may be unable
    /// to start an election itself.
    pub(crate) fn fetch_best_known_chain(&mut self, now: Moment, out: &mut Effects) {
        let own = self.chain.head().rank();
        let granted = self.pre_vote().into_iter().flat_map(|pre_vote| &pre_vote.grants);
        let voted = self.peer_votes.iter().filter(|(_, (view, _))| *view == self.view);
        // Prefer a replica that has just replied. One that only voted may have died since.
        let best = granted
            .map(|(slot, grant)| (true, *slot, grant.head))
            .chain(voted.map(|(slot, (_, rank))| (false, *slot, *rank)))
            .filter(|(_, _, head)| head.rank() > own)
            .max_by_key(|(has_replied, _, head)| (*has_replied, head.rank()));
        if let Some((_, slot, head)) = best {
            self.fetch_higher_chain(now, slot, head, out);
        }
    }

    /// Returns true if this replica sends pre-votes. Fenced and recovering voters do, although they never act on a
    /// successful one. The replies tell a recovering replica where its lost blocks are, and the request makes the
    /// sender known to a peer that has missed membership changes.
    pub(crate) fn sends_pre_votes(&self) -> bool {
        self.config().voter(self.me).is_some()
    }

    /// Starts or repeats a pre-vote.
    pub(crate) fn start_pre_vote(&mut self, now: Moment, out: &mut Effects) {
        if !self.sends_pre_votes() {
            return;
        }

        let view_before = self.view;
        let was_fetching = self.catch_up.is_some();
        self.fetch_best_known_chain(now, out);
        let started_fetch = self.view != view_before || (!was_fetching && self.catch_up.is_some());
        if let Role::Candidate(candidate) = &mut self.role
            && started_fetch
        {
            // Postpone the pre-vote. It would lead to another view change, which cancels the catch-up.
            candidate.since = candidate.since.max(now);
            candidate.pre_vote = None;
            return;
        }

        let view = View::new(self.next_round(), self.me);
        inject!(planted!("no-pre-check"), return planted::skip_pre_vote(self, now, view, out));
        let pre_vote = PreVote {
            view,
            grants: BTreeMap::from([(self.me, Grant { head: self.chain.head(), fenced: self.fenced })]),
            retry_at: now.plus(2 * self.options.heartbeat),
        };
        match &mut self.role {
            Role::Follower(follower) => follower.pre_vote = Some(pre_vote),
            Role::Candidate(candidate) => candidate.pre_vote = Some(pre_vote),
            Role::Leader(_) => return,
        }
        for to in self.other_voters() {
            self.send(out, to, Message::PreCheck { view });
        }
        // A single voter is its own quorum and receives no replies.
        self.try_to_vote(now, out);
    }
}
