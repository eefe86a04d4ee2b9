//! The state of a replica, its entry point [`Replica::step`], and the operations that all roles share.
//!
//! A replica has one of three roles in its current view:
//!
//! - A follower accepts blocks from the view's leader. Replicas normally start in this role.
//! - A candidate has voted for the view and waits for it to start. Unlike in Raft, every replica that has voted is a
//!   candidate, not only the nominated leader.
//! - The leader has collected a certificate for the view and proposes blocks.
//!
//! Writes are asynchronous. The core numbers each record that it asks the host to persist, and updates its state in
//! memory immediately. A message that vouches for a record is tagged with that number, and the host holds it back until
//! the record is durable. Records become durable in order, so one number covers all earlier records.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};

use lockstep_types::{Block, BlockRef, Digest, Epoch, Height, ServiceId, Slot, SnapshotRef, View, limits};

use crate::catch_up::CatchUp;
use crate::chain::Chain;
use crate::effects::{Effects, Input, Moment, Record, RecordSeq};
use crate::follower::FollowerState;
use crate::leader::LeaderState;
use crate::message::{Envelope, Message};
use crate::planted::invariant;
use crate::recovered::Recovered;
use crate::reject::Reject;
use crate::view_change::CandidateState;

/// The maximum number of rounds by which a message may be ahead of the current view. No correct peer gets that far
/// ahead, and a vote for such a view could never be undone.
pub const ROUNDS_AHEAD: u64 = 1 << 32;

/// The [handicap](Timing::handicaps) from which a voter cannot serve, and leads only if no other can.
pub const SEVERE_HANDICAP: u64 = 1_000_000;

/// Timeouts and limits. Durations are in microseconds unless noted. All replicas of a service use the same values.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Options {
    /// The interval between a leader's heartbeats.
    pub heartbeat: u64,
    /// The election timeout. A follower that has not heard from its leader for this long starts a pre-vote, and a
    /// leader that has not heard from a quorum steps down. Must be at least four heartbeat intervals.
    pub election: u64,
    /// The maximum number of uncommitted blocks of its own view that a leader may have. Blocks of earlier views do not
    /// count (counterexample "full-window"). Must be at least 1.
    pub window: u64,
    /// The maximum number of blocks that a nominated leader fetches. If it lacks more, it nominates a voter that has
    /// them.
    pub lead_lag: u64,
    /// The time after which a pending write counts as hung. A leader then transfers leadership to a voter with a faster
    /// disk (counterexample "contact-vs-progress").
    pub slow_disk: u64,
    /// The milliseconds per block by which log time may advance faster than the leader's monotonic clock
    /// (counterexample "clock-jump").
    pub slew_ms: u64,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            heartbeat: 50_000,
            election: 500_000,
            window: limits::WINDOW_BLOCKS,
            lead_lag: 512,
            slow_disk: 4_000_000,
            slew_ms: 1_000,
        }
    }
}

/// The values that the host adapts to the network and the voters. Durations are in microseconds. None of them affects
/// safety, so they may differ between replicas and change at any time.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Timing {
    /// Replaces [`Options::election`].
    pub election: u64,
    /// Replaces [`Options::window`] for proposals. The further blocks are also limited in bytes.
    pub window: u64,
    /// The time after which a round of reads may start although the previous one has not ended.
    pub read_pause: Option<u64>,
    /// The time that the network may add to an exchange of blocks with each peer.
    pub delays: BTreeMap<Slot, u64>,
    /// The delay that clients should expect if a voter led now, for the voters of which the host knows it. It includes
    /// this replica. Leadership goes to the voter with the least.
    pub handicaps: BTreeMap<Slot, u64>,
}

impl Timing {
    pub(crate) fn delay(&self, peer: Slot) -> u64 {
        self.delays.get(&peer).copied().unwrap_or(0)
    }

    pub(crate) fn handicap(&self, voter: Slot) -> u64 {
        self.handicaps.get(&voter).copied().unwrap_or(0)
    }
}

/// A replica's role in its current view, for status and metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RoleName {
    /// Follows the leader, or waits to hear from one.
    Follower,
    /// Has voted for a view change and waits for the new view to start.
    Candidate,
    /// Leads the view.
    Leader,
}

/// The consensus state of one member: a voter, a standby, or a replica that is about to join.
///
/// Every step checks these invariants:
///
/// - The view never decreases, and is never below the view of the head or of the newest vote.
/// - The commit pointer never moves back and always names a block on the chain.
/// - A committed block is never replaced.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Replica {
    pub(crate) service: ServiceId,
    pub(crate) me: Slot,
    pub(crate) options: Options,
    pub(crate) timing: Timing,
    pub(crate) chain: Chain,
    /// The commit pointer: the last block known to be committed. It is not persisted.
    pub(crate) committed: BlockRef,
    /// The current view: the highest that this replica has voted for, has led, or knows to have started.
    pub(crate) view: View,
    /// The view of this replica's newest vote, and the record that persists it.
    pub(crate) vote: Option<(View, RecordSeq)>,
    /// The last record handed to the host.
    pub(crate) queued: RecordSeq,
    /// The last record known to be durable.
    pub(crate) durable: RecordSeq,
    /// The blocks that are not durable yet, lowest first, each with its record and the time when it was queued.
    pub(crate) unsynced: VecDeque<(RecordSeq, BlockRef, Moment)>,
    /// The highest vote received from each peer: the view and the peer's head.
    pub(crate) peer_votes: BTreeMap<Slot, (View, BlockRef)>,
    /// The peers whose latest vote reported that they are fenced.
    pub(crate) fenced_peers: BTreeSet<Slot>,
    /// The last height that the host has applied, and the execution digest there.
    pub(crate) applied: (Height, Digest),
    /// The time when the head was appended. It limits how far the next block's log time may advance.
    pub(crate) head_since: Moment,
    pub(crate) catch_up: Option<CatchUp>,
    /// The snapshot offered to peers that need compacted blocks.
    pub(crate) offer: Option<SnapshotRef>,
    /// The [`Record::Base`] of the last installed snapshot. Messages that vouch for the head wait for it.
    pub(crate) base_record: RecordSeq,
    /// The snapshot that the host is installing.
    pub(crate) installing: Option<SnapshotRef>,
    /// See [`Input::Fence`].
    pub(crate) fenced: bool,
    /// The rank of the highest block that this replica may have acknowledged and then lost. Set only at startup, and
    /// cleared when the head reaches it.
    pub(crate) recovery_target: Option<(View, Height)>,
    /// The settled and the newest epoch when the per-peer state was last updated.
    pub(crate) peer_epochs: (Epoch, Epoch),
    pub(crate) role: Role,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Role {
    Follower(FollowerState),
    Candidate(CandidateState),
    Leader(LeaderState),
}

impl Replica {
    /// Starts a replica from its durable state. Use [`Recovered::new`] for an empty disk. The commit pointer starts at
    /// the newest snapshot, and the replica learns the rest from its peers.
    ///
    /// `me` is the slot assigned by the genesis or by a committed [`lockstep_types::Change::AddStandby`]. The replica's
    /// own chain need not contain that change yet; see [`Self::standing`].
    pub fn start(service: ServiceId, me: Slot, options: Options, recovered: Recovered, now: Moment) -> Self {
        let head = recovered.chain.head();
        let recovery_target = recovered.recovery_target();
        // The replica starts in the highest view that its durable state mentions.
        let persisted = [recovered.timeout, recovered.lead, recovery_target.map(|(view, _)| view)];
        let view = persisted.into_iter().flatten().fold(head.view, View::max);
        let vote = recovered.timeout.map(|view| (view, RecordSeq::ZERO));

        // A replica never resumes leading a view after a restart, because it may have sent blocks that it had not
        // synced (counterexample "restarted-leader"). It starts as a follower and votes for another view in its first
        // step.
        let has_open_vote = recovered.timeout == Some(view) && head.view < view;
        let role = if has_open_vote && view.leader != me {
            // The replica voted for this view and has no block of it. The vote may never have been delivered, so it is
            // sent again (counterexample "lost-timeout").
            Role::Candidate(CandidateState::since(now))
        } else {
            Role::Follower(FollowerState::new(now))
        };

        let base = recovered.chain.base();
        let epoch = recovered.chain.configuration_above(base.height).epoch();
        let Options { election, window, .. } = options;
        let mut replica = Replica {
            service,
            me,
            options,
            timing: Timing { election, window, read_pause: None, delays: BTreeMap::new(), handicaps: BTreeMap::new() },
            chain: recovered.chain,
            committed: recovered.committed,
            view,
            vote,
            queued: RecordSeq::ZERO,
            durable: RecordSeq::ZERO,
            unsynced: VecDeque::new(),
            peer_votes: BTreeMap::new(),
            fenced_peers: BTreeSet::new(),
            applied: (Height::ZERO, Digest::ZERO),
            head_since: now,
            catch_up: None,
            offer: None,
            base_record: RecordSeq::ZERO,
            installing: None,
            fenced: false,
            recovery_target,
            peer_epochs: (epoch, epoch),
            role,
        };
        replica.update_peers();
        replica
    }

    /// Adapts the replica to the network. This may move its [deadline](Self::deadline).
    pub fn set_timing(&mut self, timing: Timing) {
        self.timing = timing;
    }

    /// Processes one input and any expired timers. Inputs must arrive in the order in which they occurred, and `now`
    /// must never decrease.
    pub fn step(&mut self, now: Moment, input: Input) -> Effects {
        let mut out = Effects::default();
        let previous_view = self.view;
        let previous_commit = self.committed;
        let result = match input {
            Input::Tick => Ok(()),
            Input::Receive { from, epoch, message } => self.receive(now, from, epoch, message, &mut out),
            Input::Propose { body, wall, is_confirmed } => {
                let log_time = self.next_log_time(now, wall, is_confirmed);
                self.propose(now, body, log_time, &mut out)
            }
            Input::Change { change, expected, suspects } => self.change(now, change, expected, &suspects, &mut out),
            Input::Durable(seq) => {
                self.on_durable(now, seq, &mut out);
                Ok(())
            }
            Input::Applied { height, digest } => {
                assert!(
                    height <= self.committed.height,
                    "applied {height} exceeds committed {}",
                    self.committed.height
                );
                self.applied = (height, digest);
                Ok(())
            }
            Input::Offer(snapshot) => {
                self.offer = snapshot;
                Ok(())
            }
            Input::Installed { snapshot, log_time, configuration } => {
                self.on_installed(now, snapshot, log_time, configuration, &mut out);
                Ok(())
            }
            Input::InstallFailed => {
                self.installing = None;
                self.try_next_peer(now);
                Ok(())
            }
            Input::BaseUnlogged => {
                self.log_base(&mut out);
                Ok(())
            }
            Input::Restored { blocks, committed } => {
                self.restore(now, *blocks, committed, &mut out);
                Ok(())
            }
            Input::Resume { target, voted } => {
                self.resume(now, target, voted, &mut out);
                Ok(())
            }
            Input::Fence(fenced) => {
                self.fenced = fenced;
                Ok(())
            }
            Input::Disconnected(member) => {
                self.on_disconnected(now, member);
                Ok(())
            }
            Input::RolledBack(member) => {
                self.discard_votes(member);
                Ok(())
            }
            Input::Compact(height) => {
                self.compact(height);
                Ok(())
            }
            Input::Read(id) => {
                self.read(now, id, &mut out);
                Ok(())
            }
            Input::HandOver { target } => self.start_hand_over(now, target),
        };
        out.rejected = result.err();

        // Log recovery ends when the head ranks at least as high as the blocks that were lost.
        if let Some(target) = self.recovery_target
            && self.chain.head().rank() >= target
        {
            self.recovery_target = None;
        }
        self.tick(now, &mut out);
        self.update_peers();
        self.check_invariants(previous_view, previous_commit);
        out
    }

    /// Checks the state after a step, in constant time, given the view and the commit pointer before the step.
    fn check_invariants(&self, previous_view: View, previous_commit: BlockRef) {
        let view = self.view;
        let head = self.chain.head();
        let committed = self.committed;
        assert!(view >= head.view, "view {view} is below the view of head {head}");
        invariant!(view >= previous_view, "view decreased from {previous_view} to {view}");

        assert!(
            committed.height <= head.height && self.chain.holds(committed),
            "committed block {committed} is not on the chain that ends at {head}"
        );
        invariant!(committed.height >= previous_commit.height, "commit pointer moved back from {previous_commit}");
        invariant!(
            self.chain.holds(previous_commit) || previous_commit.height < self.chain.base().height,
            "committed block {previous_commit} was replaced"
        );

        let voted = self.vote.map(|(view, _)| view);
        match self.role {
            Role::Follower(_) => invariant!(voted <= Some(view), "follower in view {view} voted for a higher view"),
            Role::Candidate(_) => invariant!(voted == Some(view), "candidate in view {view} did not vote for it"),
            Role::Leader(_) => invariant!(view.leader == self.me, "{} leads view {view}", self.me),
        }
    }

    /// Validates a peer's message and dispatches it to its handler.
    fn receive(
        &mut self,
        now: Moment,
        from: Slot,
        epoch: Epoch,
        message: Message,
        out: &mut Effects,
    ) -> Result<(), Reject> {
        let ahead = self.check_sender(from, epoch)?;
        let round_max = self.view.round.saturating_add(ROUNDS_AHEAD);
        if message.highest_round().is_some_and(|round| round > round_max) {
            return Err(Reject::FarView { current: self.view });
        }
        match message {
            Message::Propose { view, block, committed } => self.on_propose(now, from, view, block, committed, out),
            Message::Heartbeat { view, round, head, committed, acknowledged } => {
                self.on_heartbeat(now, from, view, head, committed, out)?;
                self.send(out, from, Message::HeartbeatReply { view, round });
                self.acknowledge_again(acknowledged, out);
                self.commit_to(committed, out);
                Ok(())
            }
            Message::HeartbeatReply { view, round } => self.on_heartbeat_reply(now, from, view, round, out),
            Message::Ack { view, height, hash, applied: _, digest: _ } => {
                self.on_ack(now, from, view, height, hash, out)
            }
            Message::PreCheck { view } => self.on_pre_check(now, from, ahead, view, out),
            Message::PreCheckReply { view, would_leave, current, head, committed, fenced } => {
                self.on_pre_check_reply(now, from, ahead, view, would_leave, current, (head, fenced), committed, out)
            }
            Message::HandOver { view, next } => self.on_hand_over(now, from, view, next, out),
            Message::Timeout { view, rank, faults: _, fenced } => {
                if fenced {
                    self.fenced_peers.insert(from);
                } else {
                    self.fenced_peers.remove(&from);
                }
                self.on_timeout(now, from, ahead, view, rank, out)
            }
            Message::Fetch { after, anchor, tip } => {
                self.on_fetch(from, after, anchor, tip, out);
                Ok(())
            }
            Message::Fetched { after, blocks, committed } => self.on_fetched(now, from, after, blocks, committed, out),
        }
    }

    fn tick(&mut self, now: Moment, out: &mut Effects) {
        self.tick_catch_up(now, out);
        match &self.role {
            Role::Follower(_) => self.tick_follower(now, out),
            Role::Candidate(_) => self.tick_candidate(now, out),
            Role::Leader(_) => self.tick_leader(now, out),
        }
    }

    /// Returns the time by which the host must step the replica again, with [`Input::Tick`] if nothing else happens.
    pub fn deadline(&self) -> Moment {
        let role_deadline = match &self.role {
            Role::Follower(follower) => self.follower_deadline(follower),
            Role::Candidate(candidate) => self.candidate_deadline(candidate),
            Role::Leader(leader) => self.leader_deadline(leader),
        };
        match &self.catch_up {
            Some(catch_up) => role_deadline.min(catch_up.deadline(&self.timing)),
            None => role_deadline,
        }
    }

    /// Queues a record for the write-ahead log and returns its position.
    pub(crate) fn persist(&mut self, record: Record, out: &mut Effects) -> RecordSeq {
        self.queued = self.queued.next();
        out.persist.push((self.queued, record));
        self.queued
    }

    /// Appends a block to the chain, truncating any blocks at its height and above, and queues it for the disk. The
    /// caller must have validated the block.
    pub(crate) fn append(&mut self, now: Moment, block: Block, out: &mut Effects) {
        let height = block.height();
        if let Some(own) = self.chain.at(height)
            && own.view == block.view()
        {
            // A view has one leader, which proposes one block per height. All safety arguments depend on this, so the
            // replica halts if it is violated.
            assert!(own.hash == block.hash(), "two blocks at {height} in view {}", own.view);
        }
        assert!(height > self.committed.height, "block {block} would replace committed {}", self.committed);
        self.chain.put(block.header(), block.hash());

        // Truncated blocks that are already queued still reach the disk. The new block's record follows and replaces
        // them.
        while self.unsynced.back().is_some_and(|(_, queued, _)| queued.height >= height) {
            self.unsynced.pop_back();
        }
        let reference = block.reference();
        let seq = self.persist(Record::Block(block), out);
        self.unsynced.push_back((seq, reference, now));
        self.head_since = now;
        self.view = self.view.max(reference.view);
    }

    /// Returns the record that must be durable for the head to be durable.
    pub(crate) fn head_record(&self) -> RecordSeq {
        self.unsynced.back().map_or(self.base_record, |(seq, _, _)| *seq)
    }

    /// Returns the highest height of the chain that is durable on this replica.
    pub fn durable_height(&self) -> Height {
        match self.unsynced.front() {
            Some((_, first_unsynced, _)) => first_unsynced.height.prev(),
            None => self.chain.head().height,
        }
    }

    fn on_durable(&mut self, now: Moment, seq: RecordSeq, out: &mut Effects) {
        assert!(seq <= self.queued, "durable {seq} exceeds queued {}", self.queued);
        if let Role::Candidate(candidate) = &mut self.role
            && self.vote.is_some_and(|(_, record)| record > self.durable && record <= seq)
        {
            // The vote has just become durable. Other disks may be as slow as this one, so delay the election timeout
            // by twice the time that the write took. Otherwise every view could time out before its leader has synced.
            candidate.since = now.plus(2 * now.since(candidate.since));
        }

        self.durable = self.durable.max(seq);
        let disk_was_behind = self.is_disk_behind();
        while self.unsynced.front().is_some_and(|(queued, _, _)| *queued <= seq) {
            self.unsynced.pop_front();
        }
        if disk_was_behind && !self.is_disk_behind() {
            self.resume_catch_up(now, out);
        }

        // The write may complete a quorum of acknowledgements (on a leader) or of votes (on a candidate).
        self.count_acknowledgements(out);
        self.try_to_lead(now, out);
    }

    pub(crate) fn send(&self, out: &mut Effects, to: Slot, message: Message) {
        out.send.push(Envelope { to, epoch: self.config().epoch(), message });
    }

    /// Sends a message once record `seq` is durable.
    pub(crate) fn send_after(&self, out: &mut Effects, seq: RecordSeq, to: Slot, message: Message) {
        out.send_after.push((seq, Envelope { to, epoch: self.config().epoch(), message }));
    }
}
