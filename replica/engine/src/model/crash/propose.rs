//! Turns queued commands into blocks on the leader, and adds the leader's own commands to them.

use bytes::Bytes;
use lockstep_consensus::{Input, Moment};
use lockstep_types::block::encode_body;
use lockstep_types::command::has_lane;
use lockstep_types::{Command, FeatureLevel, ImportState, planted};
use lockstep_wal::Disk;

use super::Crash;
use crate::clock::ClockReading;
use crate::consensus::ConsensusView;
use crate::model::Context;
use crate::output::NEVER;
use crate::space::{Admission, Plan, Screened, screen};

/// The number of committed blocks that may wait for a background task before the leader stops proposing. Commands then
/// collect into fewer and larger blocks, and the log cannot run away from a slow machine.
const BACKLOG_MAX: u64 = 2;

impl Crash {
    /// Proposes the queued commands as far as the replication window and the disks allow. It also proposes a block if
    /// a timer or the space component needs one.
    pub(super) fn propose(&mut self, now: Moment, cx: &mut Context<'_, impl Disk>) {
        let committed = self.consensus.committed().height;
        let head = self.consensus.chain().head().height;
        let leads = if self.consensus.is_leader() { Some(self.consensus.view()) } else { None };
        self.ticker.observe(now, leads, committed, head, cx.space.held_since().is_some());
        self.pacer.observe(now, leads, committed);
        if !self.consensus.is_leader() {
            return cx.space.on_not_leader();
        }

        if self.led_view != self.consensus.view() {
            // Any block that a new leader has inherited may raise the feature level.
            self.led_view = self.consensus.view();
            self.last_raise = head;
        }
        if cx.snapshots.take_due(cx.execution.summary()) {
            self.requests.queue_snapshot_command();
        }

        // The pacer is asked last, because it sets a timer for a block that only has to wait.
        while self.wants_block(now, cx) && self.may_propose(cx) && !self.awaits_level(cx) && self.pacer.admits(now) {
            // Answer or replace the queued commands that the disks or the feature level do not allow.
            let plan = self.plan(now, cx);
            if let Admission::Refuse(refusals) = plan.admission {
                let machine = &*cx.snapshots.spec().machine;
                self.requests.screen_queued(|command| screen(command, machine, refusals), cx.out);
            }
            let level = self.next_level(&plan, cx);
            if level < FeatureLevel::INBOX && self.requests.has_queued(FeatureLevel::INBOX) {
                // The key of a message from another service would expire at this level. Its sender tries again.
                let screen = |command: &Bytes| if has_lane(command) { Screened::Decline } else { Screened::Admit };
                self.requests.screen_queued(screen, cx.out);
            }

            let takes_queued = plan.admission != Admission::Hold && self.requests.has_queued_commands();
            let has_content = takes_queued || plan.snapshot || plan.capacity.is_some() || self.is_tick_due(now, cx);
            if !has_content {
                return;
            }

            let own = self.leader_commands(now, &plan, level, cx);
            let keeps_callers = level >= FeatureLevel::CALLERS || !cx.snapshots.spec().machine.runs_code();
            let (body, proposal) = self.requests.next_proposal(own, takes_queued, keeps_callers);
            let body_bytes = body.len();
            let ClockReading { time: wall, is_confirmed, .. } = cx.clock.read(now);
            let stepped = self.step(now, Input::Propose { body, wall, is_confirmed }, cx);
            let block = stepped.proposed.expect("consensus can propose");

            if level > cx.execution.summary().level {
                self.last_raise = block.height;
            }
            self.pacer.on_proposed(now, block.height, body_bytes);
            if let Some(announced) = &mut self.announced {
                // The block carries the commit pointer to the followers.
                *announced = (*announced).max(committed);
            }
            cx.space.on_proposed(now, block.height, body_bytes, &plan);
            self.requests.on_proposed(proposal, block, cx.out);
        }
    }

    /// Returns whether a queued command, a timer or the space component may need a block.
    #[inline]
    fn wants_block(&self, now: Moment, cx: &Context<'_, impl Disk>) -> bool {
        self.requests.has_queued_commands() || self.is_tick_due(now, cx) || cx.space.has_events()
    }

    /// Proposes a block that asks for a snapshot, and leaves the queued commands waiting. A halted leader could not
    /// answer those.
    pub fn propose_only_snapshot(&mut self, now: Moment, cx: &mut Context<'_, impl Disk>) {
        self.propose_own(now, &[Command::Snapshot.encode()], cx);
    }

    /// Proposes a block without commands, and leaves the queued ones waiting.
    pub fn propose_empty(&mut self, now: Moment, cx: &mut Context<'_, impl Disk>) {
        // The block has no tick, because no client could renew a timer meanwhile. It can still run a timer that is due,
        // and the next tick must not count earlier time against the timers which that one sets.
        self.ticker.take_elapsed(now);
        self.propose_own(now, &[], cx);
    }

    fn propose_own(&mut self, now: Moment, commands: &[Bytes], cx: &mut Context<'_, impl Disk>) {
        if self.consensus.can_propose() {
            let body = encode_body(commands);
            let ClockReading { time: wall, is_confirmed, .. } = cx.clock.read(now);
            self.step(now, Input::Propose { body, wall, is_confirmed }, cx);
        }
    }

    /// Sends the commit pointer to the followers if no further block will carry it. A read round does that.
    pub(super) fn announce_commit(&mut self, now: Moment, cx: &mut Context<'_, impl Disk>) {
        let Some(announced) = &mut self.announced else { return };
        let committed = self.consensus.committed().height;
        if committed <= *announced || !self.consensus.is_leader() {
            return;
        }
        let is_all_committed = committed == self.consensus.chain().head().height;
        // The blocks in flight to a distant quorum may not commit for a long time.
        let is_distant_and_idle = self.pacer.timing.distance > 0 && self.pacer.deadline() == NEVER;
        if is_all_committed || is_distant_and_idle {
            *announced = committed;
            let read = self.requests.start_empty_read();
            self.step(now, Input::Read(read), cx);
        }
    }

    /// Asks the space component which commands the next block may and must have.
    fn plan(&mut self, now: Moment, cx: &mut Context<'_, impl Disk>) -> Plan {
        let state = cx.execution.summary();
        let supports_quotas = || cx.features.allows(FeatureLevel::QUOTAS, state.level, &self.consensus);
        let supports_large_states =
            |voter| voter == self.consensus.me() || cx.features.supports(voter, FeatureLevel::LARGE_STATES);
        let plan = cx.space.plan(
            now,
            state,
            self.requests.next_block_bytes(),
            supports_quotas,
            supports_large_states,
            &self.consensus,
        );
        // This replica would skip the snapshot point.
        Plan { snapshot: plan.snapshot && !cx.snapshots.is_writing(), ..plan }
    }

    fn is_tick_due(&self, now: Moment, cx: &Context<'_, impl Disk>) -> bool {
        self.idle_tick_at(cx).is_some_and(|at| now >= at)
    }

    /// Returns whether consensus and the execution here and on the followers allow another block.
    fn may_propose(&self, cx: &Context<'_, impl Disk>) -> bool {
        // A halted replica cannot answer commands. If it proposed them, every retry would add another copy to the log.
        if !self.consensus.can_propose() || cx.divergence.is_halted() {
            return false;
        }
        if !self.throttle.admits(self.consensus.chain().head().height) {
            return false;
        }
        if cx.execution.runs_inline() {
            return true;
        }
        let backlog = self.consensus.committed().height.above(cx.execution.applied());
        backlog < BACKLOG_MAX
    }

    /// Returns the feature level that the next block should have.
    fn next_level(&self, plan: &Plan, cx: &Context<'_, impl Disk>) -> FeatureLevel {
        let state = cx.execution.summary();
        let allows = |level| cx.features.allows(level, state.level, &self.consensus);
        // An import that must fail does not justify its level.
        let is_useful = |level| level != FeatureLevel::IMPORTS || state.import != ImportState::RuledOut;
        let mut level = self.requests.level_to_raise(state.level, |level| is_useful(level) && allows(level));
        // A restored service is new, so it has no earlier release to go back to.
        if level == FeatureLevel::IMPORTS && state.import == ImportState::Possible && self.requests.has_queued(level) {
            level = level.max(cx.features.common_level(state.level, &self.consensus));
        }
        if plan.capacity.is_some() {
            level = level.max(FeatureLevel::QUOTAS);
        }

        // The wish for level 6 may hide one for level 5, which members of the previous release can have.
        let for_size = if plan.needs_large_states { FeatureLevel::LARGE_STATES } else { FeatureLevel::BASE };
        let for_chunks = if self.wants_stable_chunks(plan, cx) { FeatureLevel::STABLE_CHUNKS } else { level };
        let wishes = [for_chunks, for_size, state.wanted_level, state.wanted_level.min(FeatureLevel::CLOCKS)];
        wishes.into_iter().filter(|wanted| *wanted > level && allows(*wanted)).fold(level, FeatureLevel::max)
    }

    /// Returns whether to change the boundaries of chunks now. No request waits for that, so it happens only when it is
    /// safe: the next snapshot will share no chunk, and a member that is away may return with an older release.
    fn wants_stable_chunks(&self, plan: &Plan, cx: &Context<'_, impl Disk>) -> bool {
        let state = cx.execution.summary();
        state.level < FeatureLevel::STABLE_CHUNKS
            && cx.snapshots.has_many_chunks(state)
            && plan.admission == Admission::Open
            && cx.space.has_capacity_for_copy(state, &self.consensus)
            && cx.features.are_all_connected(&self.consensus)
    }

    /// Returns whether commands with callers must wait. Below feature level 5 the leader leaves callers out, so it
    /// must be sure that no block which it has yet to apply raises the level.
    fn awaits_level(&self, cx: &Context<'_, impl Disk>) -> bool {
        let state = cx.execution.summary();
        let may_rise_unseen = state.level < FeatureLevel::CALLERS && state.applied < self.last_raise;
        may_rise_unseen && self.requests.has_queued_callers()
    }

    /// Returns the encoded commands that start the next block: a tick, the feature level if it is a new one, and
    /// the commands of the plan.
    fn leader_commands(
        &mut self,
        now: Moment,
        plan: &Plan,
        level: FeatureLevel,
        cx: &Context<'_, impl Disk>,
    ) -> Vec<Bytes> {
        // The interval restarts even if no tick is sent. This replica may not have applied a new level yet, and a later
        // tick must not count time from before a block that already uses the clock.
        let elapsed = self.ticker.take_elapsed(now);
        let current = cx.execution.summary().level;
        let mut commands = Vec::new();
        let mut add = |command: Command| commands.push(command.encode());
        if current >= FeatureLevel::SERVICE_CLOCK {
            add(Command::Tick { elapsed });
        }
        if level > current {
            add(Command::SetFeatureLevel { level });
        }
        if let Some(capacity) = plan.capacity {
            add(Command::SetCapacity { capacity });
        }
        if plan.snapshot {
            add(Command::Snapshot);
        }
        commands
    }

    /// Returns the time at which the leader proposes a block for the sake of a timer. It waits for the blocks in
    /// flight, because they advance the clock too and may change the timers.
    pub(super) fn idle_tick_at(&self, cx: &Context<'_, impl Disk>) -> Option<Moment> {
        let summary = cx.execution.summary();
        let next_timer = summary.next_timer?;
        let is_idle = summary.applied == self.consensus.chain().head().height && self.may_propose(cx);
        let tick_at = self.ticker.idle_tick_at(next_timer)?;
        if !is_idle || planted!("no-idle-ticks") {
            return None;
        }
        Some(tick_at)
    }
}
