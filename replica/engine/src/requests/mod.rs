//! Tracks client requests from arrival to reply.
//!
//! Any replica accepts any request. The leader proposes a command itself, and a follower forwards it to the leader. For
//! a read, the replica obtains a read index from the leader and answers from its own state once that height is applied.
//!
//! A request stays pending until it is answered or its deadline passes. It is retried when the leader changes or does
//! not respond. Retrying is always safe for reads and for commands in a session, which the session table deduplicates.
//! A command without a session is retried only if it is known not to have been proposed. Otherwise the client learns
//! that the outcome is unknown.
//!
//! A request waits for an election. A replica that has been without a leader for longer is *cut off*, and refuses
//! requests at its next scan. That short wait paces the clients that retry at once. A replica that hears its leader but
//! cannot reach it is cut off too.
//!
//! The number and the size of pending requests are bounded. Excess requests are refused before they reach a log.
//!
//! | Module | Contents |
//! |---|---|
//! | `pending` | The requests of this replica's own clients, and the rules for retrying them |
//! | `commands` | The leader's queue of commands and its proposed blocks |
//! | `reads` | Batching of read index requests, and reads that wait for a height |

mod commands;
mod pending;
mod reads;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use lockstep_consensus::{Moment, ReadId, ReadOutcome, Standing};
use lockstep_types::caller::for_older_release;
use lockstep_types::{BlockRef, Command, FeatureLevel, Height, Outcome, Slot};

use crate::client::{Answer, Operation, Refusal, Token};
use crate::consensus::{ConsensusView, CrashConsensus};
use crate::execution::ReadyRead;
use crate::links::RequestTiming;
use crate::message::{ForwardResult, PeerMessage};
use crate::output::{NEVER, OutputBuffer};
use crate::space::Screened;

pub(crate) use commands::Proposal;
use commands::{Commands, Submitter};
use pending::Pending;
use reads::Reads;

/// Microseconds between two scans for expired and overdue requests.
const SCAN_INTERVAL: u64 = 100_000;
/// Microseconds for which a replica without a leader expects an election, and holds requests for it.
const NO_LEADER_TIMEOUT: u64 = 3_000_000;

/// All requests in progress on this replica.
#[derive(Debug)]
pub(crate) struct Requests {
    pending: Pending,
    commands: Commands,
    reads: Reads,
    /// The leader as of the last poll.
    leader: Option<Slot>,
    /// Whether this replica's messages do not arrive at the leader that it hears.
    is_leader_unreachable: bool,
    /// The time at which `leader` last changed.
    leader_since: Moment,
    /// The last time at which an election became likely: the first poll, a change of `leader` or a new connection.
    /// `None` stands for the next poll.
    election_since: Option<Moment>,
    scan_at: Moment,
    /// The time of each peer's last message.
    heard_at: BTreeMap<Slot, Moment>,
    timing: RequestTiming,
    /// The peers whose release cannot read a command with a caller.
    older_peers: BTreeSet<Slot>,
}

impl Requests {
    pub fn new(boot: u64, block_bytes: usize, election_timeout: u64) -> Self {
        Requests {
            pending: Pending::new(boot),
            commands: Commands::new(block_bytes),
            reads: Reads::new(boot),
            leader: None,
            is_leader_unreachable: false,
            leader_since: Moment::default(),
            election_since: None,
            scan_at: Moment::default(),
            heard_at: BTreeMap::new(),
            older_peers: BTreeSet::new(),
            timing: RequestTiming { election: election_timeout, ..RequestTiming::default() },
        }
    }

    pub fn set_timing(&mut self, timing: RequestTiming) {
        self.timing = timing;
        self.reads.pause = timing.pause();
    }

    pub fn set_leader_unreachable(&mut self, is_unreachable: bool) {
        self.is_leader_unreachable = is_unreachable;
    }

    /// Returns the leader to which requests can go.
    #[inline]
    fn reachable_leader(&self, now: Moment, consensus: &CrashConsensus) -> Option<Slot> {
        if self.is_leader_unreachable { None } else { consensus.leader(now) }
    }

    pub fn pending_count(&self) -> usize {
        self.pending.len()
    }

    pub fn deadline(&self) -> Moment {
        if self.pending.is_empty() { NEVER } else { self.scan_at.min(self.reads.deadline()) }
    }

    /// Holds requests again for a while, because a peer that has just connected may complete a quorum.
    pub fn expect_election(&mut self) {
        self.election_since = None;
    }

    pub fn on_peer_connected(&mut self, peer: Slot, supported: FeatureLevel) {
        if supported < FeatureLevel::CALLERS {
            self.older_peers.insert(peer);
        } else {
            self.older_peers.remove(&peer);
        }
    }

    /// Notes the service's feature level. No older release can lead a service that has callers.
    pub fn observe_level(&mut self, level: FeatureLevel) {
        if level >= FeatureLevel::CALLERS && !self.older_peers.is_empty() {
            self.older_peers.clear();
        }
    }

    /// Notes that a peer has sent a message.
    #[inline]
    pub fn on_heard(&mut self, now: Moment, from: Slot) {
        self.heard_at.insert(from, now);
    }

    /// Accepts a request from a client of this replica.
    pub fn on_request(
        &mut self,
        now: Moment,
        token: Token,
        operation: Operation,
        deadline: Moment,
        consensus: &CrashConsensus,
        out: &mut OutputBuffer,
    ) {
        // The process may have been frozen for longer than the service remembers the request's idempotency key.
        if deadline < now {
            return out.reply(token, Answer::Refused(Refusal::Deadline { never_proposed: true }));
        }
        if !self.pending.has_capacity_for(&operation) {
            return out.reply(token, Answer::Refused(Refusal::Overloaded));
        }

        if self.pending.is_empty() {
            self.scan_at = now.plus(SCAN_INTERVAL);
        }
        self.pending.insert(now, token, operation, deadline);
        match self.reachable_leader(now, consensus) {
            Some(leader) => self.dispatch(now, token, leader, consensus.is_leader(), out),
            None => self.pending.await_leader([token]),
        }
    }

    /// Reacts to leader changes and timeouts, and dispatches waiting requests. Returns a batch of reads for consensus
    /// to confirm.
    #[must_use]
    pub fn poll(&mut self, now: Moment, consensus: &CrashConsensus, out: &mut OutputBuffer) -> Option<ReadId> {
        self.commands.retry_superseded(consensus.committed(), &mut self.pending, out);

        let leader = self.reachable_leader(now, consensus);
        let is_leader = consensus.is_leader();
        if leader != self.leader {
            self.leader = leader;
            self.leader_since = now;
            self.election_since = None;
            self.scan_at = now;
            self.on_leader_changed(is_leader, out);
        }
        if self.election_since.is_none() {
            self.election_since = Some(now);
        }
        if now >= self.scan_at {
            self.scan_at = now.plus(SCAN_INTERVAL);
            self.scan(now, consensus, out);
        }

        let Some(leader) = leader else {
            self.pending.await_leader(self.reads.take_batch());
            return None;
        };
        for token in self.pending.take_undispatched() {
            self.dispatch(now, token, leader, is_leader, out);
        }
        self.reads.probe(now);
        if is_leader {
            return self.reads.confirm_batch(now);
        }
        // Reads may have accumulated behind a request that has since been abandoned.
        self.reads.request_index(now, leader, out);
        None
    }

    /// Starts an attempt at a pending request.
    fn dispatch(&mut self, now: Moment, token: Token, leader: Slot, is_leader: bool, out: &mut OutputBuffer) {
        let forward_to = if is_leader { None } else { Some(leader) };
        match self.pending.start_attempt(now, token, forward_to) {
            Some(Operation::Command(command)) => {
                let must_drop_caller = !is_leader && self.older_peers.contains(&leader);
                let command =
                    if must_drop_caller { command.slice_ref(for_older_release(command)) } else { command.clone() };
                match forward_to {
                    Some(to) => out.send(to, PeerMessage::Forward { id: self.pending.wire_id(token), command }),
                    None => self.commands.enqueue(Submitter::Client(token), command),
                }
            }
            Some(
                Operation::Read(_)
                | Operation::ReadAs(_)
                | Operation::Trace(_)
                | Operation::Inspect(_)
                | Operation::Barrier,
            ) => {
                self.reads.add(token);
                if !is_leader {
                    self.reads.request_index(now, leader, out);
                }
            }
            None => {}
        }
    }

    /// Retries what was in progress with the previous leader, where that is safe. Blocks that this replica has already
    /// proposed are left alone, because the log decides their fate.
    fn on_leader_changed(&mut self, is_leader: bool, out: &mut OutputBuffer) {
        if !is_leader {
            self.commands.return_queued(&mut self.pending, out);
        }
        self.pending.retry_stale(self.leader);
        self.reads.retry_all(&mut self.pending);
    }

    /// Expires and retries requests. A periodic scan is cheaper than an index by deadline, which every request would
    /// have to update.
    fn scan(&mut self, now: Moment, consensus: &CrashConsensus, out: &mut OutputBuffer) {
        let has_expired_any = self.pending.expire(now, out);
        if has_expired_any {
            // Expired requests would otherwise pile up on a replica that cannot propose or is halted.
            self.reads.drop_closed(&self.pending);
            self.commands.drop_closed(&self.pending);
        }

        if self.is_cut_off(now, consensus) {
            self.pending.refuse_undispatched(now, 0, out);
        } else if self.leader.is_none() && now.since(self.leader_since) >= self.election_wait() {
            // Connections that come and go must not hold a request for longer.
            self.pending.refuse_undispatched(now, self.election_wait(), out);
        }

        let RequestTiming { election, delay, .. } = self.timing;
        // After this long, a follower agrees to replace its leader.
        let silence_max = election / 2;
        let is_silent = |peer| match self.heard_at.get(&peer) {
            Some(heard_at) => now.since(*heard_at) >= silence_max,
            None => true,
        };
        self.pending.abandon_overdue(now, delay, self.leader, is_silent, out);
        self.reads.retry_overdue(now, delay, &mut self.pending);
    }

    /// Returns the microseconds for which requests wait for a leader. They grow on a slow network.
    pub fn election_wait(&self) -> u64 {
        NO_LEADER_TIMEOUT.max(self.timing.election) + self.timing.delay
    }

    /// Returns whether this replica has no leader, and does not expect one soon.
    pub fn is_cut_off(&self, now: Moment, consensus: &CrashConsensus) -> bool {
        if self.leader.is_some() {
            return false;
        }
        let is_election_overdue = self.election_since.is_some_and(|since| now.since(since) >= self.election_wait());
        is_election_overdue || self.is_leader_unreachable || consensus.diagnostics(now).standing == Standing::Removed
    }

    // Commands.

    pub fn has_queued_commands(&self) -> bool {
        self.commands.has_queued()
    }

    /// Returns whether a command of this feature level is queued.
    pub fn has_queued(&self, level: FeatureLevel) -> bool {
        self.commands.required_levels().any(|required| required == level)
    }

    /// Queues a command that makes all replicas take a snapshot.
    pub fn queue_snapshot_command(&mut self) {
        self.commands.enqueue(Submitter::Internal, Command::Snapshot.encode());
    }

    /// Returns the highest feature level that a queued command needs and that `is_allowed`, or `current` if that is
    /// higher.
    pub fn level_to_raise(&self, current: FeatureLevel, is_allowed: impl Fn(FeatureLevel) -> bool) -> FeatureLevel {
        if current == FeatureLevel::LATEST {
            return current;
        }
        let mut highest = current;
        for level in self.commands.required_levels() {
            if level > highest && is_allowed(level) {
                highest = level;
            }
        }
        highest
    }

    /// Returns whether a queued command names its caller.
    pub fn has_queued_callers(&self) -> bool {
        self.commands.has_callers()
    }

    /// Returns the approximate size of the queued commands that fit into the next block.
    pub fn next_block_bytes(&self) -> u64 {
        self.commands.next_block_bytes() as u64
    }

    /// Replaces or answers the queued commands that `screen` does not admit.
    pub fn screen_queued(&mut self, screen: impl Fn(&Bytes) -> Screened, out: &mut OutputBuffer) {
        self.commands.screen(screen, &mut self.pending, out);
    }

    /// Returns the body of a block with the leader's `own` commands and, if it `takes_queued`, as many queued commands
    /// as fit. The caller proposes the body and then calls [`Self::on_proposed`].
    pub fn next_proposal(&mut self, own: Vec<Bytes>, takes_queued: bool, keeps_callers: bool) -> (Bytes, Proposal) {
        self.commands.next_proposal(own, takes_queued, keeps_callers)
    }

    /// Records the block that a proposal became.
    pub fn on_proposed(&mut self, proposal: Proposal, block: BlockRef, out: &mut OutputBuffer) {
        self.commands.on_proposed(proposal, block, &mut self.pending, out);
    }

    /// Answers the commands of an applied block, if this replica proposed it.
    pub fn on_applied(&mut self, block: BlockRef, outcomes: Vec<Outcome>, recalled: &[usize], out: &mut OutputBuffer) {
        self.commands.on_applied(block, outcomes, recalled, &mut self.pending, out);
    }

    /// Gives up on the outcomes of all blocks up to `height`. A snapshot has replaced them, or they ran on a suspect
    /// state.
    pub fn on_outcomes_lost(&mut self, height: Height, out: &mut OutputBuffer) {
        self.commands.on_outcomes_lost(height, &mut self.pending, out);
    }

    /// Handles a command that a peer has forwarded.
    pub fn on_forward(
        &mut self,
        from: Slot,
        id: u64,
        command: Bytes,
        consensus: &CrashConsensus,
        out: &mut OutputBuffer,
    ) {
        if consensus.is_leader() {
            self.commands.on_forward(from, id, command, out);
        } else {
            out.send(from, PeerMessage::ForwardReply { id, result: ForwardResult::NotLeader });
        }
    }

    /// Handles the reply to a command that this replica forwarded.
    pub fn on_forward_reply(&mut self, from: Slot, id: u64, result: ForwardResult, out: &mut OutputBuffer) {
        self.pending.on_forward_reply(from, id, result, self.leader, out);
    }

    /// Handles a forwarded command that the host could not send.
    pub fn on_forward_failed(&mut self, to: Slot, id: u64) {
        self.pending.on_declined(to, id, self.leader);
    }

    // Reads.

    /// Handles a peer's read index request. Returns the read for consensus to confirm.
    #[must_use]
    pub fn on_read_index(&mut self, from: Slot, id: u64) -> Option<ReadId> {
        self.reads.confirm_for_peer(from, id)
    }

    /// Returns a read for consensus to confirm. Its result is ignored.
    #[must_use]
    pub fn start_empty_read(&mut self) -> ReadId {
        self.reads.next_id()
    }

    /// Handles the leader's reply to a read index request, and sends the next request.
    pub fn on_read_index_reply(
        &mut self,
        now: Moment,
        from: Slot,
        id: u64,
        height: Option<Height>,
        consensus: &CrashConsensus,
        out: &mut OutputBuffer,
    ) {
        let was_in_flight = self.reads.on_index_reply(from, id, height);
        if was_in_flight && let Some(leader) = self.reachable_leader(now, consensus) {
            self.reads.request_index(now, leader, out);
        }
    }

    /// Handles the result of a read that was given to consensus.
    pub fn on_read_decided(&mut self, id: ReadId, outcome: ReadOutcome, out: &mut OutputBuffer) {
        self.reads.on_decided(id, outcome, &mut self.pending, out);
    }

    /// Ends reads whose clients have disconnected, as if they had expired.
    pub fn on_abandoned(&mut self, reads: &[Token], out: &mut OutputBuffer) {
        for &token in reads {
            let Some(operation) = self.pending.operation(token) else { continue };
            let is_read = !matches!(operation, Operation::Command(_));
            if is_read {
                self.pending.answer(token, Answer::Refused(Refusal::Deadline { never_proposed: true }), out);
            }
        }
        self.reads.drop_closed(&self.pending);
    }

    /// Returns whether any read can be answered from the state at `applied`.
    pub fn has_ready_reads(&self, applied: Height) -> bool {
        self.reads.has_ready(applied)
    }

    /// Takes a bounded number of those reads for a task. They stay pending until [`Self::on_reads_done`].
    pub fn take_ready_reads(&mut self, applied: Height) -> Vec<ReadyRead> {
        self.reads.take_ready(applied, &self.pending)
    }

    /// Delivers the answers of a task that read the state at `applied`, and queues its other reads again.
    pub fn on_reads_done(
        &mut self,
        applied: Height,
        answers: Vec<(Token, Answer)>,
        unanswered: Vec<Token>,
        out: &mut OutputBuffer,
    ) {
        for (token, answer) in answers {
            self.pending.answer(token, answer, out);
        }
        self.reads.put_back(applied, unanswered);
    }

    /// Refuses all pending reads so that their clients try another replica.
    pub fn refuse_reads(&mut self, refusal: Refusal, out: &mut OutputBuffer) {
        self.pending.refuse_reads(refusal, out);
    }

    /// Returns the lowest read index that this process has obtained.
    pub fn lowest_read_index(&self) -> Option<Height> {
        self.reads.lowest_index()
    }
}
