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
//! | `overtaking` | The comparison on a single block |
//! | `distance` | The round trips to a quorum and to the leader |
//! | `pace` | The time that a block takes |
//! | `term` | The spacing of hand-overs |

mod distance;
mod gauge;
mod overtaking;
mod pace;
mod report;
mod term;

use std::collections::BTreeMap;

use lockstep_consensus::{Moment, RecordSeq, SEVERE_HANDICAP};
use lockstep_types::{Configuration, FaultModel, Height, Slot, planted};

use crate::links::RoundTrip;
use crate::output::NEVER;
use distance::Distance;
use gauge::{Gauge, Queue};
use overtaking::Overtaking;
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
    pub quorum_round_trip: Option<RoundTrip>,
    /// The leader to which this replica forwards its requests, and the round trip to it.
    pub leader: Option<(Slot, RoundTrip)>,
    /// The other voters whose links work, with their reports. A voter of an earlier release sends none.
    pub peers: BTreeMap<Slot, Option<HealthReport>>,
    pub unheard: VoterSet,
    pub mib_time: Option<u64>,
    pub leads: bool,
    /// Whether the current view names this replica as its leader, even if it has not started.
    pub is_nominated: bool,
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
    overtaking: Overtaking,
    process: Gauge,
    distance: Distance,
    /// The current leader, if this replica follows one, and the distance to it.
    leader: Option<(Slot, Distance)>,
    pace: Pace,
    terms: Terms,
    /// The time for which the last poll has asked.
    wake_at: Moment,
    applied: Height,
    /// Two samples of the applied height, older first, and the time of the next one.
    applied_samples: [Height; 2],
    applied_sample_at: Moment,

    peers: BTreeMap<Slot, Option<HealthReport>>,
    /// All degradations, with the likeliest cause of trouble first.
    found: Vec<Degradation>,
    obstacle: Option<Degradation>,
    report: HealthReport,
}

impl Health {
    pub fn new() -> Self {
        Health {
            disk: Queue::default(),
            execution: Queue::default(),
            overtaking: Overtaking::default(),
            process: Gauge::default(),
            distance: Distance::default(),
            leader: None,
            pace: Pace::default(),
            terms: Terms::default(),
            wake_at: NEVER,
            applied: Height::ZERO,
            applied_samples: [Height::ZERO; 2],
            applied_sample_at: Moment::default(),
            peers: BTreeMap::new(),
            found: Vec::new(),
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
        let Circumstances { config, unheard, mib_time, is_unable, backlog, is_rebuilding, .. } = circumstances;
        self.peers = circumstances.peers;
        self.distance.observe(now, config.epoch(), circumstances.quorum_round_trip);
        if !circumstances.is_nominated {
            self.distance.withdraw_acceptance();
        }
        self.observe_leader(now, config, circumstances.leader);
        let applied_by_peers = self.peers.iter().filter_map(|(peer, report)| Some((*peer, report.as_ref()?.applied)));
        self.overtaking.observe(self.execution.item(), self.execution.wait(now), applied_by_peers);
        self.pace.sample();
        if now >= self.applied_sample_at {
            self.applied_samples = [self.applied_samples[1], self.applied];
            self.applied_sample_at = now.plus(APPLIED_INTERVAL);
        }

        self.found = self.find_degradations(now, config);
        // A replica answers without waiting for its own disk.
        let is_obstacle = |found: &&Degradation| found.is_severe && found.bottleneck != Bottleneck::Disk;
        self.obstacle = self.found.iter().find(is_obstacle).copied();

        self.terms.observe(now, circumstances.leads, !self.found.is_empty());
        if self.terms.trial_start(now).is_some_and(|start| !self.was_slow_after(start)) {
            self.terms.end_wait(now);
        }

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
            mib_time,
        };
    }

    fn observe_leader(&mut self, now: Moment, config: &Configuration, leader: Option<(Slot, RoundTrip)>) {
        let Some((slot, round_trip)) = leader else { return self.leader = None };
        self.leader.take_if(|(earlier, _)| *earlier != slot);
        let (_, distance) = self.leader.get_or_insert_with(|| (slot, Distance::default()));
        distance.observe(now, config.epoch(), Some(round_trip));
    }

    fn find_degradations(&self, now: Moment, config: &Configuration) -> Vec<Degradation> {
        // A stopped process delays all else, and a slow disk can delay the execution. The first cause is the likeliest.
        let bottlenecks = [Bottleneck::Process, Bottleneck::Link, Bottleneck::Disk, Bottleneck::Execution];
        let mut found: Vec<Degradation> =
            bottlenecks.into_iter().filter_map(|bottleneck| self.compare(now, bottleneck, config)).collect();
        found.extend(self.slow_link_to_leader());
        let is_harmless = |degradation: &Degradation| {
            let is_accepted_link = degradation.bottleneck == Bottleneck::Link && self.distance.is_accepted();
            is_accepted_link || !delays_clients(degradation, config)
        };
        found.sort_by_key(|degradation| (is_harmless(degradation), !degradation.is_severe));
        found
    }

    /// Returns the degradation by one bottleneck, if enough peers are free of it.
    fn compare(&self, now: Moment, bottleneck: Bottleneck, config: &Configuration) -> Option<Degradation> {
        let (delay, is_current) = match self.gauge(bottleneck) {
            Some(gauge) => (Some(gauge.lasting(now)).filter(|delay| *delay >= NOTICEABLE)?, gauge.is_severe(now)),
            None => (Some(self.distance.lasting()).filter(|delay| *delay > 0)?, true),
        };
        let quicker = self.quicker_peers(bottleneck, delay);
        let mut peer_delays: Vec<u64> = quicker.map(|(peer, report)| self.delay_of(peer, report, bottleneck)).collect();
        peer_delays.sort_unstable();
        let peer_delay = *peer_delays.get(config.liars_max())?;
        Some(Degradation { bottleneck, delay, peer_delay, is_severe: is_current && delay >= SEVERE })
    }

    /// Returns the degradation of a follower that is far from the leader, although the leader is close to a quorum.
    fn slow_link_to_leader(&self) -> Option<Degradation> {
        let (leader, distance) = self.leader.as_ref()?;
        let delay = distance.lasting();
        let peer_delay = self.peers.get(leader)?.as_ref()?.link;
        let degradation = Degradation { bottleneck: Bottleneck::Link, delay, peer_delay, is_severe: delay >= SEVERE };
        (peer_delay < delay / FARTHER && !planted!("slow-link-to-leader-ready")).then_some(degradation)
    }

    /// Returns whether this replica has had a delay since `start` that another voter does not have.
    fn was_slow_after(&self, start: Moment) -> bool {
        let has_own_delay = |bottleneck: Bottleneck| {
            let gauge = self.gauge(bottleneck).filter(|gauge| gauge.was_noticeable_after(start));
            gauge.is_some_and(|gauge| self.quicker_peers(bottleneck, gauge.highest()).next().is_some())
        };
        let gauged = [Bottleneck::Process, Bottleneck::Disk, Bottleneck::Execution];
        self.distance.was_long_after(start) || gauged.into_iter().any(has_own_delay)
    }

    fn delay_of(&self, peer: Slot, report: &HealthReport, bottleneck: Bottleneck) -> u64 {
        let reported = report.delay(bottleneck);
        let for_waiting_block = self.overtaking.lead_of(peer, SLOWER).filter(|_| bottleneck == Bottleneck::Execution);
        for_waiting_block.map_or(reported, |needed| needed.min(reported))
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
        self.reports().filter(move |(peer, report)| {
            // A voter that receives no blocks has no delays either.
            let has_same_work = report.applied >= self.applied_samples[0];
            let is_quicker =
                self.delay_of(*peer, report, bottleneck) < delay / factor || planted!("slowness-not-compared");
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
        let lasting = match self.degradation() {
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
        self.found.first().copied()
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
        let is_slow = !self.found.is_empty() || self.report.handicap >= SEVERE;
        let quick_peers = self.reports().filter(|(_, report)| report.handicap == 0).count();
        is_slow && quick_peers > config.liars_max() && self.terms.since().is_none()
    }

    /// Notes that `leader` is transferring leadership to this replica.
    pub fn on_appointed(&mut self, leader: Slot) {
        // A leader that knows the handicaps chooses the least by itself. If it had such a choice, an admin has chosen.
        let knows_handicaps = self.reports().any(|(peer, _)| peer == leader);
        let had_choice = self.reports().any(|(peer, report)| peer != leader && report.handicap == 0);
        if knows_handicaps && had_choice {
            self.distance.accept();
        }
    }

    /// Returns the voter to which this leader should hand over now, if there is one.
    pub fn take_successor(&mut self, now: Moment, config: &Configuration) -> Option<Slot> {
        let since = self.terms.since().filter(|_| !planted!("slow-leader-stays"))?;
        let is_reason = |found: &&Degradation| match self.gauge(found.bottleneck) {
            // The history may be that of a replay which ended before this term.
            Some(gauge) => gauge.was_noticeable_after(since) && delays_clients(found, config),
            None => !self.distance.is_accepted(),
        };
        let reason = self.found.iter().find(is_reason)?;
        let quicker = self.quicker_peers(reason.bottleneck, reason.delay);
        let (successor, _) = quicker.min_by_key(|(_, report)| (report.handicap, report.link))?;
        self.terms.attempt(now, self.obstacle.is_some()).then_some(successor)
    }
}

/// Returns whether a leader with this degradation is worse than a hand-over. In the crash model, the followers commit
/// blocks without the leader's disk.
fn delays_clients(degradation: &Degradation, config: &Configuration) -> bool {
    degradation.bottleneck != Bottleneck::Disk || degradation.is_severe || config.fault_model() == FaultModel::Byzantine
}
