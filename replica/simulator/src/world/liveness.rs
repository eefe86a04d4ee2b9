//! Liveness checks. After the fault phase, every client must be served and all replicas must converge.

use lockstep_engine::{Bottleneck, Status};

use super::*;

/// The minimum numbers of blocks and snapshots in a [`Scenario::Life`] run.
const LIFE_BLOCKS: u64 = 2_000;
const LIFE_SNAPSHOTS: u64 = 30;
/// The timeout of client requests after the fault phase.
const DEADLINE: Micros = 5 * SECOND;
/// The time allowed for fetching a snapshot when one of its sources is gone.
const SNAPSHOT_FETCH: Micros = 2 * SECOND;
/// One in this many short runs checks at its end that the last commit is durable on a quorum.
const CHECK_END_ONE_IN: u64 = 4;
/// The number of keys that each client reads in the liveness probe.
const PROBED_KEYS: u64 = 4;
/// The snapshot transfer rate, in bytes per second, below which a replica is allowed to keep lagging.
const SLOW_TRANSFER: u64 = 1 << 20;
/// The longest backoff of a replica that has repeatedly failed to write a snapshot.
const SNAPSHOT_BACKOFF_MAX: Micros = 64 * SECOND;
/// The time before the end of a run from which the administrator ends the backoff of failing timers.
const LAST_RETRIES: Micros = 10 * SECOND;
/// The background jobs that one replayed block may wait for: runs, merges, checkpoints and the removal of their files.
const JOBS_PER_REPLAYED_BLOCK: u64 = 5;
/// The time by which a [`Scenario::Life`] run must have reached its minimum size.
const LIFE_MAX: Micros = 3_600 * SECOND;

impl World {
    /// Ends the fault phase and starts the liveness checks. Extends the phase if a long run has not done enough yet.
    pub(super) fn heal(&mut self) -> Result<(), Violation> {
        if self.plan.scenario == Scenario::Life && !self.has_run_long_enough() {
            require!(self.now < LIFE_MAX, "progress", "the long run has made too little progress\n{}", self.describe());
            // Reduce the fault rate. A run that makes almost no progress would otherwise take hours.
            let faults = &mut self.plan.faults;
            [&mut faults.partition, &mut faults.crash].into_iter().flatten().for_each(|mean| *mean += *mean / 4);
            self.plan.crash_while_sending = 0;
            self.after(5 * SECOND, Event::Heal);
            return Ok(());
        }
        self.damage_quorum(true)?;
        self.trace.line(self.now, format_args!("all faults end"));
        self.restore_links();
        self.client_cut_until.iter_mut().for_each(|row| row.fill(0));
        let quiet = |latency| Link { latency, loss: 0, duplicate: 0, reorder: 0, late: 0 };
        self.plan.peer_links = quiet(self.plan.peer_links.latency);
        self.plan.client_links = quiet(self.plan.client_links.latency);
        let deadline = DEADLINE + self.plan.phase_delay();
        self.plan.clients.deadline = (deadline, deadline);
        for host in &mut self.hosts {
            host.hangs_until = 0;
            host.disk.heal();
        }
        self.connect_after_damage()?;
        self.checkpoint_height = self.checkers.height();
        if self.may_stay_halted() {
            self.start_observation();
            return Ok(());
        }
        self.phase = Phase::Probing { client: 0, until: self.served_by() };
        if self.plan.load_after_faults {
            // Allow time for a hung disk to return, for an election and for a snapshot transfer.
            let consensus = &self.plan.consensus;
            let hangs = if self.plan.faults.hang.is_some() { 6 * self.plan.second } else { 0 };
            let half = hangs + consensus.slow_disk + 8 * consensus.election + SNAPSHOT_FETCH;
            // The load must end before the deadlines of the phases, which the distance extends only once.
            let half = half + self.plan.phase_delay() / 2;
            self.load_until = self.now + 2 * half;
            self.after(half, Event::CheckProgress { half: true });
            self.after(2 * half, Event::CheckProgress { half: false });
        }
        if self.plan.faulty_minority && self.minority.is_empty() {
            self.start_minority_faults()?;
        }
        self.restart_all();
        self.probe(0)
    }

    pub(super) fn restart_all(&mut self) {
        for replica in 0..self.hosts.len() {
            self.after(1_000, Event::Restart { replica });
        }
    }

    /// Checks progress under the load that follows the fault phase: new blocks must commit, and no healthy replica may
    /// keep lagging.
    pub(super) fn check_progress(&mut self, half: bool) -> Result<(), Violation> {
        let before = std::mem::replace(&mut self.checkpoint_height, self.checkers.height());
        // Consider only requests that have waited for more than a second.
        let waits = |request: &Request| request.deadline < self.now + self.plan.clients.deadline.1 - SECOND;
        let waiting = self.clients.iter().any(|client| client.open.values().any(waits));
        // After timeouts, a client waits four times as long for each attempt. It can lose two attempts: one to the
        // faults and one to a replica of the faulty minority.
        let detour = 2 * 4 * self.plan.clients.attempt_timeout;
        let is_on_detour = !self.minority.is_empty() && self.load_until - self.now < detour;
        // A slow task can outlast the fault phase by seconds, and its replica can become the leader meanwhile.
        let is_slow = |host: &Host| self.now < host.runtime.slow_until + 8 * self.plan.consensus.election;
        let too_early = half && (is_on_detour || self.hosts.iter().any(is_slow));
        require!(
            self.checkpoint_height > before || !waiting || too_early,
            "progress",
            "{before} is still the last block\n{}",
            self.describe()
        );
        let lags = |replica: &usize| match &self.hosts[*replica].state {
            State::Up { engine, .. } => engine.progress().applied < before,
            State::Down | State::Starting(_) => true,
        };
        let is_expected_to_keep_up =
            |replica: &usize| self.is_healthy(*replica) && !self.minority.contains_key(replica);
        let lagging = (0..self.hosts.len()).find(|replica| is_expected_to_keep_up(replica) && lags(replica));
        // On a slow link, every snapshot may be obsolete by the time it arrives.
        let slow = self.plan.micros_per_kib > 0
            || self.plan.snapshots.serve_bytes_per_second.is_some_and(|rate| rate < SLOW_TRANSFER);
        if half || slow {
            return Ok(());
        }
        require!(lagging.is_none(), "progress", "{lagging:?} lacks blocks below {before}\n{}", self.describe());
        Ok(())
    }

    /// Returns the deadline by which all clients must be served. It is tighter in short runs, which have no large
    /// transfers.
    pub(super) fn served_by(&self) -> Micros {
        match self.plan.scenario {
            Scenario::Short => {
                let recovery = 10 * SECOND + 20 * self.plan.consensus.election + self.plan.phase_delay();
                self.now + recovery + self.replay_time()
            }
            _ => self.recovery_deadline(),
        }
    }

    /// Returns the time that a replay of the whole log may take, if damage can force it on all replicas.
    ///
    /// A simulated state on the disk has so little memory that each block waits for several background jobs.
    fn replay_time(&self) -> Micros {
        if !self.plan.quorum_damage || !self.plan.spills {
            return 0;
        }
        let (_, slowest_job) = self.plan.disk;
        self.checkers.height().get() * JOBS_PER_REPLAYED_BLOCK * slowest_job
    }

    /// Returns the deadline by which the service must have recovered completely.
    fn recovery_deadline(&self) -> Micros {
        // Only a long run lets the snapshot backoff reach its maximum.
        let backs_off = self.plan.scenario == Scenario::Life && self.plan.faults.disk_errors.is_some();
        let backoff = if backs_off { SNAPSHOT_BACKOFF_MAX } else { 0 };
        // A replica keeps a snapshot unchanged for half a minute after a peer last fetched from it.
        self.now + backoff + 60 * SECOND + 30 * self.plan.consensus.election + self.plan.phase_delay()
    }

    /// Returns whether a long run has done enough. Starts replacing an original voter if one remains.
    fn has_run_long_enough(&mut self) -> bool {
        let original_voters: Vec<usize> = (0..self.plan.replicas).filter(|replica| self.is_voter(*replica)).collect();
        if self.now > self.plan.chaos
            && let Some(voter) = original_voters.first()
        {
            self.replace(*voter);
        }
        let busy = self.checkers.height() >= Height::new(LIFE_BLOCKS);
        original_voters.is_empty() && busy && self.counters.get(Kind::SnapshotTaken) >= LIFE_SNAPSHOTS
    }

    /// Starts a client's liveness probe: a write followed by reads, all of which must commit.
    pub(super) fn probe(&mut self, client: usize) -> Result<(), Violation> {
        if self.clients[client].closing {
            self.clients[client].open.clear();
            self.clients[client].closing = false;
            self.new_client(client)?;
        }
        self.submit(client, RequestKind::Write { body: Bytes::new() }, true)
    }

    /// Advances the liveness probe after one of its requests has committed.
    pub(super) fn probe_answered(&mut self, client: usize) -> Result<(), Violation> {
        let Phase::Probing { client: current, until } = self.phase else { return Ok(()) };
        if client != current || self.clients[client].open.values().any(|request| request.probe) {
            return Ok(());
        }
        // The probe's write comes first, then its reads.
        if self.probe_reads(client)? {
            return Ok(());
        }
        let next = client + 1;
        if next < self.clients.len() {
            self.phase = Phase::Probing { client: next, until };
            return self.probe(next);
        }
        if !self.minority.is_empty() {
            return self.check_minority_phase();
        }
        self.converge()
    }

    /// Starts the convergence phase, after all clients have been served.
    pub(super) fn converge(&mut self) -> Result<(), Violation> {
        self.phase = Phase::Converging { until: self.recovery_deadline() };
        self.check_convergence()
    }

    /// Submits the reads of a client's probe, unless that was done before. Returns whether it submitted them.
    pub(super) fn probe_reads(&mut self, client: usize) -> Result<bool, Violation> {
        if self.clients[client].probed || self.plan.etcd.is_some() {
            return Ok(false);
        }
        self.clients[client].probed = true;
        for number in 0..self.plan.clients.keys.min(PROBED_KEYS) {
            self.submit(client, RequestKind::Read { request: KvRequest::Get { key: key(number) } }, true)?;
        }
        Ok(true)
    }

    /// Ends the run if all members are equal and intact and no client is waiting. Otherwise schedules another check.
    pub(super) fn check_convergence(&mut self) -> Result<(), Violation> {
        if self.now < self.load_until {
            self.at(self.load_until, Event::CheckConvergence);
            return Ok(());
        }
        let height = self.checkers.height();
        let members: Vec<usize> = (0..self.hosts.len()).filter(|replica| self.is_member(*replica)).collect();
        let equal = members.iter().copied().all(|replica| {
            let State::Up { engine, .. } = &self.hosts[replica].state else { return false };
            let status = engine.status(self.local(replica));
            status.applied == height
                && status.committed == height
                && status.head == height
                && self.checkers.agrees(replica, height, status.digest)
                && (status.not_ready.is_none() || !self.is_voter(replica) || self.has_racing_clock(replica, &status))
        });
        let waiting = self.clients.iter().any(|client| !client.open.is_empty() || client.session.resolving() > 0);
        let intact = members.iter().all(|replica| self.is_intact(*replica));
        let is_busy = self.operation.is_some() || self.has_machine_work() || !self.etcd_backlog().is_empty();
        if !equal || !intact || waiting || is_busy {
            // Most backoffs expire by themselves, which tests their length.
            if self.is_time_for_last_retries() {
                self.end_timer_backoff();
            }
            self.after(self.plan.second / 10, Event::CheckConvergence);
            return Ok(());
        }
        self.phase = Phase::Done;
        self.trace.line(self.now, format_args!("all replicas hold {height} blocks"));
        if self.plan.scenario != Scenario::Short || self.random.below(CHECK_END_ONE_IN) == 0 {
            self.check_committed()?;
        }
        require!(height > Height::ZERO, "progress", "nothing was committed");
        Ok(())
    }

    /// Returns whether a replica finds its long round trip twice as long as a peer's, because of their clocks.
    ///
    /// The clocks keep their rates after the fault phase. One that gains half as much again as another is a fault of its
    /// own, for which the replica may stay out of service.
    fn has_racing_clock(&self, replica: usize, status: &Status) -> bool {
        let is_far = status.degradation.is_some_and(|found| found.bottleneck == Bottleneck::Link && found.is_severe);
        let rate = self.hosts[replica].rate;
        is_far && self.plan.round_trip > 0 && self.hosts.iter().any(|peer| 2 * rate > 3 * peer.rate)
    }

    /// Returns whether the deadline for convergence is too close to wait for the backoff of a failing timer.
    pub(super) fn is_time_for_last_retries(&self) -> bool {
        matches!(self.phase, Phase::Converging { until } if self.now + LAST_RETRIES >= until)
    }

    /// Describes the current state, with one line for each replica and client.
    pub fn describe(&self) -> String {
        let mut lines = vec![format!("{:?} at {}", self.phase, self.now)];
        for replica in 0..self.hosts.len() {
            lines.push(match &self.hosts[replica].state {
                State::Down => format!("{} down", slot(replica)),
                State::Starting(_) => format!("{} starting", slot(replica)),
                State::Up { engine, .. } => {
                    let status = engine.status(self.local(replica));
                    let lacks = self
                        .checkers
                        .corrupt_chunk(replica)
                        .map_or(String::new(), |file| format!(" {file} is corrupt"));
                    format!(
                        "{} {:?} view={} leader={:?} head={} committed={} applied={} requests={} {}{}{}",
                        slot(replica),
                        status.role,
                        status.view,
                        status.leader.map(Slot::get),
                        status.head,
                        status.committed,
                        status.applied,
                        status.requests,
                        status.not_ready.unwrap_or_default(),
                        status.snapshots.last_error.map_or(String::new(), |trouble| format!(" ({trouble})")),
                        lacks,
                    )
                }
            });
        }
        for (number, client) in self.clients.iter().enumerate() {
            lines.push(format!(
                "c{number} open={} waiting={} resolving={} session={}",
                client.open.len(),
                client.waiting(),
                client.session.resolving(),
                client.session.id().map_or("none".to_owned(), |id| id.to_string())
            ));
        }
        let backlog = self.checkers.machine.iter().flat_map(MachineChecker::backlog);
        lines.extend(backlog.map(|(destination, id)| format!("{destination}/{id} is in the outbox")));
        lines.extend(self.etcd_backlog());
        lines.join("\n  ")
    }
}
