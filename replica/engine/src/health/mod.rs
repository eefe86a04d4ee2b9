//! Notices that this replica is much slower than other voters (`docs/internals/protocol.md#degraded-replicas`).
//!
//! A replica that is slow but alive sends its heartbeats, so no timeout replaces it. Each replica therefore measures
//! its own delays, and sends them to its peers with the probes of the links. It is *degraded* while one of its delays
//! lasts and is several times that of other voters. A service that is slow everywhere has no degraded replica.
//!
//! A replica judges only itself. In the Byzantine model, f+1 voters must report that they are quicker, so false reports
//! cannot replace a leader. No measurement affects safety.
//!
//! | Module | Contents |
//! |---|---|
//! | `report` | The figures that replicas exchange |
//! | `gauge` | The delays of the disk, the execution and the process |
//! | `distance` | The round trip to a quorum |
//! | `pace` | The time that a block takes |
//! | `term` | The spacing of hand-overs |

mod distance;
mod gauge;
mod pace;
mod report;
mod term;

use std::collections::BTreeMap;

use lockstep_consensus::{Moment, RecordSeq, SEVERE_HANDICAP};
use lockstep_types::{Configuration, FaultModel, Height, Slot, planted};

use crate::links::QuorumRoundTrip;
use crate::output::NEVER;
use distance::Distance;
use gauge::{Gauge, Queue};
use pace::Pace;
pub use report::{Bottleneck, Degradation, HealthReport, VoterSet};
use term::Terms;

/// The microseconds from which a delay of the disk, the execution or the process counts.
const NOTICEABLE: u64 = 100_000;
/// The microseconds of delay from which a replica cannot serve.
const SEVERE: u64 = SEVERE_HANDICAP;
/// The factor by which such a delay must exceed that of other voters.
const SLOWER: u64 = 4;
/// The same for the round trip, which varies less.
const FARTHER: u64 = 2;
/// The microseconds that a block of a replay is assumed to take at least.
const REPLAY_BLOCK_TIME: u64 = 1_000;
/// A peer must have applied what this replica had applied between one and two such intervals ago, in microseconds.
const APPLIED_INTERVAL: u64 = 1_000_000;

/// The positions of the work that a replica does.
pub(crate) struct Positions {
    pub queued: RecordSeq,
    pub durable: RecordSeq,
    /// The last block that may be applied.
    pub executable: Height,
    pub applied: Height,
}

/// What the other components know about this replica.
pub(crate) struct Circumstances<'a> {
    pub config: &'a Configuration,
    pub round_trip: Option<QuorumRoundTrip>,
    /// The other voters whose links work, with their reports. A voter of an earlier release sends none.
    pub peers: BTreeMap<Slot, Option<HealthReport>>,
    pub unheard: VoterSet,
    pub leads: bool,
    /// Whether the replica cannot serve for a reason that no delay shows, such as a suspect state.
    pub is_unable: bool,
    /// The blocks that it must execute before it can serve, and whether they are a replay.
    pub backlog: u64,
    pub is_rebuilding: bool,
}

/// The health component.
#[derive(Debug)]
pub(crate) struct Health {
    disk: Queue,
    execution: Queue,
    process: Gauge,
    distance: Distance,
    pace: Pace,
    terms: Terms,
    /// The time for which the last poll has asked.
    wake_at: Moment,
    applied: Height,
    /// Two samples of the applied height, older first, and the time of the next one.
    applied_samples: [Height; 2],
    applied_sample_at: Moment,

    peers: BTreeMap<Slot, Option<HealthReport>>,
    degradation: Option<Degradation>,
    obstacle: Option<Degradation>,
    report: HealthReport,
}

impl Health {
    pub fn new() -> Self {
        Health {
            disk: Queue::default(),
            execution: Queue::default(),
            process: Gauge::default(),
            distance: Distance::default(),
            pace: Pace::default(),
            terms: Terms::default(),
            wake_at: NEVER,
            applied: Height::ZERO,
            applied_samples: [Height::ZERO; 2],
            applied_sample_at: Moment::default(),
            peers: BTreeMap::new(),
            degradation: None,
            obstacle: None,
            report: HealthReport::default(),
        }
    }

    /// Measures the delays. It runs at the end of each poll, which asks for the next one at `wake_at`.
    #[inline]
    pub fn measure(&mut self, now: Moment, positions: Positions, wake_at: Moment) {
        let Positions { queued, durable, executable, applied } = positions;
        self.process.record(now, now.since(self.wake_at));
        self.wake_at = wake_at.max(now);
        self.disk.observe(now, queued.get(), durable.get());
        self.execution.observe(now, executable.get(), applied.get());
        self.pace.observe(now, executable, applied);
        self.applied = applied;
    }

    /// Compares this replica with its peers, and updates its report.
    pub fn assess(&mut self, now: Moment, circumstances: Circumstances<'_>) {
        let Circumstances { config, round_trip, peers, unheard, leads, is_unable, backlog, is_rebuilding } =
            circumstances;
        self.peers = peers;
        self.distance.observe(now, config.epoch(), round_trip);
        self.pace.sample();
        if now >= self.applied_sample_at {
            self.applied_samples = [self.applied_samples[1], self.applied];
            self.applied_sample_at = now.plus(APPLIED_INTERVAL);
        }

        // A stopped process delays all else, and a slow disk can delay the execution. The first cause is the likeliest.
        let bottlenecks = [Bottleneck::Process, Bottleneck::Link, Bottleneck::Disk, Bottleneck::Execution];
        let found: Vec<Degradation> =
            bottlenecks.into_iter().filter_map(|bottleneck| self.compare(now, bottleneck, config)).collect();
        let delays_clients = |degradation: &&Degradation| delays_clients(degradation, config);
        self.degradation = found.iter().find(delays_clients).or(found.first()).copied();
        // A replica answers without waiting for its own disk.
        self.obstacle = found.into_iter().find(|found| found.is_severe && found.bottleneck != Bottleneck::Disk);

        if self.terms.observe(now, leads) {
            self.distance.withdraw_acceptance();
        }
        let gauges = [&self.disk.gauge, &self.execution.gauge, &self.process];
        let has_slow_link = self.distance.lasting() > 0;
        self.terms
            .note_speed(now, |start| has_slow_link || gauges.iter().any(|gauge| gauge.was_noticeable_after(start)));

        let sets_pace = !is_unable && !is_rebuilding && !self.pace.is_stuck(now);
        let block_time = if self.execution.gauge.is_noticeable(now) { self.pace.block_time() } else { 0 };
        self.report = HealthReport {
            disk: self.disk.gauge.highest(),
            execution: self.execution.gauge.highest(),
            process: self.process.highest(),
            link: self.distance.highest(),
            handicap: self.handicap(now, is_unable, backlog, is_rebuilding),
            applied: self.applied,
            block_time: sets_pace.then_some(block_time),
            unheard,
        };
    }

    /// Returns the degradation by one bottleneck, if enough peers are free of it.
    fn compare(&self, now: Moment, bottleneck: Bottleneck, config: &Configuration) -> Option<Degradation> {
        let (delay, is_current) = match self.gauge(bottleneck) {
            Some(gauge) => (Some(gauge.lasting(now)).filter(|delay| *delay >= NOTICEABLE)?, gauge.is_severe(now)),
            None => (Some(self.distance.lasting()).filter(|delay| *delay > 0)?, true),
        };
        let quicker = self.quicker_peers(bottleneck, delay);
        let mut peer_delays: Vec<u64> = quicker.map(|(_, report)| report.delay(bottleneck)).collect();
        peer_delays.sort_unstable();
        let peer_delay = *peer_delays.get(config.liars_max())?;
        Some(Degradation { bottleneck, delay, peer_delay, is_severe: is_current && delay >= SEVERE })
    }

    fn gauge(&self, bottleneck: Bottleneck) -> Option<&Gauge> {
        match bottleneck {
            Bottleneck::Disk => Some(&self.disk.gauge),
            Bottleneck::Execution => Some(&self.execution.gauge),
            Bottleneck::Process => Some(&self.process),
            Bottleneck::Link => None,
        }
    }

    /// Iterates over the voters that do the same work as this replica without its `delay`.
    fn quicker_peers(&self, bottleneck: Bottleneck, delay: u64) -> impl Iterator<Item = (Slot, &HealthReport)> {
        let factor = if bottleneck == Bottleneck::Link { FARTHER } else { SLOWER };
        self.reports().filter(move |(_, report)| {
            // A voter that receives no blocks has no delays either.
            let has_same_work = report.applied >= self.applied_samples[0];
            let is_quicker = report.delay(bottleneck) < delay / factor || planted!("slowness-not-compared");
            has_same_work && is_quicker && report.handicap < delay.min(SEVERE)
        })
    }

    fn handicap(&self, now: Moment, is_unable: bool, backlog: u64, is_rebuilding: bool) -> u64 {
        let mut execution = backlog.saturating_mul(self.pace.block_time());
        if is_rebuilding && backlog > 0 {
            // The first blocks of a replay say little about the rest.
            execution = execution.max(backlog.saturating_mul(REPLAY_BLOCK_TIME)).max(NOTICEABLE);
        }
        let waits = [execution, self.execution.wait(now), self.disk.wait(now)];
        let longest_wait = waits.into_iter().filter(|wait| *wait >= NOTICEABLE).max().unwrap_or(0);
        let lasting = match self.degradation {
            Some(Degradation { delay, is_severe: true, .. }) => delay,
            Some(Degradation { delay, .. }) => delay.min(SEVERE - 1),
            None => 0,
        };
        let is_unable = is_unable || self.obstacle.is_some();
        longest_wait.max(lasting).max(if is_unable { SEVERE } else { 0 })
    }

    fn reports(&self) -> impl Iterator<Item = (Slot, &HealthReport)> {
        self.peers.iter().filter_map(|(peer, report)| Some((*peer, report.as_ref()?)))
    }

    /// Returns this replica's report for its peers.
    pub fn report(&self) -> HealthReport {
        self.report
    }

    /// Returns the other voters whose links work, with their reports.
    pub fn peers(&self) -> &BTreeMap<Slot, Option<HealthReport>> {
        &self.peers
    }

    pub fn degradation(&self) -> Option<Degradation> {
        self.degradation
    }

    /// Returns a degradation that keeps this replica from serving.
    #[inline]
    pub fn obstacle(&self) -> Option<Degradation> {
        self.obstacle.filter(|_| !planted!("degraded-replica-ready"))
    }

    /// Returns whether reads would wait for long here, and not on another voter.
    #[inline]
    pub fn executes_too_late(&self) -> bool {
        self.obstacle().is_some_and(|found| found.bottleneck == Bottleneck::Execution)
    }

    /// Returns the handicaps of this replica, which is `me`, and of the voters that report one.
    pub fn handicaps(&self, me: Slot) -> BTreeMap<Slot, u64> {
        if planted!("handicaps-ignored") {
            return BTreeMap::new();
        }
        let of_peers = self.reports().map(|(peer, report)| (peer, report.handicap));
        of_peers.chain([(me, self.report.handicap)]).collect()
    }

    /// Returns whether this replica should leave leadership to others. One of those is correct and has no handicap.
    pub fn should_decline(&self, config: &Configuration) -> bool {
        let is_slow = self.degradation.is_some() || self.report.handicap >= SEVERE;
        let quick_peers = self.reports().filter(|(_, report)| report.handicap == 0).count();
        is_slow && quick_peers > config.liars_max() && self.terms.since().is_none()
    }

    /// Notes that the leader is transferring leadership to this replica.
    pub fn on_appointed(&mut self) {
        self.distance.accept();
    }

    /// Returns the voter to which this leader should hand over now, if there is one.
    pub fn take_successor(&mut self, now: Moment, config: &Configuration) -> Option<Slot> {
        let since = self.terms.since()?;
        let found = self.degradation.filter(|found| delays_clients(found, config))?;
        let is_reason = match self.gauge(found.bottleneck) {
            // The history may be that of a replay which ended before this term.
            Some(gauge) => gauge.was_noticeable_after(since),
            None => !self.distance.is_accepted(),
        };
        if !is_reason || planted!("slow-leader-stays") {
            return None;
        }
        let quicker = self.quicker_peers(found.bottleneck, found.delay);
        let (successor, _) = quicker.min_by_key(|(_, report)| (report.handicap, report.link))?;
        self.terms.attempt(now).then_some(successor)
    }
}

/// Returns whether a leader with this degradation is worse than a hand-over. In the crash model, the followers commit
/// blocks without the leader's disk.
fn delays_clients(degradation: &Degradation, config: &Configuration) -> bool {
    degradation.bottleneck != Bottleneck::Disk || degradation.is_severe || config.fault_model() == FaultModel::Byzantine
}
