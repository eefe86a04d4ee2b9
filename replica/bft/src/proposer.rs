//! The stable leader: who proposes, what it puts into a block, and what a voter demands of that block.
//!
//! A block's view names its builder, and counts the changes of builder. The builder of one block proposes first at the
//! next height, so a working leader stays. This depends only on the decided block, because replicas may decide it in
//! different rounds.
//!
//! With the voters r1 to r4, and a last block that r2 has built:
//!
//! ```text
//! round at the next height    0   1   2   3   4
//! proposer                    r2  r3  r4  r1  r2
//! ```
//!
//! *Validity* is the same on every replica. A voter may also *object* to a new block for local reasons, such as its own
//! clock. It then prevotes nil, and still follows a quorum that accepts the block.

use lockstep_consensus::{Chain, Moment};
use lockstep_proof::{Ballot, Body, Step};
use lockstep_types::{Block, BlockHeader, Digest, Height, Slot, View, planted};

use crate::{Fault, Replica};

/// The microseconds that a leader leaves between two snapshot markers. Voters insist on half of that.
pub(crate) const SNAPSHOT_PAUSE: u64 = 10_000_000;
/// The number of decided blocks that may wait for execution before the leader stops proposing.
const BACKLOG_MAX: u64 = 2;
/// The number at which a replica stops voting, so that a faulty leader cannot outrun execution either.
const VOTING_BACKLOG_MAX: u64 = 8;

/// The reasons for a block, apart from clients' frames.
#[derive(Debug, Default)]
pub(crate) struct Demand {
    /// The time at which the last block was decided, or the replica started.
    pub decided_at: Moment,
    /// The microseconds after the last block at which the state machine needs another one for a timer.
    pub tick_after: Option<u64>,
    /// A replica needs a new snapshot.
    pub snapshot: bool,
    /// The time at which the last snapshot marker was decided.
    snapshot_at: Option<Moment>,
}

impl Demand {
    pub fn new(now: Moment) -> Self {
        Demand { decided_at: now, ..Demand::default() }
    }

    pub fn on_decided(&mut self, now: Moment, body: &Body) {
        self.decided_at = now;
        self.tick_after = None;
        if body.snapshot {
            self.snapshot = false;
            self.snapshot_at = Some(now);
        }
    }

    pub fn tick_at(&self) -> Option<Moment> {
        self.tick_after.map(|pause| self.decided_at.plus(pause))
    }

    pub fn allows_snapshot(&self, now: Moment, pause: u64) -> bool {
        self.snapshot_at.is_none_or(|last| now.since(last) >= pause)
    }
}

/// Returns the proposer of a round at the height above `chain`.
pub(crate) fn proposer(chain: &Chain, round: u32) -> Slot {
    let voters = chain.newest().voters();
    let builder = chain.head().view.leader;
    // If the builder was removed, this is the position of its successor.
    let first = voters.range(..builder).count();
    let turns = if planted!("proposer-never-changes") { 0 } else { round as usize % voters.len() };
    *voters.keys().nth((first + turns) % voters.len()).expect("the index is below the length")
}

/// Returns the view of a block that `builder` builds on a parent of view `parent`.
fn view_after(parent: View, builder: Slot) -> View {
    let round = if builder == parent.leader { parent.round } else { parent.round + 1 };
    View::new(round, builder)
}

impl Replica {
    pub(crate) fn proposer(&self, round: u32) -> Slot {
        proposer(&self.chain, round)
    }

    /// Returns true if execution lags or the disk is full. The leader then waits, and the others accept that.
    pub(crate) fn is_busy(&self) -> bool {
        self.chain.head().height.above(self.applied) >= BACKLOG_MAX || self.awaits_space()
    }

    /// Returns true if this replica postpones voting until its disk or its execution has caught up. A fenced replica
    /// executes nothing, but its vote may be needed.
    pub(crate) fn is_overloaded(&self) -> bool {
        let backlog = self.chain.head().height.above(self.applied);
        let is_execution_behind = backlog >= VOTING_BACKLOG_MAX && !self.is_fenced;
        self.writes.is_backlogged() || is_execution_behind
    }

    /// Returns true if every replica expects a block, even one without frames.
    pub(crate) fn is_block_due(&self) -> bool {
        self.voting.height == Height::new(1) || self.demand.tick_at().is_some_and(|at| self.now >= at)
    }

    /// Proposes a new block if it is this replica's turn and there is a reason for one.
    pub(crate) fn build_block(&mut self) {
        let round = self.voting.round();
        let is_turn = self.voting.builds_in == Some(round) && self.voting.driver.awaits_proposal();
        if !is_turn {
            return;
        }
        let has_proposed = self.voting.journal.own(round, Step::Propose).is_some();
        if has_proposed || self.declines() {
            return;
        }
        let Some(wall) = self.wall() else { return };

        let snapshot = self.is_snapshot_due();
        // A recovering peer may not vote until more blocks are decided, so it asks an idle leader for them.
        let is_requested =
            self.peers.wants_block(self.now) && self.now.since(self.demand.decided_at) >= self.options.timeout;
        let has_reason = !self.mempool.is_empty() || self.is_block_due() || snapshot || is_requested;
        // A later round ends the height in any case, so that the replicas can be idle again.
        if round == 0 && (self.is_busy() || !has_reason) {
            return;
        }

        let (time_of_change, _) = self.next_times(wall, round, false);
        let frames = self.mempool.select(self.frame_budget(), |frame| self.change_in(frame, time_of_change).is_some());
        if self.awaits_mandate(&frames) {
            return;
        }
        // A block with a membership change has no other entry: no second frame, no snapshot marker and no tick.
        let change = frames.first().and_then(|frame| self.change_in(frame, time_of_change));
        let body = Body { frames, snapshot: snapshot && change.is_none() };
        let raise = self.proposed_raise(round);
        let has_tick = change.is_none() && (self.level.has_ticks() || raise.is_some());
        let (log_time, tick) = self.next_times(wall, round, has_tick);

        let parent = self.chain.head();
        let header = BlockHeader {
            service: self.service,
            epoch: self.chain.newest().epoch(),
            view: view_after(parent.view, self.me),
            height: self.voting.height,
            parent: parent.hash,
            body: Digest::ZERO,
            log_time,
            change,
        };
        let block = Block::new(header, body.to_bytes_with_level(tick, raise.unwrap_or_default()));
        self.ticks.on_proposed(block.hash(), round);
        let ballot = Ballot::vote(header.height, round, Step::Propose, Some(block.hash()));
        self.add_candidate(block, body);
        self.propose(ballot);
    }

    /// Checks that a header extends the chain.
    pub(crate) fn check_header(&self, header: &BlockHeader) -> Result<(), Fault> {
        let parent = self.chain.head();
        let builder = header.view.leader;
        let follows_head =
            (header.service, header.height, header.parent) == (self.service, self.voting.height, parent.hash);
        let is_valid = follows_head
            && self.chain.admits(header)
            && self.chain.newest().voter(builder).is_some()
            && header.view == view_after(parent.view, builder)
            && header.log_time >= self.chain.log_time();
        if is_valid { Ok(()) } else { Err(Fault::InvalidBlock) }
    }

    /// Checks that a proposed block is valid. It changes the membership exactly if one of its frames asks for that.
    pub(crate) fn check_block(&self, block: &Block, body: &Body) -> Result<(), Fault> {
        self.check_header(block.header())?;
        let requested = body.frames.iter().find_map(|frame| self.change_in(frame, block.header().log_time));
        let is_valid = block.header().change == requested && block.body().len() <= self.options.block_bytes;
        if is_valid { Ok(()) } else { Err(Fault::InvalidBlock) }
    }

    /// Returns this voter's objection to a block that `proposer` has built for `round`, if it has one.
    pub(crate) fn judge_new_block(
        &mut self,
        proposer: Slot,
        round: u32,
        block: &Block,
        body: &Body,
    ) -> Result<(), Fault> {
        let header = block.header();
        // A snapshot marker is hasty if it follows the last one too closely.
        let is_hasty = body.snapshot && !self.allows_snapshot(SNAPSHOT_PAUSE / 2);
        // A correct proposer may not know of a raise yet, so later rounds do not insist on it or on a tick.
        let may_omit = header.change.is_some() || round > 0;
        let has_level = self.judge_level(proposer, Body::level_of(block.body()), may_omit);
        if header.view.leader != proposer
            || is_hasty
            || !self.judge_times(proposer, round, block, may_omit)
            || !has_level
        {
            return Err(Fault::UnacceptableBlock);
        }

        let is_full = header.change.is_some() || self.mempool.is_full_block(block, body, self.options.block_bytes);
        // Under overload, no block may satisfy all voters. A successor that censors is deposed at a later height.
        if round == 0 && self.mempool.is_censored(self.now, body, is_full) && !planted!("censorship-ignored") {
            return Err(Fault::Censorship);
        }
        Ok(())
    }
}
