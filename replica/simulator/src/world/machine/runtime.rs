//! The host's duties toward a state machine: it runs the engine's tasks, keeps the newest view, and tells the engine
//! which feature levels its peers support.

use lockstep_engine::EngineOptions;
use lockstep_machine::{MachineView, StateMachine};
use lockstep_types::{FeatureLevel, NotReadyCode};

use super::*;
use crate::machine::TestMachine;

// The kinds of tasks.
const BLOCKS: usize = 0;
const READS: usize = 1;

/// The machine workload's part of one replica process.
#[derive(Default)]
pub(in crate::world) struct Runtime {
    /// The calls that the replica has not answered yet, each with its floor.
    pub(super) calls: BTreeMap<Token, (Call, Height)>,
    pub(super) view: MachineView,
    /// The applied height at which the view was last current.
    view_height: Height,
    /// The numbers of running tasks of blocks and of reads.
    running: [usize; 2],
    /// Whether a task has finished since the last poll, and left the state unsuspected.
    trusts_task: bool,
    /// The end of the last task that a fault has slowed down.
    pub(in crate::world) slow_until: Micros,
}

impl World {
    /// Returns the state machine for a new process.
    pub(in crate::world) fn new_machine(&mut self, replica: usize) -> Arc<dyn StateMachine> {
        if self.plan.etcd.is_some() {
            return Arc::new(lockstep_etcd::Etcd);
        }
        let key_value = Arc::clone(&self.hosts[replica].machine);
        let Some(plan) = self.plan.machine else { return key_value };
        let compile_time = self.random.below(plan.compile);
        Arc::new(TestMachine::new(
            plan,
            key_value,
            Arc::clone(&self.workload.clock),
            compile_time,
            Arc::clone(&self.workload.notebook),
        ))
    }

    /// Returns the time on a replica's wall clock.
    pub(in crate::world) fn wall_time(&self, replica: usize) -> LogTime {
        match self.plan.machine.is_some_and(|plan| plan.delivery.forgets_keys) {
            true => self.true_time(),
            false => LogTime::from_millis(self.hosts[replica].wall_ms + self.now / 1_000),
        }
    }

    pub(super) fn true_time(&self) -> LogTime {
        LogTime::from_millis(1_800_000_000_000 + self.now / 1_000)
    }

    /// Returns whether the reads in a replica's current output were answered by a background task, before the state
    /// became suspect.
    pub(in crate::world) fn trusts_task(&self, replica: usize) -> bool {
        self.hosts[replica].runtime.trusts_task
    }

    /// Checks the machine's part of a poll's output, and carries it out.
    pub(in crate::world) fn run_machine(
        &mut self,
        replica: usize,
        progress: &Progress,
        output: &mut Output,
    ) -> Result<(), Violation> {
        if self.plan.machine.is_none() {
            return self.start_tasks(replica, output);
        }
        output.applied.iter().try_for_each(|applied| self.check_level(applied.block.height, applied.block.view))?;
        self.excuse_degraded_leader(replica, output);
        self.check_calm(progress.view)?;
        self.count_machine(replica, output);
        if let Some(view) = output.view.take() {
            if self.machine_plan().has_applications && !self.hosts[replica].is_halted() {
                self.checkers.machine.iter_mut().try_for_each(|checker| {
                    try_reading(|| checker.check_outbox(&view, progress.applied)).unwrap_or(Ok(()))
                })?;
            }
            self.hosts[replica].runtime.view = *view;
            self.hosts[replica].runtime.view_height = progress.applied;
            self.notify_watchers(replica)?;
        }
        self.check_view(replica, progress.applied)?;
        self.start_tasks(replica, output)
    }

    fn start_tasks(&mut self, replica: usize, output: &mut Output) -> Result<(), Violation> {
        self.hosts[replica].runtime.trusts_task = false;
        output.task.take().into_iter().try_for_each(|task| self.start_task(replica, BLOCKS, task))?;
        output.reads.drain(..).try_for_each(|task| self.start_task(replica, READS, task))
    }

    /// Counts the circumstances of a poll.
    fn count_machine(&mut self, replica: usize, output: &Output) {
        let host = &self.hosts[replica];
        let hands_over = |sent: &Outgoing| matches!(sent.message, PeerMessage::Consensus(Message::HandOver { .. }));
        let is_stalled = |engine: &Engine<SimDisk>| {
            engine.status(host.local(self.now)).not_ready_code == Some(NotReadyCode::ExecutionStalled)
        };
        let stalled_leader =
            output.send.iter().any(hands_over) && matches!(&host.state, State::Up { engine, .. } if is_stalled(engine));
        self.count_if(stalled_leader, Kind::HandOverStalled);
        self.count_if(output.rebuilt.is_some() && self.machine_plan().runs_code, Kind::RebuiltWithCode);
    }

    /// Checks that the host's view matches the applied state, unless that state is suspect. While a lost state is being
    /// rebuilt, the view must stay where it was.
    fn check_view(&mut self, replica: usize, applied: Height) -> Result<(), Violation> {
        if !self.hosts[replica].is_halted() {
            let runtime = &mut self.hosts[replica].runtime;
            runtime.view_height = runtime.view_height.max(applied);
        }
        let host = &self.hosts[replica];
        let expected = self.machine_checker().status_at(host.runtime.view_height);
        let status = host.runtime.view.status();
        require!(
            status == expected || host.is_halted(),
            "the status matches the machine model",
            "{} shows {status:?} at {applied}, not {expected:?}",
            slot(replica)
        );
        Ok(())
    }

    // Tasks.

    fn start_task(&mut self, replica: usize, kind: usize, task: Task) -> Result<(), Violation> {
        let running = &mut self.hosts[replica].runtime.running[kind];
        *running += 1;
        let threads = if kind == BLOCKS { 1 } else { EngineOptions::default().read_threads };
        require!(*running <= threads, "queues are bounded", "{} starts more tasks than it has threads", slot(replica));
        // The built-in machine has tasks only once its state has spilled, and they take as long as the disk.
        let (low, high) = self.plan.machine.map_or(self.plan.disk, |plan| plan.task);
        let slow_tasks = self.plan.machine.map_or(0, |plan| plan.slow_tasks);
        let mut duration = self.random.between(low, high);
        if self.phase == Phase::Chaos && self.random.percent(slow_tasks) {
            duration += self.random.below(3 * self.plan.consensus.election) + self.outlast_partition(replica);
            let slow_until = &mut self.hosts[replica].runtime.slow_until;
            *slow_until = (*slow_until).max(self.now + duration);
        }
        let outlasts_election = duration > self.plan.consensus.election && self.hosts[replica].role == RoleName::Leader;
        self.count_if(outlasts_election && self.plan.machine.is_some_and(|plan| plan.is_calm), Kind::SlowTaskOnLeader);
        let process = self.hosts[replica].process;
        self.schedule(duration, WorkloadEvent::Executed { replica, process, kind, task: Box::new(task) });
        Ok(())
    }

    /// Sometimes isolates a follower that starts a slow task. Returns the time by which the task is extended, so that
    /// the follower can fall behind and fetch a snapshot before the task ends.
    fn outlast_partition(&mut self, replica: usize) -> Micros {
        let may_partition = !self.machine_plan().is_calm && self.now >= self.cut_until;
        if !may_partition || self.hosts[replica].role == RoleName::Leader || !self.random.percent(30) {
            return 0;
        }
        self.trace.line(self.now, format_args!("{} is isolated during a task", slot(replica)));
        for other in (0..self.hosts.len()).filter(|other| *other != replica) {
            self.cut[replica][other] = true;
            self.cut[other][replica] = true;
        }
        self.restore_links_later(self.now + 4 * self.plan.second);
        self.cut_until - self.now + 3 * SECOND
    }

    pub(super) fn finish_task(
        &mut self,
        replica: usize,
        process: u64,
        kind: usize,
        task: Task,
    ) -> Result<(), Violation> {
        let now = self.local(replica);
        let host = &mut self.hosts[replica];
        let engine = match &mut host.state {
            State::Up { engine, .. } if host.process == process => engine,
            _ => {
                self.counters.add(Kind::CrashInTask);
                return Ok(());
            }
        };
        self.trace.line(self.now, format_args!("{} finishes a task", slot(replica)));
        self.counters.add(Kind::Task);
        let installed = engine.progress().snapshots.installed;
        engine.handle(now, EngineEvent::Executed(task.run()));
        self.counters.add_many(Kind::InstalledAfterTask, engine.progress().snapshots.installed - installed);
        host.runtime.running[kind] -= 1;
        host.runtime.trusts_task |= engine.divergence().is_none_or(|found| found.state == StateDoubt::Over);
        let notes = std::mem::take(&mut self.workload.notebook.lock().expect("a panic ends the run").notes);
        notes.into_iter().try_for_each(|note| self.workload.books.on_note(note))?;
        self.poll_soon(replica)
    }

    /// Lets a calm run change its view if the leader hands over because its tasks have long been the slowest.
    fn excuse_degraded_leader(&mut self, replica: usize, output: &Output) {
        let host = &self.hosts[replica];
        let State::Up { engine, .. } = &host.state else { return };
        for sent in &output.send {
            if let PeerMessage::Consensus(Message::HandOver { next, .. }) = sent.message
                && engine.status(host.local(self.now)).degradation.is_some()
            {
                // The successor may have started a slow task meanwhile, and then passes the nomination on.
                self.workload.calm_view = Some(View::before(next.round + 2));
            }
        }
    }

    /// Checks that a calm run stays in one view, however slow its tasks are.
    fn check_calm(&mut self, view: View) -> Result<(), Violation> {
        if self.machine_plan().is_calm && !self.lacks_code() {
            let first = *self.workload.calm_view.get_or_insert(view);
            require!(view <= first, "slow execution causes no election", "view {view} follows view {first}");
        }
        Ok(())
    }

    // Feature levels.

    /// Returns the highest feature level that a replica's release supports.
    pub(in crate::world) fn supported_level(&self, replica: usize) -> FeatureLevel {
        if self.workload.old_releases.contains(&replica) { self.machine_plan().old_level } else { FeatureLevel::LATEST }
    }

    /// Ends a replica's process, so that the next one runs the new release.
    pub(super) fn upgrade(&mut self, replica: usize) -> Result<(), Violation> {
        if self.phase != Phase::Chaos {
            return Ok(());
        }
        self.trace.line(self.now, format_args!("{} is upgraded", slot(replica)));
        self.workload.old_releases.retain(|old| *old != replica);
        self.end(replica, false)
    }

    /// Checks that the block at `height` raises the feature level only if all members support it. A simulated old
    /// release is the current engine with another announcement, so the leader of `view` itself is exempt.
    fn check_level(&mut self, height: Height, view: View) -> Result<(), Violation> {
        let level_at = |height| self.machine_checker().status_at(height).feature_level;
        let level = level_at(height);
        if level == level_at(Height::new(height.get() - 1)) {
            return Ok(());
        }
        let lacks = |member: &Slot| *member != view.leader && self.supported_level(index(*member)) < level;
        let lacking = self.config_at(height).members().map(|(slot, _)| slot).find(lacks);
        require!(
            lacking.is_none(),
            "every member supports the feature level",
            "block {height} raises the level to {level}, which {lacking:?} lacks"
        );
        self.counters.add(Kind::LevelRaised);
        Ok(())
    }
}
