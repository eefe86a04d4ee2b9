//! Turns queued commands into blocks on the leader, and adds the leader's own commands to them.

use lockstep_consensus::{Input, Moment};
use lockstep_types::{Command, FeatureLevel, LogTime, planted};
use lockstep_wal::Disk;

use super::Engine;
use crate::consensus::Consensus;

/// The number of committed blocks that may wait for a background task before the leader stops proposing. Commands then
/// collect into fewer and larger blocks, and the log cannot run away from a slow machine.
const BACKLOG_MAX: u64 = 2;

impl<D: Disk, C: Consensus> Engine<D, C> {
    /// Proposes the queued commands as far as the replication window allows, or a tick if a timer needs one.
    pub(super) fn propose(&mut self, now: Moment, wall: LogTime) {
        self.ticker.observe(now, self.consensus.is_leader().then(|| self.consensus.view()));
        while (self.requests.has_queued_commands() || self.idle_tick_at().is_some_and(|at| now >= at))
            && self.may_propose()
        {
            let first = self.leader_command(now);
            let (body, proposal) = self.requests.next_proposal(first.as_ref());
            let proposed = self.step(now, Input::Propose { body, wall }).proposed;
            self.requests.on_proposed(proposal, proposed.expect("consensus can propose"), &mut self.outbox);
        }
    }

    fn may_propose(&self) -> bool {
        // A halted replica cannot answer commands. If it proposed them, every retry would add another copy to the log.
        self.consensus.can_propose()
            && !self.divergence.is_halted()
            && (self.execution.runs_inline() || self.backlog() < BACKLOG_MAX)
    }

    /// Returns the command that starts the next block: a tick, or a new feature level if a queued command needs it.
    fn leader_command(&mut self, now: Moment) -> Option<Command> {
        // The interval restarts even if no tick is sent. This replica may not have applied a new level yet, and a later
        // tick must not count time from before a block that already uses the clock.
        let elapsed = self.ticker.take_elapsed(now);
        let current = self.execution.summary().level;
        if current >= FeatureLevel::MACHINES {
            return Some(Command::Tick { elapsed });
        }
        let level = self.requests.required_level();
        (level > current && level <= self.features.common_level(&self.consensus))
            .then_some(Command::SetFeatureLevel { level })
    }

    /// Returns the time at which the leader proposes a block for the sake of a timer. It waits for the blocks in
    /// flight, because they advance the clock too and may change the timers.
    pub(super) fn idle_tick_at(&self) -> Option<Moment> {
        let summary = self.execution.summary();
        let next_timer = summary.next_timer?;
        let is_idle = summary.applied == self.consensus.chain().head().height && self.may_propose();
        self.ticker.idle_tick_at(next_timer).filter(|_| is_idle && !planted!("no-idle-ticks"))
    }
}
