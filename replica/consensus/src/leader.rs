//! The leader: proposing blocks, counting acknowledgements and committing (`docs/internals/protocol.md#replication`).
//!
//! A new leader first proposes an empty block, the no-op. Its chain may end with blocks of earlier views, and it cannot
//! commit those by counting acknowledgements: a chain with a higher rank could still replace them (Raft §5.4.2, Figure
//! 8). Committing the no-op commits them too. The leader then pipelines blocks up to a window, and writes each to its
//! own disk while it sends it. It never retransmits a block, because followers fetch what they miss.
//!
//! A leader gives up its view on its own in three cases:
//!
//! - No quorum has responded for an election timeout (Raft's CheckQuorum).
//! - Its disk hangs while another voter's disk works (`slow_disk`).
//! - A member has voted for a higher view and can rejoin only through a view change.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use bytes::Bytes;
use lockstep_types::{Block, BlockHeader, BlockRef, Change, Digest, Height, LogTime, Slot, View, block::encode_body};

use crate::effects::{Effects, HardState, Moment, ReadId, Record};
use crate::message::Message;
use crate::planted::{inject, invariant};
use crate::reject::Reject;
use crate::replica::{Replica, Role};
use crate::transfer::HandOver;

/// The leader stops pushing new blocks to a follower that is more than this many windows behind.
const PUSH_WINDOWS: u64 = 2;
/// The bytes by which it may be behind if the window has grown, and which it may then buffer above a gap.
pub(crate) const PUSH_BYTES_MAX: u64 = 40 << 20;

/// The minimum age of a view, in election timeouts, before its leader replaces it to readmit a member.
const READMISSION_ELECTIONS: u64 = 2;

/// The state of the leader of the current view.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct LeaderState {
    /// The time when this replica became leader.
    pub since: Moment,
    /// The height of the head at the start of the view. The no-op is directly above it.
    pub start: Height,
    /// The progress of each peer in this view. Standbys are tracked but never count toward a quorum.
    pub progress: BTreeMap<Slot, Progress>,
    /// The time of the next heartbeat.
    pub heartbeat_at: Moment,
    /// The number of the last heartbeat round.
    pub round: u64,
    /// Two samples of the committed height, older first and about half an election timeout apart, and the time of the
    /// newer one. A member counts as caught up if it has reached the older sample.
    pub commit_samples: (Moment, [Height; 2]),
    /// Reads that wait for the no-op to commit or for the next round to start.
    pub reads_waiting: VecDeque<ReadId>,
    /// Reads that wait for a round to be confirmed, each with the round and the committed height at its start.
    pub reads_in_round: VecDeque<(u64, ReadId, Height)>,
    /// The start of the last round that overlapped another.
    pub overlapped_at: Moment,
    /// The total size of this view's blocks after each of the recent ones, newest first. A peer that is `n` blocks
    /// behind thus lacks `totals[0] - totals[n]` bytes.
    pub totals: VecDeque<u64>,
    /// The leadership transfer in progress. It blocks new proposals.
    pub hand_over: Option<HandOver>,
    /// The last time at which the other voters were slow to commit a block that the leader had not synced.
    pub last_slow_commit: Option<Moment>,
}

/// The leader's knowledge of one peer in the current view.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Progress {
    /// The highest height of the leader's chain that the peer has acknowledged. It never decreases within a view.
    pub acknowledged: Height,
    /// The highest heartbeat round that the peer has replied to.
    pub round: u64,
    /// The time of the peer's last response. Any response counts, because a peer that is catching up is still reachable
    /// (counterexample "contact-vs-progress").
    pub contact: Option<Moment>,
}

impl LeaderState {
    /// Returns the height that `member` has acknowledged, and whether it responded in the last `recent` microseconds.
    pub fn acknowledged(&self, member: Slot, now: Moment, recent: u64) -> Option<(Height, bool)> {
        let progress = self.progress.get(&member)?;
        let is_recent = progress.contact.is_some_and(|contact| now.since(contact) < recent);
        Some((progress.acknowledged, is_recent))
    }
}

impl Replica {
    /// Becomes leader of the current view and proposes the no-op. The caller has checked that the certificate is
    /// complete and that this replica has its highest chain.
    pub(crate) fn become_leader(&mut self, now: Moment, out: &mut Effects) {
        assert!(self.view.leader == self.me, "{} is not the leader of view {}", self.me, self.view);
        invariant!(self.can_vote() && self.vote_is_durable(), "leading view {} without a durable vote", self.view);
        self.catch_up = None;
        let start = self.chain.head();
        let lead = self.persist(Record::HardState(HardState::Lead(self.view)), out);
        // The certificate counts as contact, so the leader has a full election timeout to reach a quorum.
        let in_contact = Progress { contact: Some(now), ..Progress::default() };
        let progress = self.peers().into_iter().map(|slot| (slot, in_contact)).collect();
        self.role = Role::Leader(LeaderState {
            since: now,
            start: start.height,
            progress,
            heartbeat_at: now.plus(self.options.heartbeat),
            round: 0,
            commit_samples: (now, [start.height; 2]),
            reads_waiting: VecDeque::new(),
            reads_in_round: VecDeque::new(),
            overlapped_at: now,
            // The no-op is empty.
            totals: VecDeque::from([0, 0]),
            hand_over: None,
            last_slow_commit: None,
        });

        let no_op = self.next_block(encode_body(&[]), self.chain.log_time(), None);
        self.append(now, no_op.clone(), out);
        for to in self.peers() {
            // No block of this view may be sent before `Lead` is durable. After a crash, the replica could otherwise
            // lead the view again and propose different blocks (counterexample "restarted-leader").
            let message = Message::Propose { view: self.view, block: no_op.clone(), committed: self.committed };
            self.send_after(out, lead, to, message);
        }
    }

    /// Returns true if this replica leads and its no-op is committed. Proposals and reads wait for that.
    pub(crate) fn no_op_committed(&self) -> bool {
        match &self.role {
            Role::Leader(leader) => self.committed.height > leader.start,
            Role::Follower(_) | Role::Candidate(_) => false,
        }
    }

    /// Returns true if [`crate::Input::Propose`] would succeed: this replica leads, its no-op is committed, no
    /// leadership transfer or membership change is in progress, and the window is not full.
    pub fn can_propose(&self) -> bool {
        match &self.role {
            Role::Leader(leader) => {
                let window_floor = self.committed.height.max(leader.start);
                self.can_change() && self.chain.head().height.above(window_floor) < self.timing.window
            }
            Role::Follower(_) | Role::Candidate(_) => false,
        }
    }

    /// Returns true if a membership change may be proposed. The window does not apply: on a busy service it is always
    /// full, and the membership could never change.
    pub(crate) fn can_change(&self) -> bool {
        match &self.role {
            Role::Leader(leader) => {
                self.no_op_committed() && leader.hand_over.is_none() && self.change_in_flight().is_none()
            }
            Role::Follower(_) | Role::Candidate(_) => false,
        }
    }

    pub(crate) fn propose(&mut self, now: Moment, body: Bytes, time: LogTime, out: &mut Effects) -> Result<(), Reject> {
        if !self.can_propose() {
            return Err(Reject::NotReady);
        }
        out.proposed = Some(self.extend(now, body, time, None, out));
        Ok(())
    }

    /// Appends a new block to the leader's chain and sends it to the peers that are keeping up.
    pub(crate) fn extend(
        &mut self,
        now: Moment,
        body: Bytes,
        time: LogTime,
        change: Option<Change>,
        out: &mut Effects,
    ) -> BlockRef {
        // `Chain::proves` relies on both conditions.
        invariant!(self.no_op_committed(), "proposal without leadership or before the no-op is committed");
        invariant!(self.change_in_flight().is_none(), "proposal above an uncommitted membership change");
        let block = self.next_block(body, time, change);
        self.append(now, block.clone(), out);
        let head = block.height();

        let Role::Leader(leader) = &mut self.role else { unreachable!("only a leader extends its chain") };
        let total = leader.totals[0] + block.body().len() as u64;
        leader.totals.truncate((PUSH_WINDOWS * self.timing.window) as usize);
        leader.totals.push_front(total);

        let Role::Leader(leader) = &self.role else { unreachable!("the role has not changed") };
        for (to, progress) in &leader.progress {
            // Pushing to a peer that is far behind or down would only fill its queue. It fetches the blocks later.
            let behind = head.above(progress.acknowledged.max(leader.start));
            // Beyond the configured windows, a peer gets the block only if the blocks that it lacks are small enough.
            let lacks_few_bytes = || match leader.totals.get(behind as usize) {
                Some(acknowledged_total) => total - acknowledged_total <= PUSH_BYTES_MAX,
                None => false,
            };
            if behind <= PUSH_WINDOWS * self.options.window || lacks_few_bytes() {
                let message = Message::Propose { view: self.view, block: block.clone(), committed: self.committed };
                self.send(out, *to, message);
            }
        }
        block.reference()
    }

    /// Returns the log time for the next block. It follows the wall clock, but never decreases.
    ///
    /// Unless a quorum confirms the wall clock, log time advances by at most the monotonic time since the parent plus a
    /// slew, which limits the harm of a clock that jumps ahead (counterexample "clock-jump").
    pub(crate) fn next_log_time(&self, now: Moment, wall: LogTime, is_confirmed: bool) -> LogTime {
        let parent = self.chain.log_time();
        if is_confirmed || parent == LogTime::default() {
            return wall.max(parent);
        }
        let gain_ms = (now.since(self.head_since) / 1_000).saturating_add(self.options.slew_ms);
        let latest = LogTime::from_millis(parent.as_millis().saturating_add(gain_ms));
        wall.clamp(parent, latest)
    }

    /// Builds the block that follows the head.
    fn next_block(&self, body: Bytes, log_time: LogTime, change: Option<Change>) -> Block {
        let head = self.chain.head();
        let header = BlockHeader {
            service: self.service,
            epoch: self.config().epoch(),
            view: self.view,
            height: head.height.next(),
            parent: head.hash,
            body: Digest::ZERO,
            log_time,
            change,
        };
        Block::new(header, body)
    }

    pub(crate) fn on_ack(
        &mut self,
        now: Moment,
        from: Slot,
        view: View,
        height: Height,
        hash: Digest,
        out: &mut Effects,
    ) -> Result<(), Reject> {
        let current = self.view;
        let committed_before = self.committed.height;
        let Role::Leader(leader) = &mut self.role else {
            return Err(Reject::WrongLeader { view, from: self.me });
        };
        if view != current {
            return Err(Reject::StaleView { received: view, current });
        }
        // The sender may have joined through a change that this leader does not have.
        let Some(progress) = leader.progress.get_mut(&from) else { return Err(Reject::UnknownSlot { slot: from }) };
        progress.contact = Some(now);

        // The follower's head may be a leftover from an earlier view. That says nothing about this leader's blocks.
        let on_chain = self.chain.holds_hash(height, hash);
        inject!(planted!("foreign-chain-counted"), on_chain = true);
        if !on_chain {
            return Err(Reject::OtherChain { height });
        }
        progress.acknowledged = progress.acknowledged.max(height);
        self.count_acknowledgements(out);
        self.record_commit_delay(now, committed_before);
        self.drive_hand_over(now, out);
        Ok(())
    }

    /// Advances the commit pointer to the highest block that a quorum has acknowledged.
    pub(crate) fn count_acknowledgements(&mut self, out: &mut Effects) {
        let Role::Leader(leader) = &self.role else { return };
        // The leader counts toward the quorum only with the blocks that are on its own disk.
        let own = self.durable_height();
        inject!(planted!("own-write-unsynced"), own = self.chain.head().height);
        let reached = self.acknowledged_by_quorums(|slot| {
            if slot == self.me { Some(own) } else { leader.progress.get(&slot).map(|progress| progress.acknowledged) }
        });
        if reached <= self.committed.height {
            return;
        }

        let block = self.chain.at(reached).expect("acknowledged blocks are on the chain");
        // A block of an earlier view can be replaced even though a quorum has it. It is committed only together with a
        // block of this view (Raft §5.4.2).
        let own_view = block.view == self.view;
        inject!(planted!("older-view-committed"), own_view = true);
        if own_view {
            let commits_no_op = self.committed.height <= leader.start;
            self.committed = block;
            out.committed = Some(block);
            if commits_no_op {
                // Reads may have been waiting for the no-op.
                self.start_read_round(out);
            }
        }
    }

    pub(crate) fn on_heartbeat_reply(
        &mut self,
        now: Moment,
        from: Slot,
        view: View,
        round: u64,
        out: &mut Effects,
    ) -> Result<(), Reject> {
        let current = self.view;
        let Role::Leader(leader) = &mut self.role else { return Err(Reject::Unexpected) };
        if view != current {
            return Err(Reject::StaleView { received: view, current });
        }
        // The sender may have joined through a change that this leader does not have.
        let Some(progress) = leader.progress.get_mut(&from) else { return Err(Reject::UnknownSlot { slot: from }) };
        progress.contact = Some(now);
        // A reply to a round that has not started must not confirm future reads.
        if round > leader.round {
            return Err(Reject::Unexpected);
        }
        progress.round = progress.round.max(round);
        self.confirm_reads(out);
        Ok(())
    }

    /// Starts a new heartbeat round and sends a heartbeat to every peer.
    pub(crate) fn heartbeat(&mut self, out: &mut Effects) {
        let head = self.chain.head();
        let committed = self.committed;
        let view = self.view;
        let Role::Leader(leader) = &mut self.role else { return };
        leader.round += 1;
        let round = leader.round;

        let heartbeat = |progress: &Progress| Message::Heartbeat {
            view,
            round,
            head,
            committed,
            acknowledged: progress.acknowledged,
        };
        let messages: Vec<_> = leader.progress.iter().map(|(to, progress)| (*to, heartbeat(progress))).collect();
        for (to, message) in messages {
            self.send(out, to, message);
        }
    }

    pub(crate) fn tick_leader(&mut self, now: Moment, out: &mut Effects) {
        self.settle_membership(now, out);
        self.tick_reads(now, out);

        let Role::Leader(leader) = &mut self.role else { return };
        if now >= leader.heartbeat_at {
            leader.heartbeat_at = now.plus(self.options.heartbeat);
            let (sampled_at, [_, newer]) = leader.commit_samples;
            if now.since(sampled_at) >= self.timing.election / 2 {
                leader.commit_samples = (now, [newer, self.committed.height]);
            }
            self.heartbeat(out);
            self.recount(out);
        }

        self.drive_hand_over(now, out);
        let Role::Leader(leader) = &mut self.role else { return };
        if leader.hand_over.is_some_and(|hand_over| now >= hand_over.deadline(&self.timing)) {
            leader.hand_over = None;
        }

        if now >= self.check_quorum_deadline() {
            // Step down, so that followers that still hear this leader are free to elect another one.
            let next = View::new(self.next_round(), self.config().successor(self.me));
            self.vote_for(now, next, out);
        } else if now >= self.slow_disk_deadline() {
            // The successor must have synced a block that this replica has not.
            let target = self.best_target(now, self.first_unsynced());
            self.hand_over_now(now, target, out);
        } else if now >= self.readmission_deadline() {
            // The new view is above the member's vote, so the member can take part again.
            let next = View::new(self.next_round(), self.me);
            self.vote_for(now, next, out);
        }
    }

    /// Checks the quorums again without new responses. After a voter is removed, the earlier responses may be enough,
    /// and no peer may be left whose next response would trigger the check.
    fn recount(&mut self, out: &mut Effects) {
        self.count_acknowledgements(out);
        self.confirm_reads(out);
    }

    pub(crate) fn leader_deadline(&self, leader: &LeaderState) -> Moment {
        let hand_over = leader.hand_over.map_or(leader.heartbeat_at, |hand_over| hand_over.deadline(&self.timing));
        leader
            .heartbeat_at
            .min(hand_over)
            .min(self.overlap_deadline(leader))
            .min(self.check_quorum_deadline())
            .min(self.slow_disk_deadline())
            .min(self.readmission_deadline())
    }

    /// Returns the time at which the leader steps down unless it hears from a quorum again.
    fn check_quorum_deadline(&self) -> Moment {
        let Role::Leader(leader) = &self.role else { return Moment::NEVER };
        inject!(planted!("leads-without-quorum"), return Moment::NEVER);
        let contact = self.reached(|slot| {
            // The leader is always in contact with itself.
            if slot == self.me { Some(Moment::NEVER) } else { leader.progress.get(&slot)?.contact }
        });
        contact.plus(self.timing.election)
    }

    /// Returns the time at which the leader starts a new view of its own to readmit a member that voted for a higher
    /// view (counterexample "lone-timeout").
    ///
    /// Such a member can never acknowledge a block in this view. It may be a standby that voted on the basis of a
    /// promotion that was later truncated.
    fn readmission_deadline(&self) -> Moment {
        let Role::Leader(leader) = &self.role else { return Moment::NEVER };
        let is_member = |slot: Slot| self.is_active_voter(slot) || self.config().member(slot).is_some();
        let locked_out = self.peer_votes.iter().any(|(slot, (view, _))| *view > self.view && is_member(*slot));
        inject!(planted!("muted-voter-stays"), locked_out = false);
        if !locked_out {
            return Moment::NEVER;
        }
        let delay = READMISSION_ELECTIONS * self.timing.election;
        // An uncommitted no-op may need that very member. It may also just be waiting for slow disks, so wait longer.
        let delay = if self.no_op_committed() { delay } else { delay.max(self.options.slow_disk) };
        leader.since.plus(delay)
    }
}
