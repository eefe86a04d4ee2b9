//! Processes of replicas: they start, are polled, write, send and die.

use super::*;

/// In so many percent a replica starts from a disk that fails meanwhile, if disks fail.
const FAILS_AT_START: u64 = 10;
/// One of how many starts of a short run is looked at once more when it is over.
const CHECK_START_ONE_IN: u64 = 4;
/// The call that fails then is one of the next.
const CALLS_OF_A_START: u64 = 80;
/// In so many percent somebody makes room on a full disk, or mends it, when the process that used it has ended.
pub(super) const MAKES_ROOM: u64 = 50;

/// A replica does not start, and nothing that was done to it is a reason.
pub(super) fn refusal(replica: usize, error: &StartError) -> Violation {
    Violation { property: "a replica starts after a crash", detail: format!("{}: {error}", slot(replica)) }
}

impl World {
    pub(super) fn local(&self, replica: usize) -> Moment {
        self.hosts[replica].local(self.now)
    }

    pub(super) fn handle(&mut self, replica: usize, event: EngineEvent) -> Result<(), Violation> {
        let now = self.local(replica);
        let State::Up { engine, .. } = &mut self.hosts[replica].state else { return Ok(()) };
        engine.handle(now, event);
        self.hosts[replica].events += 1;
        if self.plan.poll_delay == 0 {
            return self.poll(replica);
        }
        if !self.hosts[replica].poll_scheduled {
            self.hosts[replica].poll_scheduled = true;
            let process = self.hosts[replica].process;
            let delay = self.random.below(self.plan.poll_delay);
            self.after(delay, Event::Poll { replica, process });
        }
        Ok(())
    }

    pub(super) fn poll(&mut self, replica: usize) -> Result<(), Violation> {
        self.check_rotten(replica)?;
        let now = self.local(replica);
        let host = &mut self.hosts[replica];
        let wall = LogTime::from_millis(host.wall_ms + self.now / 1_000);
        let State::Up { engine, .. } = &mut host.state else { return Ok(()) };
        let output = match engine.poll(now, wall) {
            Ok(output) => output,
            Err(error) => return self.stop(replica, &error),
        };
        let (progress, divergence, epochs) = (engine.progress(), engine.divergence(), engine.epochs());
        let changes = output.installed.is_some() || !output.applied.is_empty() || epochs != host.epochs;
        let membership = changes.then(|| engine.membership());
        host.epochs = epochs;
        let events = std::mem::take(&mut host.events);
        self.check_queues(replica, events, &output)?;
        let installs = output.installed.is_some();
        if let Some(snapshot) = output.installed {
            self.trace.line(self.now, format_args!("{} installs {snapshot}", slot(replica)));
            self.checkers.starts_at(replica, snapshot.block.height);
            self.count_install(replica);
        }
        if let Some(height) = output.rebuilt {
            self.count_if(self.operation.is_some(), Kind::RebuiltInChange);
            self.trace.line(self.now, format_args!("{} is built anew from {height}", slot(replica)));
            self.checkers.starts_at(replica, height);
        }
        let decided = match output.applied.last() {
            Some(last) => {
                let config = self.config_at(last.block.height).clone();
                self.checkers.decides(last.block, &config)?
            }
            None => false,
        };
        for block in &output.applied {
            self.trace.line(self.now, format_args!("{} applies {} {}", slot(replica), block.block, block.digest));
            self.checkers.applies(replica, block, &mut self.counters)?;
        }
        // One that went down before it was on the disk that its state was built anew begins with the old one, fenced.
        let fenced = divergence.as_ref().is_some_and(|found| {
            matches!(found.state, StateDoubt::Fenced | StateDoubt::FencedAgain) && self.checkers.was_suspect(replica)
        });
        self.checkers.progresses(replica, &progress, fenced)?;
        let host = &mut self.hosts[replica];
        let (before, view_before) = (host.role, host.view);
        (host.role, host.view) = (progress.role, progress.view);
        if before != progress.role || view_before != progress.view {
            self.trace
                .line(self.now, format_args!("{} is {:?} in view {}", slot(replica), progress.role, progress.view));
        }
        self.count_snapshots(replica, &progress.snapshots);
        self.check_scrubbing(replica, progress.scrubbing)?;
        self.check_damage(replica, &output.damage)?;
        if let Some(membership) = membership {
            self.checkers.check_members(replica, progress.applied, &self.genesis.voters, &membership)?;
            self.note_membership(replica, &membership)?;
        }
        if decided && self.random.below(CHECK_COMMIT_ONE_IN) == 0 {
            self.check_committed()?;
        }
        self.check_doubt(replica, before, &progress, divergence, &output.replies)?;
        let Output { send, write, cut, jobs, replies, retired, wake_at, .. } = output;
        if let Some(amnesia) = retired {
            return self.retire(replica, amnesia);
        }
        let host = &mut self.hosts[replica];

        let hands_over =
            send.iter().any(|sent| matches!(sent.message, PeerMessage::Consensus(Message::HandOver { .. })));
        if before == RoleName::Leader && progress.view > view_before {
            if hands_over {
                let hung = host.hangs_until > self.now;
                self.counters.add(if hung { Kind::HandOverSlowDisk } else { Kind::HandOver });
                self.count_if(self.operation.is_some(), Kind::HandOverInChange);
            } else if progress.role != RoleName::Follower {
                let unmutes = progress.view.leader == slot(replica);
                self.counters.add(if unmutes { Kind::Unmute } else { Kind::StepDown });
            }
        }

        let dies =
            !send.is_empty() && self.phase == Phase::Chaos && self.random.per_mille(self.plan.crash_while_sending);
        let last = if dies { self.random.below(send.len() as u64) as usize } else { send.len() };
        for outgoing in send.into_iter().take(last) {
            self.send(replica, index(outgoing.to), outgoing.epoch, outgoing.message)?;
        }
        if dies {
            self.counters.add(Kind::DiedSending);
            let power = self.random.percent(self.plan.power);
            return self.crash(replica, power);
        }
        if let Some(batch) = write {
            (self.hosts[replica].writes, self.hosts[replica].wrote) = (true, self.now);
            let State::Up { writer, .. } = &mut self.hosts[replica].state else { unreachable!("it was just polled") };
            if let Err(error) = writer.commit(&batch) {
                return self.stop(replica, &error);
            }
            if self.plan.allocate_ahead {
                match writer.allocate_ahead() {
                    Ok(()) => {}
                    // The next commit that needs it tries again.
                    Err(CommitError::Io(failure)) if failure.is_no_space() => {}
                    Err(error) => return self.stop(replica, &error),
                }
            }
            let (low, high) = self.plan.disk;
            let host = &self.hosts[replica];
            let latency = self.random.between(low, high).max(host.hangs_until.saturating_sub(self.now));
            let process = host.process;
            self.hosts[replica].written_at = self.now + latency;
            self.after(latency, Event::Written { replica, process, batch: batch.seq() });
        } else if self.now > self.hosts[replica].wrote + self.plan.second
            && let State::Up { writer, .. } = &mut self.hosts[replica].state
            && let Err(error) = writer.vouch()
        {
            return self.stop(replica, &error);
        }
        if let Some(cut) = cut {
            self.counters.add(Kind::LogCut);
            let State::Up { writer, .. } = &mut self.hosts[replica].state else { unreachable!("it was just polled") };
            if let Err(error) = writer.cut(&cut) {
                return self.stop(replica, &error);
            }
        }
        for job in jobs {
            match job {
                Job::Note(_) => self.note(replica, job),
                job => self.hosts[replica].jobs.push_back(job),
            }
        }
        self.next_job(replica);
        for (token, answer) in replies {
            self.reply(replica, token, answer)?;
        }
        // Later than now, or one that had looked at its clock long ago would never go on.
        let wake_at = self.hosts[replica].global(wake_at).max(self.now + 1);
        if wake_at < self.now + 1_000 * SECOND && wake_at != self.hosts[replica].wake_at {
            self.hosts[replica].wake_at = wake_at;
            let process = self.hosts[replica].process;
            self.at(wake_at, Event::Wake { replica, process });
        }
        if before != RoleName::Leader && progress.role == RoleName::Leader {
            self.count_lead(replica);
            self.crash_soon(replica, self.plan.crash_new_leader, Kind::NewLeaderCrash);
        }
        if installs {
            self.crash_soon(replica, self.plan.crash_installer, Kind::InstallerCrash);
        }
        Ok(())
    }

    /// In so many percent a replica crashes before what it has just begun can be over.
    pub(super) fn crash_soon(&mut self, replica: usize, percent: u64, kind: Kind) {
        if self.phase == Phase::Chaos && self.random.percent(percent) {
            self.counters.add(kind);
            let (power, process) = (self.random.percent(self.plan.power), self.hosts[replica].process);
            let delay = self.random.below(2 * self.plan.peers.latency.1 + 2 * self.plan.disk.1);
            self.after(delay, Event::Crash { replica, process, power });
        }
    }

    /// Whoever writes the log does this in between, once what it was given before is written.
    fn note(&mut self, replica: usize, job: Job) {
        let host = &self.hosts[replica];
        let done = Box::new(job.run(&*host.disk));
        let (low, high) = self.plan.disk;
        let at = host.written_at.max(host.hangs_until).max(self.now) + self.random.between(low, high);
        let process = host.process;
        self.at(at, Event::Noted { replica, process, done });
    }

    /// Starts the next job on snapshots, if none runs. What it does to the disk is believed when it is done.
    pub(super) fn next_job(&mut self, replica: usize) {
        let host = &mut self.hosts[replica];
        if host.job_runs {
            return;
        }
        let Some(job) = host.jobs.pop_front() else { return };
        host.job_runs = true;
        let done = Box::new(host.disk.beside(|disk| job.run(disk)));
        let (low, high) = self.plan.disk;
        let latency = self.random.between(low, high).max(host.hangs_until.saturating_sub(self.now));
        let process = host.process;
        self.after(latency, Event::JobDone { replica, process, done });
    }

    pub(super) fn count_snapshots(&mut self, replica: usize, counters: &SnapshotCounters) {
        let before = std::mem::replace(&mut self.hosts[replica].snapshots, *counters);
        let SnapshotCounters { taken, left_out, installed, not_installed, served } = *counters;
        self.counters.add_many(Kind::SnapshotTaken, taken - before.taken);
        self.counters.add_many(Kind::SnapshotLeftOut, left_out - before.left_out);
        self.counters.add_many(Kind::SnapshotInstalled, installed - before.installed);
        self.counters.add_many(Kind::SnapshotNotInstalled, not_installed - before.not_installed);
        self.counters.add_many(Kind::ChunkServed, served - before.served);
    }

    pub(super) fn restart(&mut self, replica: usize) -> Result<(), Violation> {
        let State::Down = self.hosts[replica].state else { return Ok(()) };
        let stays_down = self.away.get(&replica) == Some(&Away::Down);
        if stays_down || matches!(self.hosts[replica].life, Life::Waiting | Life::Lost) {
            return Ok(());
        }
        let second_copy = self.check_what_starts(replica)?.is_some_and(|durable| durable.second_copy);
        self.count_if(second_copy, Kind::SecondCopy);
        if self.hosts[replica].disk.is_worn_out() && !self.checkers.is_rotten(replica) {
            self.counters.add(Kind::Rotten);
            self.checkers.rots(replica, &self.hosts[replica].disk, &mut self.counters)?;
        }
        let host = &mut self.hosts[replica];
        host.process += 1;
        if host.process > 1 {
            self.counters.add(Kind::Restart);
        }
        self.trace.line(self.now, format_args!("{} starts, number {}", slot(replica), host.process));
        let disk = Arc::clone(&host.disk);
        if self.plan.faults.failing.is_some() && self.phase == Phase::Chaos && self.random.percent(FAILS_AT_START) {
            self.fail_disk(replica, CALLS_OF_A_START);
        }
        let started = self.start_engine(replica, disk);
        self.count_if(self.hosts[replica].disk.has_misread(), Kind::MisreadAtStart);
        let engine = match started {
            // It may tell what it wanted to mend, and not what failed meanwhile.
            Err(error) if self.hosts[replica].disk.has_failed() || self.hosts[replica].disk.explains(&error) => {
                self.start_failed(replica, &error);
                return Ok(());
            }
            Err(error) if self.rightly_refuses(replica, &error) => {
                self.does_not_start(replica, &error);
                return Ok(());
            }
            started => started.map_err(|error| refusal(replica, &error))?,
        };
        // Nor does the start itself take anything.
        let looks = self.plan.scenario != Scenario::Short || self.random.below(CHECK_START_ONE_IN) == 0;
        if looks {
            self.check_what_starts(replica)?;
        }
        if engine.torn_tail().is_some() {
            self.counters.add(Kind::TornTail);
        }
        let applied = engine.progress().applied;
        let host = &mut self.hosts[replica];
        if applied > Height::ZERO {
            self.counters.add(Kind::SnapshotRestart);
        }
        self.checkers.starts_at(replica, applied);
        host.state = State::Starting(Box::new(engine));
        let (process, hangs_until) = (host.process, host.hangs_until);
        let delay = self.random.between(1_000, 100_000).max(hangs_until.saturating_sub(self.now));
        self.after(delay, Event::Started { replica, process });
        Ok(())
    }

    /// A process ends before it has started.
    pub(super) fn does_not_start(&mut self, replica: usize, error: &StartError) {
        self.trace.line(self.now, format_args!("{} does not start: {error}", slot(replica)));
        self.hosts[replica].disk.kill(&mut self.random);
    }

    /// What a process finds on the disk holds all that it had promised, unless its log rotted: then nothing is looked at.
    fn check_what_starts(&mut self, replica: usize) -> Result<Option<Durable>, Violation> {
        if self.checkers.is_rotten(replica) {
            return Ok(None);
        }
        let copy = self.hosts[replica].disk.cached_copy();
        let durable = self.checkers.replay(replica, copy, &mut self.counters)?;
        self.checkers.check_restart(replica, &durable).map(|()| Some(durable))
    }

    /// An engine from what a disk holds.
    pub(super) fn start_engine(&mut self, replica: usize, disk: Arc<SimDisk>) -> Result<Engine<SimDisk>, StartError> {
        let random = self.random.bytes();
        let identity = Identity::start(&*disk, random)?;
        let options = EngineOptions {
            rules: self.plan.rules.clone(),
            wal: lockstep_wal::Options { segment_bytes: self.plan.segment_bytes },
            snapshots: self.plan.snapshots.clone(),
            block_bytes: self.plan.block_bytes,
            portions: self.plan.portions,
            chunks: self.plan.chunks,
            compare: self.plan.compare,
            scrub_pause: 6 * self.plan.second,
            machine: Some(Arc::clone(&self.hosts[replica].machine) as _),
        };
        Engine::start(disk, &identity, options, self.local(replica))
    }

    /// The last committed block is on the disks of a quorum, or was on those that are lost or rotted.
    pub(super) fn check_committed(&mut self) -> Result<(), Violation> {
        let config = self.config_at(self.checkers.height()).clone();
        let disks: Vec<Arc<SimDisk>> = self.hosts.iter().map(|host| Arc::clone(&host.disk)).collect();
        self.checkers.check_committed(&config, disks.iter().map(|disk| &**disk), &mut self.counters)
    }

    pub(super) fn started(&mut self, replica: usize) -> Result<(), Violation> {
        let host = &mut self.hosts[replica];
        let State::Starting(mut engine) = std::mem::replace(&mut host.state, State::Down) else {
            unreachable!("a process starts once")
        };
        host.disk.complete();
        // It says who it is once its count of starts is on the disk.
        host.claim = engine.claim();
        host.acknowledged = false;
        host.met.clear();
        let (known, _, _) = engine.epochs();
        let writer = Box::new(engine.take_writer());
        host.role = RoleName::Follower;
        host.view = View::ZERO;
        host.state = State::Up { engine, writer };
        self.trace.line(self.now, format_args!("{} is up", slot(replica)));
        self.count_start(replica, known);
        self.poll(replica)
    }

    /// A process is killed, or its machine loses power.
    pub(super) fn crash(&mut self, replica: usize, power: bool) -> Result<(), Violation> {
        if !matches!(self.hosts[replica].state, State::Down) {
            self.counters.add(if power { Kind::PowerCut } else { Kind::Kill });
        }
        self.end(replica, power)
    }

    /// A process ends, whatever the reason.
    pub(super) fn end(&mut self, replica: usize, power: bool) -> Result<(), Violation> {
        if let State::Down = self.hosts[replica].state {
            return Ok(());
        }
        self.count_crash(replica, power);
        let makes_room = self.random.percent(MAKES_ROOM);
        let host = &mut self.hosts[replica];
        if makes_room {
            host.disk.heal();
        }
        host.state = State::Down;
        host.process += 1;
        host.wake_at = Micros::MAX;
        host.poll_scheduled = false;
        host.events = 0;
        host.writes = false;
        host.jobs.clear();
        host.job_runs = false;
        host.snapshots = SnapshotCounters::default();
        host.scrubbing = ScrubbingCounters::default();
        host.divergences = DivergenceCounters::default();
        host.doubt = None;
        host.paused_until = [0; SOURCES];
        host.looked = (0, Moment::default());
        host.role = RoleName::Follower;
        let tokens = std::mem::take(&mut host.tokens);
        // The next process counts from the beginning, as this one did.
        host.next_token = 0;
        self.checkers.stopped(replica);
        if power {
            let lost = host.disk.cut_power(&mut self.random);
            self.trace.line(
                self.now,
                format_args!(
                    "{} loses power, and {} bytes{}",
                    slot(replica),
                    lost.bytes,
                    if lost.torn { ", torn" } else { "" }
                ),
            );
            if lost.bytes > 0 {
                self.counters.add(Kind::PowerCutLost);
            }
            if lost.scattered {
                self.counters.add(Kind::Scattered);
            }
        } else {
            host.disk.kill(&mut self.random);
            self.trace.line(self.now, format_args!("{} is killed", slot(replica)));
        }
        if power {
            // The other disks are as before.
            let disk = Arc::clone(&self.hosts[replica].disk);
            if !self.checkers.holds_committed(replica, &disk, &mut self.counters)? {
                self.check_committed()?;
            }
        } else {
            // The system of a process that is killed closes its connections; one without power is just silent.
            for other in (0..self.hosts.len()).filter(|other| *other != replica) {
                if !self.cut[replica][other] && self.random.percent(80) {
                    self.part(replica, other);
                }
            }
        }
        let mut told = Vec::new();
        for asker in tokens.into_values().map(|waiting| waiting.asker).filter(|asker| asker.client != MONITOR) {
            if !told.contains(&(asker.client, asker.generation)) && self.random.percent(80) {
                told.push((asker.client, asker.generation));
            }
        }
        for (client, generation) in told {
            let delay = self.door_delay();
            self.after(delay, Event::Disconnected { client, generation, target: replica, unsent: Vec::new() });
        }
        let downtime = self.random.around(self.plan.downtime);
        self.after(downtime, Event::Restart { replica });
        Ok(())
    }
}
