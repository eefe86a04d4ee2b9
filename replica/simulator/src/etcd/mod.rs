//! The plan and the requests of [`Scenario::Etcd`], in which the service runs the etcd machine.
//!
//! The session clients send etcd's writes, and watchers follow them through the hub of one replica at a time. The
//! faults are those of the other runs of the crash model, except bit flips. A watch, like a serializable read, may show
//! a wrong state until the replica has compared its digests.
//!
//! The clients also send what a replica's front end adds: guards, logins and the restarts of TTLs. A guard is current
//! when it is sent, and the network makes it late. Restarts come at any time, because a deposed leader's may too.
//!
//! The simulator replaces the replica's tasks and streams around the hub. It sends no reads, fragments or quotas, and
//! the clients choose their lease ids.

mod generator;

use std::fmt;

use lockstep_machine::ChunkSizes;

pub(crate) use generator::EtcdGenerator;

use crate::plan::{Plan, Scenario};
use crate::random::Random;
use crate::{Micros, SECOND};

/// The parameters of the etcd workload.
#[derive(Clone, Copy, Debug)]
pub struct EtcdPlan {
    /// The number of watchers. Each has one stream with a few watches.
    pub watchers: usize,
    /// The percentage of a watcher's actions that move it to another replica.
    pub moves: u64,
    /// The size of each hub's window of recent events.
    pub window_bytes: usize,
    /// The percentage of a hub's reads of the store that are late by up to [`EtcdPlan::LAG_MAX`].
    pub late_hubs: u64,
    /// The percentage of responses that a watcher reads late by up to [`EtcdPlan::LAG_MAX`].
    pub late_readers: u64,
    /// The percentage of requests that are compactions.
    pub compactions: u64,
    /// The percentage of requests that write about a hundred keys in one revision.
    pub bulk: u64,
    /// The percentage of requests that restart the TTLs, as a new leader does.
    pub restarts: u64,
    /// The percentage of requests that change users or log in, while the faults last.
    pub accounts: u64,
}

impl EtcdPlan {
    /// The longest delay of a hub or a reader. It exceeds the time for which the machine keeps compacted events.
    pub const LAG_MAX: Micros = 2 * SECOND;
}

impl Plan {
    /// Converts a short plan for [`Scenario::Etcd`]. The faults last longer, so that leases expire meanwhile.
    pub(crate) fn into_etcd(mut self, random: &mut Random) -> Self {
        let bulk = if random.percent(10) { 40 } else { 0 };
        self.scenario = Scenario::Etcd;
        self.chaos = random.between(4, 10) * SECOND;
        self.clients.think = random.pick(&[self.clients.think, SECOND / 20]);
        let spacing = if bulk > 0 { 7 } else { random.pick(&[1, 3, 7]) };
        self.faults.outages().into_iter().flatten().for_each(|mean| *mean *= spacing);
        self.faults.bit_flip = None;
        self.cut_time = random.pick(&[self.cut_time, 2 * SECOND]);
        self.downtime = random.pick(&[self.downtime, self.downtime, 2 * SECOND]);
        // The history makes snapshots far larger than those of the key-value machine.
        self.chunks = random.pick(&[ChunkSizes::default(), ChunkSizes { cut: 4_000, max: 16_000 }]);
        self.snapshots.serve_bytes_per_second = Some(1 << 30);
        self.micros_per_kib = self.micros_per_kib.min(100);
        if bulk > 0 {
            // A page of the hub ends within a revision only after a thousand events, which are slow to execute.
            self.chaos = 3 * SECOND;
            self.load_after_faults = false;
            self.snapshot_bytes *= 8;
            self.clients.think = SECOND / 20;
            self.clients.burst = 3;
            self.clients.in_flight = 8;
            self.clients.count = 2;
        }
        let restarts = random.pick(&[0, 0, 0, 30]);
        if restarts > 0 && bulk == 0 {
            // The shortest lease reaches its limit only through restarts that follow its renewal by 10 s.
            self.chaos *= 2;
            self.clients.think = SECOND / 2;
        }
        self.etcd = Some(EtcdPlan {
            watchers: random.between(1, 3) as usize,
            moves: if bulk > 0 { 1 } else { random.pick(&[1, 5, 30]) },
            window_bytes: random.pick(&[0, 20_000, 8 << 20]),
            late_hubs: if bulk > 0 { 50 } else { random.pick(&[0, 10, 30]) },
            late_readers: random.pick(&[0, 10, 30]),
            compactions: random.pick(if bulk > 0 { &[0, 0, 3] } else { &[0, 3, 10] }),
            bulk,
            restarts,
            accounts: random.pick(&[0, 0, 10]),
        });
        self
    }
}

impl fmt::Display for EtcdPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let EtcdPlan { watchers, moves, window_bytes, late_hubs, late_readers, compactions, bulk, restarts, accounts } =
            self;
        write!(
            f,
            "etcd with {watchers} watchers, {moves} % moves, a window of {window_bytes} bytes, \
             {late_hubs} % late hubs, {late_readers} % late readers, {compactions} % compactions, \
             {bulk} % bulk writes, {restarts} % restarts of TTLs, {accounts} % changes of users"
        )
    }
}
