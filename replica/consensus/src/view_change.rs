//! View changes: voting for a new view and becoming its leader (`docs/internals/protocol.md#view-changes`; Viewstamped
//! Replication Revisited §4.2).
//!
//! After a successful pre-vote, a replica picks the next view and votes for it by persisting and broadcasting a
//! `Timeout`. The vote is a commitment to acknowledge no more blocks in lower views, and it names the voter's head. A
//! replica that receives a vote for a higher view casts the same vote if it has lost its leader too.
//!
//! The view number contains its leader, so picking a view also nominates the leader. If two replicas pick different
//! views at the same time, the voters of the lower view move on to the higher one. Raft instead splits the vote and
//! retries. The leader is not derived from the member list, because replicas may disagree on that list
//! (counterexample "ambiguous-leader").
//!
//! The votes of a quorum form the view's certificate. A committed block was acknowledged by a quorum, so at least one
//! voter in the certificate acknowledged it before voting. The chain with the highest rank in the certificate therefore
//! contains the block. The nominee fetches that chain if necessary, and only then starts to lead.
//!
//! A vote cannot be withdrawn. A replica that voted while the others stayed in their view is locked out of that view,
//! so the leader starts a higher one to readmit it (counterexample "lone-timeout").

use alloc::collections::{BTreeMap, BTreeSet};
use core::cmp::Reverse;

use lockstep_types::{BlockRef, Configuration, Slot, View};

use crate::effects::{Effects, HardState, Moment, Record, RecordSeq};
use crate::follower::FollowerState;
use crate::message::Message;
use crate::planted::{self, inject, invariant};
use crate::pre_vote::{Grant, PreVote};
use crate::reject::Reject;
use crate::replica::{Replica, Role, SEVERE_HANDICAP};

/// After the leader disconnects, a follower waits one heartbeat interval divided by this before it starts a pre-vote.
const DISCONNECT_DELAY_DIVISOR: u64 = 4;

/// The state of a replica that has voted for the current view and waits for it to start.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct CandidateState {
    /// The start of the election timeout. It moves into the future when the vote becomes durable, to allow for slow
    /// disks.
    pub since: Moment,
    /// The time at which the vote is sent again.
    pub retry_at: Moment,
    /// The record on which the last broadcast of the vote waits. The vote is not repeated until it is durable, so that
    /// copies do not pile up behind a hung disk.
    pub sent_after: RecordSeq,
    /// The pre-vote for the next view, once this view has timed out.
    pub pre_vote: Option<PreVote>,
    /// The number of times that this replica has nominated each voter since it last had a leader.
    pub nominations: BTreeMap<Slot, u32>,
}

impl CandidateState {
    /// Starts the election timeout now. The vote is sent at the next tick.
    pub fn since(now: Moment) -> Self {
        CandidateState {
            since: now,
            retry_at: now,
            sent_after: RecordSeq::ZERO,
            pre_vote: None,
            nominations: BTreeMap::new(),
        }
    }

    /// Returns the time at which the candidate starts or repeats the pre-vote for the next view.
    fn pre_vote_at(&self, election_timeout: u64) -> Moment {
        match &self.pre_vote {
            Some(pre_vote) => pre_vote.retry_at,
            None => self.since.plus(election_timeout),
        }
    }
}

impl Replica {
    /// Returns a round above every round that this replica has seen. `receive` bounds the rounds that peers can report.
    pub(crate) fn next_round(&self) -> u64 {
        let voted = self.peer_votes.values().map(|(view, _)| view.round).max().unwrap_or(0);
        self.view.round.max(voted).saturating_add(1)
    }

    /// Votes for `view` and becomes a candidate. From this step on, the replica acknowledges nothing in lower views.
    pub(crate) fn vote_for(&mut self, now: Moment, view: View, out: &mut Effects) {
        assert!(view > self.view, "vote for view {view}, which is not above {}", self.view);
        invariant!(self.recovery_target.is_none(), "recovering replica votes for view {view}");
        self.fail_reads(out);
        self.catch_up = None;
        self.view = view;
        let seq = self.persist(Record::HardState(HardState::Timeout(view)), out);
        self.vote = Some((view, seq));

        // The nominations carry over from one failed view to the next, so that `try_to_vote` tries other voters.
        let mut nominations = match &mut self.role {
            Role::Candidate(candidate) => core::mem::take(&mut candidate.nominations),
            Role::Follower(_) | Role::Leader(_) => BTreeMap::new(),
        };
        *nominations.entry(view.leader).or_default() += 1;
        let retry_at = now.plus(2 * self.options.heartbeat);
        self.role = Role::Candidate(CandidateState { retry_at, nominations, ..CandidateState::since(now) });
        self.broadcast_vote(out);
        self.try_to_lead(now, out);
    }

    /// Sends the vote to all other voters once it is durable.
    fn broadcast_vote(&mut self, out: &mut Effects) {
        let (seq, message) = self.vote_message().expect("a candidate has voted");
        for to in self.other_voters() {
            self.send_after(out, seq, to, message.clone());
        }
        if let Role::Candidate(candidate) = &mut self.role {
            candidate.sent_after = seq;
        }
    }

    /// Returns the newest vote as a message, and the record that must be durable before it is sent.
    pub(crate) fn vote_message(&self) -> Option<(RecordSeq, Message)> {
        let (view, vote_record) = self.vote?;
        // The vote names the head in memory, not the last durable block. An acknowledgement of the head may be waiting
        // for the same sync as the vote, and the vote must cover it (counterexample "understated-vote").
        let rank = self.chain.head();
        inject!(planted!("rank-of-the-disk"), rank = self.chain.at(self.durable_height()).unwrap_or(rank));
        // The head must be durable as well. It may have been fetched after the vote was queued.
        let seq = vote_record.max(self.head_record());
        inject!(planted!("timeout-unsynced"), seq = RecordSeq::ZERO);
        Some((seq, Message::Timeout { view, rank, faults: alloc::vec::Vec::new(), fenced: self.fenced }))
    }

    /// Sends the vote to a peer that is in a lower view and that this replica does not know as a voter.
    ///
    /// The peer joined through membership changes that this replica has missed, so broadcasts do not reach it. It would
    /// otherwise keep proposing views that this replica can never accept.
    pub(crate) fn send_vote_to_unknown_peer(&self, to: Slot, peer_view: View, out: &mut Effects) {
        if peer_view > self.view || self.started_view() == self.view {
            return;
        }
        if self.other_voters().contains(&to) || !self.can_vote() {
            return;
        }
        if let Some((seq, timeout)) = self.vote_message()
            && seq <= self.durable
        {
            self.send(out, to, timeout);
        }
    }

    /// Returns true if this replica is locked out of lower views but does not broadcast a vote, so it must tell a
    /// leader directly (counterexample "lone-timeout"). There are two such cases:
    ///
    /// - It lost its hard state and entered a leaderless view above any that it may have voted for
    ///   (counterexample "corrupt-tail").
    /// - It voted on the basis of a promotion that was later truncated, and is no longer a voter.
    ///
    /// The vote and the head that it names must be durable.
    pub(crate) fn is_locked_out(&self) -> bool {
        let voted = self.vote.is_some_and(|(view, seq)| view == self.view && seq <= self.durable);
        let is_non_voter = !self.is_active_voter(self.me) && self.recovery_target.is_none();
        let silent = self.view.is_nobodys() || is_non_voter;
        voted && silent && self.head_record() <= self.durable
    }

    /// Returns true if the newest vote is durable, or if there is none.
    pub(crate) fn vote_is_durable(&self) -> bool {
        self.vote.is_none_or(|(_, seq)| seq <= self.durable)
    }

    /// Returns the highest view that this replica knows to have started. A vote is not enough: its view may never
    /// start, for example if the voter loses power before the vote is durable.
    pub(crate) fn started_view(&self) -> View {
        match &self.role {
            Role::Leader(_) | Role::Follower(FollowerState { heard_at: Some(_), .. }) => self.view,
            Role::Follower(_) | Role::Candidate(_) => self.chain.head().view,
        }
    }

    /// Nominates a leader and votes for its view, if a quorum has granted the pre-vote.
    pub(crate) fn try_to_vote(&mut self, now: Moment, out: &mut Effects) {
        if self.recovery_target.is_some() || !self.is_electable() {
            return;
        }
        let Some(pre_vote) = self.pre_vote() else { return };
        let granted: BTreeSet<Slot> = pre_vote.grants.keys().copied().collect();
        if !self.is_quorum(&granted) {
            return;
        }

        let nominations = |slot: &Slot| match &self.role {
            Role::Candidate(candidate) => candidate.nominations.get(slot).copied().unwrap_or_default(),
            Role::Follower(_) | Role::Leader(_) => 0,
        };
        // Any voter is a safe choice, so this order only affects how soon the view starts. A fenced voter is the last
        // resort. An earlier nominee that failed to lead may be unable to reach a quorum. A handicap would delay the
        // clients. The best chain has the least to fetch. Ties go to a voter of the newest configuration, and then to
        // this replica.
        let preference = |(slot, Grant { head, fenced }): &(&Slot, &Grant)| {
            let rank = head.rank();
            inject!(planted!("longest-chain-leads"), rank = (View::ZERO, head.height));
            let stays = self.config().voter(**slot).is_some();
            let handicap = self.timing.handicap(**slot);
            (!fenced, Reverse(nominations(slot)), Reverse(handicap), rank, stays, **slot == self.me)
        };
        let eligible = pre_vote.grants.iter().filter(|(slot, _)| self.is_active_voter(**slot));
        let (&nominee, _) = eligible.max_by_key(preference).expect("a quorum is not empty");

        let view = View::new(pre_vote.view.round, nominee);
        if view > self.view {
            self.vote_for(now, view, out);
        }
    }

    /// Records a peer's vote and decides whether to cast the same vote. `ahead` is true if the peer has a newer epoch.
    pub(crate) fn on_timeout(
        &mut self,
        now: Moment,
        from: Slot,
        ahead: bool,
        view: View,
        rank: BlockRef,
        out: &mut Effects,
    ) -> Result<(), Reject> {
        if self.can_vote() {
            // Record the vote even if its nominee is no longer a voter, because the sender must still be readmitted.
            let (known_view, known_head) = self.peer_votes.entry(from).or_insert((view, rank));
            if view >= *known_view {
                *known_view = view;
                *known_head = rank;
            }
        }

        let unknown = !self.is_active_voter(view.leader);
        if unknown || !self.can_vote() {
            // A replica votes only for a leader that it knows as a voter. If it has missed membership changes, or is
            // recovering, it first fetches the sender's chain. The sender will repeat its vote.
            if ahead || self.recovery_target.is_some() {
                self.fetch_higher_chain(now, from, rank, out);
            }
            return Err(if unknown { Reject::UnknownSlot { slot: view.leader } } else { Reject::NotAVoter });
        }
        if view < self.view {
            return Err(Reject::StaleView { received: view, current: self.view });
        }
        if view == self.view {
            self.try_to_lead(now, out);
            return Ok(());
        }

        // The vote is for a higher view.
        let moved_on = |slot: &&Slot| self.peer_votes.get(slot).is_some_and(|(voted, _)| *voted > self.view);
        // The current view is doomed if so many voters have moved on that the rest are not a quorum.
        let lost_quorum = |config: &Configuration| config.voters().keys().filter(moved_on).count() > config.tolerated();
        let doomed = self.active_configs().any(|(_, config)| lost_quorum(config));
        let join = match &self.role {
            // The leader itself has given up the view: it stepped down, transferred leadership or restarted.
            Role::Follower(_) if from == self.view.leader => true,
            Role::Follower(_) | Role::Candidate(_) => self.would_leave(now) || doomed,
            // A leader that still has a quorum stays for now, and readmits the sender later with a view of its own.
            Role::Leader(_) => doomed,
        };
        if join {
            self.vote_for(now, view, out);
        }
        Ok(())
    }

    /// Notes that the connection from `member` has closed. If that is the leader, the pre-vote starts early. A single
    /// broken link does not end the view, because the other voters deny the pre-vote.
    pub(crate) fn on_disconnected(&mut self, now: Moment, member: Slot) {
        if member == self.view.leader
            && let Role::Follower(follower) = &mut self.role
        {
            follower.disconnected_at = Some(now);
        }
    }

    /// Discards the vote and pre-vote of a member whose disk was rolled back. They may understate its log, so they must
    /// not count toward a quorum. A leader that was already elected with such a vote keeps leading.
    pub(crate) fn discard_votes(&mut self, member: Slot) {
        self.peer_votes.remove(&member);
        if let Role::Follower(FollowerState { pre_vote: Some(pre_vote), .. })
        | Role::Candidate(CandidateState { pre_vote: Some(pre_vote), .. }) = &mut self.role
        {
            pre_vote.grants.remove(&member);
        }
    }

    /// Returns the head of each replica that has voted for the current view, including this one.
    fn certificate(&self) -> BTreeMap<Slot, BlockRef> {
        let peers = self.peer_votes.iter().filter(|(_, (view, _))| *view == self.view);
        peers.map(|(slot, (_, head))| (*slot, *head)).chain([(self.me, self.chain.head())]).collect()
    }

    /// Becomes leader if this replica is the nominee, a quorum has voted, and it has the highest chain among the
    /// voters. If it lacks that chain, it starts to fetch it.
    pub(crate) fn try_to_lead(&mut self, now: Moment, out: &mut Effects) {
        let Role::Candidate(_) = &self.role else { return };
        let Some((voted, seq)) = self.vote else { return };
        // The nominee's own vote counts only once it is durable, like any other.
        if self.view.leader != self.me || voted != self.view || seq > self.durable || !self.can_vote() {
            return;
        }

        let certificate = self.certificate();
        inject!(planted!("old-votes-counted"), certificate = planted::votes_for_any_view(self));
        // The quorum depends on the configurations on the local chain. Fetching may add a membership change, so this
        // check runs again after the catch-up (counterexample "uncommitted-change").
        let voters: BTreeSet<Slot> = certificate.keys().copied().collect();
        if !self.is_quorum(&voters) {
            return;
        }

        if self.fenced
            && let Some(other) = self.substitute_leader(&certificate)
        {
            // The voters did not know that this replica is fenced.
            self.yield_nomination(now, other, out);
            return;
        }
        if let Some(other) = self.voter_able_to_serve() {
            // A leader that restarts or steps down nominates its successor without asking.
            self.yield_nomination(now, other, out);
            return;
        }

        // The chain with the highest rank contains every committed block. A longer chain of an older view may not.
        let highest = *certificate.values().max_by_key(|head| head.rank()).expect("a quorum is not empty");
        inject!(planted!("longest-chain-leads"), highest = planted::longest_chain(&certificate));
        inject!(planted!("any-leader"), highest = self.chain.head());
        if self.chain.head().rank() >= highest.rank() {
            // Equal ranks imply the same block, because a leader proposes one block per height.
            assert!(
                self.chain.head().rank() > highest.rank() || self.chain.head().hash == highest.hash,
                "two blocks at {highest}"
            );
            self.become_leader(now, out);
        } else {
            self.catch_up_to(now, highest, out);
        }
    }

    /// Returns the next voter in the certificate that could lead instead of this fenced replica. A voter that is far
    /// behind, or is fenced too, would only pass leadership back.
    fn substitute_leader(&self, certificate: &BTreeMap<Slot, BlockRef>) -> Option<Slot> {
        let head = self.chain.head().height;
        let is_close =
            |slot: &Slot| certificate.get(slot).is_some_and(|rank| head.above(rank.height) <= self.options.lead_lag);
        let mut slot = self.me;
        for _ in 0..self.config().voters().len() {
            slot = self.config().successor(slot);
            if slot != self.me && is_close(&slot) && !self.fenced_peers.contains(&slot) {
                return Some(slot);
            }
        }
        None
    }

    /// Returns a voter that is known to be able to serve, if this nominee is not. Each is tried only once, because it
    /// may be unable to reach a quorum.
    fn voter_able_to_serve(&self) -> Option<Slot> {
        let Role::Candidate(candidate) = &self.role else { return None };
        if self.timing.handicap(self.me) < SEVERE_HANDICAP {
            return None;
        }
        let is_untried = |voter: &Slot| !candidate.nominations.contains_key(voter);
        let may_lead = |voter: &Slot| self.config().voter(*voter).is_some() && !self.fenced_peers.contains(voter);
        // The last leader has failed or is leaving, whatever its last report says.
        let last_leader = self.chain.head().view.leader;
        let able = self.timing.handicaps.iter().filter(|(_, handicap)| **handicap < SEVERE_HANDICAP);
        let choices = able.filter(|(voter, _)| **voter != last_leader && is_untried(voter) && may_lead(voter));
        choices.min_by_key(|(_, handicap)| **handicap).map(|(voter, _)| *voter)
    }

    /// Gives up this replica's nomination and votes for a new view led by `nominee`.
    pub(crate) fn yield_nomination(&mut self, now: Moment, nominee: Slot, out: &mut Effects) {
        let next = View::new(self.next_round(), nominee);
        self.vote_for(now, next, out);
    }

    /// Returns the time at which a follower starts a pre-vote. Followers are staggered by one heartbeat interval,
    /// starting with the leader's successor, so that two rarely start at once.
    fn election_deadline(&self, follower: &FollowerState) -> Moment {
        let voters = self.config().voters();
        let own_index = voters.keys().filter(|slot| **slot < self.me).count();
        let leader_index = voters.keys().filter(|slot| **slot < self.view.leader).count();
        // The number of voters between the leader and this replica, in a ring. The added multiple avoids an underflow.
        let place = (own_index + 2 * voters.len() - leader_index - 1) % voters.len();

        let timeout = follower.last_contact().plus(self.timing.election);
        // Give the other followers a moment to notice the disconnect. Until they do, they deny the pre-vote.
        let early = follower.disconnected_at.map(|at| at.plus(self.options.heartbeat / DISCONNECT_DELAY_DIVISOR));
        let first_deadline = match early {
            Some(early) => early.min(timeout),
            None => timeout,
        };
        first_deadline.plus(place as u64 * self.options.heartbeat)
    }

    pub(crate) fn follower_deadline(&self, follower: &FollowerState) -> Moment {
        if self.is_restarted_leader() {
            // It must vote for another view at once.
            return Moment::from_micros(0);
        }
        if !self.sends_pre_votes() {
            return Moment::NEVER;
        }
        match &follower.pre_vote {
            Some(pre_vote) => pre_vote.retry_at,
            None => self.election_deadline(follower),
        }
    }

    pub(crate) fn candidate_deadline(&self, candidate: &CandidateState) -> Moment {
        if !self.is_active_voter(self.me) {
            return Moment::NEVER;
        }
        if !self.vote_is_durable() || !self.sends_pre_votes() {
            return candidate.retry_at;
        }
        candidate.retry_at.min(candidate.pre_vote_at(self.timing.election))
    }

    /// Returns true if this replica restarted in a view that it was leading, or was nominated to lead. It must not
    /// resume that view (counterexample "restarted-leader").
    fn is_restarted_leader(&self) -> bool {
        self.view > View::ZERO
            && self.view.leader == self.me
            && matches!(self.role, Role::Follower(_))
            && self.can_vote()
    }

    pub(crate) fn tick_follower(&mut self, now: Moment, out: &mut Effects) {
        let Role::Follower(follower) = &self.role else { return };
        if self.is_restarted_leader() {
            // Vote for the lowest possible view. A higher one could disrupt a view that the others have started since.
            let successor = self.config().successor(self.me);
            let round = if successor > self.me { self.view.round } else { self.view.round.saturating_add(1) };
            self.vote_for(now, View::new(round, successor), out);
        } else if now >= self.follower_deadline(follower) {
            self.start_pre_vote(now, out);
        }
    }

    /// Repeats the vote, and starts a pre-vote for the next view if this one does not start in time.
    pub(crate) fn tick_candidate(&mut self, now: Moment, out: &mut Effects) {
        let is_voter = self.is_active_voter(self.me);
        let can_vote = self.can_vote();
        let durable = self.durable;
        let Role::Candidate(candidate) = &mut self.role else { return };
        if now >= candidate.retry_at && is_voter {
            candidate.retry_at = now.plus(2 * self.options.heartbeat);
            let sent = candidate.sent_after <= durable;
            inject!(planted!("timeout-repeated"), sent = true);
            if can_vote && sent {
                self.broadcast_vote(out);
            }
        }
        let Role::Candidate(candidate) = &self.role else { return };
        if self.vote_is_durable() && now >= candidate.pre_vote_at(self.timing.election) {
            self.start_pre_vote(now, out);
        }
    }
}
