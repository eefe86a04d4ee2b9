//! After the faults: everything is served again, and all replicas become equal.

use super::*;

/// What a life is made of.
const LIFE_BLOCKS: u64 = 2_000;
const LIFE_SNAPSHOTS: u64 = 30;
/// Until a client gives up what it asks for after the faults.
const DEADLINE: Micros = 5 * SECOND;
/// Fetching a snapshot takes so long where one of those that have it is gone.
const SNAPSHOT: Micros = 2 * SECOND;
/// One of how many short runs looks up the last commit on all disks when all are equal.
const CHECK_END_ONE_IN: u64 = 4;
/// Keys that a client reads in the end.
const PROBED_KEYS: u64 = 4;
/// Bytes a second of snapshots below which they are slow.
const SLOW: u64 = 1 << 20;
/// The longest pause of a replica whose disk took no snapshot, again and again.
const REST: Micros = 64 * SECOND;
/// By then it is over.
const LIFE_MAX: Micros = 3_600 * SECOND;

impl World {
    pub(super) fn heal(&mut self) -> Result<(), Violation> {
        if self.plan.scenario == Scenario::Life && !self.has_lived() {
            require!(self.now < LIFE_MAX, "progress", "so long a life has got little done\n{}", self.describe());
            // Who gets next to nothing done would go on for hours.
            let faults = &mut self.plan.faults;
            [&mut faults.partition, &mut faults.crash].into_iter().flatten().for_each(|mean| *mean += *mean / 4);
            self.plan.crash_while_sending = 0;
            self.after(5 * SECOND, Event::Heal);
            return Ok(());
        }
        self.trace.line(self.now, format_args!("all faults end"));
        self.mend();
        self.doors_cut.iter_mut().for_each(|row| row.fill(0));
        let quiet = |latency| Link { latency, loss: 0, duplicate: 0, reorder: 0, late: 0 };
        self.plan.peers = quiet(self.plan.peers.latency);
        self.plan.doors = quiet(self.plan.doors.latency);
        self.plan.clients.deadline = (DEADLINE, DEADLINE);
        for host in &mut self.hosts {
            host.hangs_until = 0;
            host.disk.heal();
        }
        self.at_rest = self.checkers.height();
        if self.is_beyond() {
            self.watch();
            return Ok(());
        }
        self.phase = Phase::Probing { client: 0, until: self.served_by() };
        if self.plan.goes_on {
            // What hangs may hang for so long, and then somebody is to lead.
            let rules = &self.plan.rules;
            let hangs = self.plan.faults.hang.map_or(0, |_| 6 * self.plan.second);
            let half = hangs + rules.slow_disk + 8 * rules.election + SNAPSHOT;
            self.load_until = self.now + 2 * half;
            self.after(half, Event::Settled { half: true });
            self.after(2 * half, Event::Settled { half: false });
        }
        if self.plan.minority_away {
            self.send_minority_away()?;
        }
        self.restart_all();
        self.probe(0)
    }

    pub(super) fn restart_all(&mut self) {
        for replica in 0..self.hosts.len() {
            self.after(1_000, Event::Restart { replica });
        }
    }

    /// Clients went on after the faults: blocks are committed by now, and nobody is left behind for ever.
    pub(super) fn settled(&mut self, half: bool) -> Result<(), Violation> {
        let before = std::mem::replace(&mut self.at_rest, self.checkers.height());
        // What was asked for a second ago.
        let waits = |request: &Request| request.deadline < self.now + DEADLINE - SECOND;
        let waiting = self.clients.iter().any(|client| client.open.values().any(waits));
        // After timeouts a client gives an attempt four times as long: the one that the faults took, and then one with who is away.
        let detour = 2 * 4 * self.plan.clients.attempt_timeout;
        let too_early = half && !self.away.is_empty() && self.load_until - self.now < detour;
        require!(
            self.at_rest > before || !waiting || too_early,
            "progress",
            "{before} is still the last block\n{}",
            self.describe()
        );
        let lags = |replica: &usize| match &self.hosts[*replica].state {
            State::Up { engine, .. } => engine.progress().applied < before,
            State::Down | State::Starting(_) => true,
        };
        let is_well = |replica: &usize| self.is_sound(*replica) && !self.away.contains_key(replica);
        let left = (0..self.hosts.len()).find(|replica| is_well(replica) && lags(replica));
        // Over a slow link one snapshot after the other may be old before it is here.
        let slow = self.plan.slowness > 0 || self.plan.snapshots.serve_bytes_per_second < SLOW;
        let left = left.filter(|_| !half && !slow);
        require!(left.is_none(), "progress", "{left:?} lacks blocks below {before}\n{}", self.describe());
        Ok(())
    }

    /// Until when all clients must have been served: in short runs all is close together, and nothing large is on its way.
    pub(super) fn served_by(&self) -> Micros {
        match self.plan.scenario {
            Scenario::Chaos | Scenario::Life => self.patience(),
            Scenario::Short => self.now + 10 * SECOND + 20 * self.plan.rules.election,
        }
    }

    /// Until when everything must be well again.
    fn patience(&self) -> Micros {
        // Only a life is long enough for pauses to grow so far.
        let rests = self.plan.scenario == Scenario::Life && self.plan.faults.failing.is_some();
        let rest = if rests { REST } else { 0 };
        // What a peer was fetching half a minute ago stays as it is.
        self.now + rest + 60 * SECOND + 30 * self.plan.rules.election
    }

    /// Whether a life was long enough. Who is left of those that began is replaced next.
    fn has_lived(&mut self) -> bool {
        let founders: Vec<usize> = (0..self.plan.replicas).filter(|replica| self.is_voter(*replica)).collect();
        if let Some(founder) = founders.first().filter(|_| self.now > self.plan.chaos) {
            self.replace(*founder);
        }
        let busy = self.checkers.height() >= Height::new(LIFE_BLOCKS);
        founders.is_empty() && busy && self.counters.get(Kind::SnapshotTaken) >= LIFE_SNAPSHOTS
    }

    /// A write, then a read of each key, all of which must be committed.
    pub(super) fn probe(&mut self, client: usize) -> Result<(), Violation> {
        if self.clients[client].closing {
            self.clients[client].open.clear();
            self.clients[client].closing = false;
            self.new_client(client)?;
        }
        self.submit(client, What::Write { body: Bytes::new() }, true)
    }

    pub(super) fn probe_answered(&mut self, client: usize) -> Result<(), Violation> {
        let Phase::Probing { client: current, until } = self.phase else { return Ok(()) };
        if client != current || self.clients[client].open.values().any(|request| request.probe) {
            return Ok(());
        }
        // The first time round the write was answered; now the reads.
        if self.probe_reads(client)? {
            return Ok(());
        }
        let next = client + 1;
        if next < self.clients.len() {
            self.phase = Phase::Probing { client: next, until };
            return self.probe(next);
        }
        if !self.away.is_empty() {
            return self.serves_without_minority();
        }
        self.converge()
    }

    /// All clients were served. From now on the replicas become equal.
    pub(super) fn converge(&mut self) -> Result<(), Violation> {
        self.phase = Phase::Converging { until: self.patience() };
        self.compare()
    }

    /// Submits the reads of a probe, once. Returns whether it did.
    pub(super) fn probe_reads(&mut self, client: usize) -> Result<bool, Violation> {
        if self.clients[client].probed {
            return Ok(false);
        }
        self.clients[client].probed = true;
        for number in 0..self.plan.clients.keys.min(PROBED_KEYS) {
            self.submit(client, What::Read { request: KvRequest::Get { key: key(number) } }, true)?;
        }
        Ok(true)
    }

    /// Whether all replicas are equal and no client waits.
    pub(super) fn compare(&mut self) -> Result<(), Violation> {
        if self.now < self.load_until {
            self.at(self.load_until, Event::Compare);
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
                && (status.not_ready.is_none() || !self.is_voter(replica))
        });
        let waiting = self.clients.iter().any(|client| !client.open.is_empty() || client.session.resolving() > 0);
        let whole = members.iter().all(|replica| self.is_whole(*replica));
        if !equal || !whole || waiting || self.operation.is_some() {
            self.after(self.plan.second / 10, Event::Compare);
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

    /// One line for each replica and client.
    pub fn describe(&self) -> String {
        let mut lines = vec![format!("{:?} at {}", self.phase, self.now)];
        for replica in 0..self.hosts.len() {
            lines.push(match &self.hosts[replica].state {
                State::Down => format!("{} down", slot(replica)),
                State::Starting(_) => format!("{} starting", slot(replica)),
                State::Up { engine, .. } => {
                    let status = engine.status(self.local(replica));
                    let lacks =
                        self.checkers.rotten_chunk(replica).map_or(String::new(), |file| format!(" {file} rotted"));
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
                        status.snapshots.trouble.map_or(String::new(), |trouble| format!(" ({trouble})")),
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
        lines.join("\n  ")
    }
}
