//! Starts the state machine's tasks and distributes their results.

use lockstep_consensus::Moment;
use lockstep_machine::{Executor, Frozen};
use lockstep_types::{Block, FeatureLevel, Height, Outcome, planted};
use lockstep_wal::Disk;

use super::Engine;
use crate::client::Refusal;
use crate::consensus::ConsensusView;
use crate::execution::{Answers, ExecutedBlock, TaskDone};
use crate::lag::FollowerProgress;
use crate::log::ReadError;
use crate::model::{Model, Notice};
use crate::output::AppliedBlock;

/// The bytes of blocks per task. The limit keeps the replica responsive while it replays a long log.
const APPLY_BYTES: usize = 8 << 20;
/// The number of blocks per background task. The replies to the first block wait for the last one.
const BACKGROUND_BLOCKS: usize = 16;
/// The number of committed blocks that may wait in memory for the machine. The others are read from the disk again.
const BACKLOG_IN_MEMORY: u64 = 32;
/// The number of unapplied blocks above which a follower avoids leadership. Replaying a long log can take minutes.
const BACKLOG_TO_LEAD_MAX: u64 = 512;

impl<D: Disk> Engine<D> {
    /// Applies committed blocks and answers reads, or starts the tasks that do so. Returns whether more work
    /// could start at once.
    pub(super) fn poll_execution(&mut self, now: Moment) -> Result<bool, ReadError> {
        // Any read index that this process has obtained includes all that was committed before it started.
        if let Some(requests) = self.model.requests()
            && let Some(index) = requests.lowest_read_index()
        {
            self.execution.set_floor(index);
        }
        self.answer_reads(now);
        self.publish_view();
        self.apply_deferred = self.should_defer_apply();

        // Reads can start only between two tasks of blocks, so they get their turn before the next one.
        if self.execution.reads_go_first() && self.execution.is_ready(now) && self.has_reads_to_answer() {
            self.check_digests(now);
            self.publish_view();
            self.start_reads(now);
        }
        // Under load, one task of blocks follows the other, and no poll would end with a state that the host can read.
        if self.execution.lends_built_in_state() && self.execution.is_ready(now) && self.has_blocks_to_apply() {
            self.check_digests(now);
            self.publish_view();
            self.out.lend_state(self.state().map(Executor::share));
        }

        if self.execution.is_ready(now) {
            if !self.has_blocks_to_apply() {
                self.execution.retry_stall(now);
            } else if !self.apply_deferred {
                self.start_blocks(now)?;
            }
        }
        if !self.execution.is_busy() && !self.apply_deferred {
            // The digests of new blocks are evaluated before any read or watch sees the new state.
            self.check_digests(now);
            self.publish_view();
        }
        self.start_reads(now);

        if self.lag.is_due(now) {
            self.lag.check(now, self.follower_progress(now));
        }
        self.update_read_refusal();
        self.update_fence(now);
        self.evict_blocks();
        Ok(self.execution.is_ready(now) && (self.has_blocks_to_apply() || self.has_reads_to_answer()))
    }

    /// Refuses the pending reads when a reason to refuse reads appears. Later reads are refused as they arrive.
    #[inline]
    fn update_read_refusal(&mut self) {
        let refusal = self.read_refusal();
        let was_refusing = self.refuses_reads;
        self.refuses_reads = refusal.is_some();
        if !was_refusing
            && let Some(refusal) = refusal
            && let Some(requests) = self.model.requests()
        {
            requests.refuse_reads(refusal, &mut self.out);
        }
    }

    /// The highest block that may be applied.
    fn apply_limit(&self) -> Height {
        let committed = self.model.committed().height;
        let committed = if planted!("committed-too-far") { self.model.chain().head().height } else { committed };
        match self.divergence.apply_limit() {
            Some(limit) => committed.min(limit),
            None => committed,
        }
    }

    fn has_blocks_to_apply(&self) -> bool {
        self.apply_limit() > self.execution.applied() && !self.spill.holds_blocks(self.execution.summary())
    }

    /// Returns whether the next block waits for something that may take indefinitely.
    #[inline]
    fn cannot_apply(&self) -> bool {
        self.execution.stall().is_some() || self.spill.is_stuck(self.execution.summary())
    }

    fn has_reads_to_answer(&self) -> bool {
        self.may_answer_reads()
            && self.execution.may_read()
            && matches!(&self.model, Model::Crash(crash) if crash.requests.has_ready_reads(self.execution.applied()))
    }

    /// Returns why linearizable reads are refused. They would be correct, but another replica can answer much sooner.
    pub(super) fn read_refusal(&self) -> Option<Refusal> {
        if self.divergence.is_fenced() {
            return Some(Refusal::Fenced);
        }
        let is_replaying = self.execution.blocks_to_rebuild().is_some_and(|blocks| blocks > self.ready_lag_max());
        let is_late = self.lag.is_lasting() || self.health.executes_too_late();
        if is_replaying || is_late || self.cannot_apply() || self.awaits_newer_state() {
            return Some(Refusal::Rebuilding);
        }
        None
    }

    /// Returns where this replica stands, if it follows a leader in the crash model.
    fn follower_progress(&self, now: Moment) -> Option<FollowerProgress> {
        let Model::Crash(crash) = &self.model else { return None };
        let leader = self.leader(now)?;
        if leader == self.model.me() {
            return None;
        }
        let (_, leader_head) = self.model.diagnostics(now).leader_contact?;
        Some(FollowerProgress {
            leader_head: leader_head.height,
            head: self.model.chain().head().height,
            applied: self.execution.applied(),
            usual_lag: self.ready_lag_max(),
            arrival_wait: crash.requests.election_wait(),
        })
    }

    fn may_answer_reads(&self) -> bool {
        !self.divergence.is_halted() || planted!("doubted-state-read")
    }

    /// The number of committed blocks that are not applied yet.
    pub(super) fn backlog(&self) -> u64 {
        self.model.committed().height.above(self.execution.applied())
    }

    /// Returns whether to leave inline execution to the next poll, so that the disk and the peers get this poll's
    /// output at once and work while this replica executes. Two polls in a row never defer, because under load there is
    /// always output.
    fn should_defer_apply(&self) -> bool {
        let has_output = self.out.has_messages() || self.log.is_ready();
        self.execution.runs_inline() && has_output && !self.apply_deferred && self.has_blocks_to_apply()
    }

    /// Returns whether a task should have many blocks, which a look-ahead needs. No client waits for those of a replay.
    fn replays_with_look_ahead(&self) -> bool {
        self.execution.looks_ahead() && !self.is_byzantine() && !self.model.is_leader() && self.is_replaying()
    }

    /// Reads a bounded number of the blocks that may be applied. They end before a damaged one, which is then fetched.
    fn next_blocks(&mut self, now: Moment) -> Result<Vec<Block>, ReadError> {
        let is_long = self.execution.runs_inline() || self.replays_with_look_ahead();
        let count_max = if is_long { self.limits.apply } else { self.limits.apply.min(BACKGROUND_BLOCKS) };
        let mut blocks = Vec::new();
        let mut bytes = 0;
        let mut height = self.execution.applied().next();
        while height <= self.apply_limit() && bytes < APPLY_BYTES && blocks.len() < count_max {
            let block = match self.log.block(height) {
                Ok(block) => block,
                Err(error) if error.may_be_damage() => {
                    self.on_unreadable_block(now, height, &error);
                    // Clients are waiting, so the fetch does not wait until the damage is confirmed.
                    self.repair_block(height);
                    break;
                }
                Err(error) => return Err(error),
            };
            let reference = self.model.chain().at(height).expect("a committed block is on the chain");
            assert!(block.hash() == reference.hash, "the log and the chain disagree on the block at height {height}");
            bytes += block.body().len();
            blocks.push(block);
            height = height.next();
        }
        Ok(blocks)
    }

    /// Executes the next blocks, either at once or as a task for the host.
    fn start_blocks(&mut self, now: Moment) -> Result<(), ReadError> {
        let blocks = self.next_blocks(now)?;
        if blocks.is_empty() {
            self.execution.await_damaged_block(now);
            return Ok(());
        }
        if !self.execution.runs_inline() {
            // A repair needs the state, which the snapshot phase of a busy service would never find idle.
            let state = self.execution.executor();
            let health = self.divergence.health();
            self.snapshots.start_repair(now, state, health, self.model.log_base(), &mut self.out);
        }
        let task = self.execution.start_blocks(now, blocks);
        if self.execution.runs_inline() {
            self.on_executed(now, task.run())
        } else {
            self.out.execute(task)
        }
        Ok(())
    }

    /// Executes the reads whose read index is applied, either at once or as a task for the host.
    fn start_reads(&mut self, now: Moment) {
        if !self.execution.is_ready(now) || !self.has_reads_to_answer() {
            return;
        }
        let Some(requests) = self.model.requests() else { return };
        let reads = requests.take_ready_reads(self.execution.applied());
        let task = self.execution.start_reads(now, reads, self.clock.read(now).time);
        if self.execution.reads_inline() {
            self.on_executed(now, task.run());
        } else {
            self.out.read(task);
        }
    }

    /// Handles the end of a task, and then whatever had to wait for it.
    pub(super) fn on_executed(&mut self, now: Moment, done: TaskDone) {
        let blocks = match self.execution.finish(now, done) {
            Ok(blocks) => blocks,
            Err(fault) => {
                self.give_up_state(now, &fault.into());
                Vec::new()
            }
        };
        if self.execution.is_busy() {
            // A task of reads has ended while a task of blocks has the state. The rest waits for the end of that one.
            self.answer_reads(now);
            return;
        }

        if !blocks.is_empty() {
            for block in blocks {
                self.on_block_executed(now, block);
            }
            self.step_applied(now);
        }
        self.answer_reads(now);
        for done in self.execution.take_held_jobs() {
            self.on_job_done(now, done);
        }
        self.check_deferred_snapshots(now);
    }

    /// Passes the results that are due from the tasks of reads to their clients.
    fn answer_reads(&mut self, now: Moment) {
        if now < self.execution.answers_at() {
            return;
        }
        // What the peers have sent during the task may refute the state that it has read.
        if !self.execution.is_busy() {
            self.check_deferred_snapshots(now);
            self.check_digests(now);
        } else if self.snapshots_unchecked || self.divergence.is_contested() {
            // A verdict can replace the state, so it must wait for the task of blocks.
            self.execution.hold_answers();
            return;
        }
        while let Some(Answers { height, answered, unanswered }) =
            self.execution.take_answers(now, self.may_answer_reads())
        {
            if let Some(requests) = self.model.requests() {
                requests.on_reads_done(height, answered, unanswered, &mut self.out);
            }
        }
    }

    fn check_deferred_snapshots(&mut self, now: Moment) {
        if std::mem::take(&mut self.snapshots_unchecked) {
            self.check_snapshots(now);
        }
    }

    /// Gives the results of a block to the host, the components and the clients.
    fn on_block_executed(&mut self, now: Moment, executed: ExecutedBlock) {
        let ExecutedBlock { block, applied, digest, writes, changed, frozen, replies } = executed;
        let reference = block.reference();
        self.out.report_applied(AppliedBlock {
            block: reference,
            log_time: block.header().log_time,
            body: block.body().clone(),
            digest,
            executed: applied.executed,
            answered_from_table: applied.answered_from_table,
            failed_timers: applied.failed_timers,
            changed,
        });
        self.divergence.on_applied(reference.height, digest, writes);

        if self.divergence.is_halted() {
            // The block ran only for a comparison. A suspect state yields no replies, and no peer uses its snapshots
            // unless a quorum agrees with them.
            if let Some(state) = frozen
                && self.divergence.awaits_snapshot()
            {
                self.on_snapshot_point(now, &block, &applied.outcomes, &state);
            }
            if let Some(requests) = self.model.requests() {
                requests.on_outcomes_lost(reference.height, &mut self.out);
            }
            return;
        }

        self.observer.on_applied(now, &self.execution.summary().tables, &applied.outcomes);
        let has_older_member = self.features.is_known_to_lack(FeatureLevel::QUOTAS, &self.model);
        self.snapshots.on_block_applied(block.body().len(), applied.steps, has_older_member);
        if let Some(state) = frozen {
            self.on_snapshot_point(now, &block, &applied.outcomes, &state);
        }
        match (&mut self.model, replies) {
            (Model::Crash(crash), _) => {
                crash.requests.on_applied(reference, applied.outcomes, &applied.recalled, &mut self.out)
            }
            (Model::Byzantine(byzantine), Some(replies)) => {
                byzantine.on_executed(&block, digest, *replies, &mut self.out)
            }
            (Model::Byzantine(_), None) => {}
        }
    }

    fn on_snapshot_point(&mut self, now: Moment, block: &Block, outcomes: &[Outcome], state: &Frozen) {
        self.before_snapshot_point(now, block, outcomes, state.interval());
        let requested = outcomes.iter().any(|outcome| matches!(outcome, Outcome::SnapshotPoint { .. }));
        self.snapshots.on_snapshot_point(block.header(), block.reference(), requested, self.model.chain(), state);
    }

    /// Reports the executor's height, digest and client keys to consensus.
    pub(super) fn step_applied(&mut self, now: Moment) {
        let summary = self.execution.summary();
        self.notify(now, Notice::Applied { height: summary.applied, digest: summary.digest });
    }

    /// Gives the host the machine's newest events and status, unless the state is suspect.
    fn publish_view(&mut self) {
        if !self.divergence.is_halted()
            && let Some(view) = self.execution.take_view()
        {
            self.out.publish(view);
        }
    }

    /// Tells consensus whether this replica should avoid leadership, because it could not answer clients.
    pub(super) fn update_fence(&mut self, now: Moment) {
        let is_replaying = self.backlog() > BACKLOG_TO_LEAD_MAX && !self.model.is_leader() && !self.is_byzantine();
        let is_fenced = self.divergence.is_fenced() || self.cannot_apply() || is_replaying;
        let is_fenced = is_fenced || (planted!("busy-leader-fenced") && self.execution.is_busy());
        if is_fenced != self.is_fenced {
            self.is_fenced = is_fenced;
            self.notify(now, Notice::Fence(is_fenced));
        }
    }

    /// Drops applied blocks from memory. A halt, a stall or a backlog can last indefinitely, so the blocks that wait
    /// for its end are dropped too, and read from the disk later.
    fn evict_blocks(&mut self) {
        let is_behind = self.backlog() > BACKLOG_IN_MEMORY;
        let must_wait = is_behind || self.divergence.is_halted() || self.execution.stall().is_some();
        let evict_up_to = if must_wait { self.model.chain().head().height } else { self.execution.applied() };
        self.log.evict_blocks(evict_up_to);
    }
}
