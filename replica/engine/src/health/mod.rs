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
//! | `block_timer` | The time that a block takes |
//! | `term` | The spacing of hand-overs |

mod block_timer;
mod distance;
mod gauge;
mod overtaking;
mod report;
mod term;

use std::collections::BTreeMap;

use lockstep_consensus::{Moment, RecordSeq, SEVERE_HANDICAP};
use lockstep_types::{Configuration, FaultModel, Height, Slot, planted};

use crate::links::RoundTrip;
use crate::output::NEVER;
use block_timer::BlockTimer;
use distance::Distance;
use gauge::{Gauge, Queue};
use overtaking::Overtaking;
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
    block_timer: BlockTimer,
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
            block_timer: BlockTimer::default(),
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
        // The delay of the process is the time by which this poll is later than the last one has asked for.
        self.process.record(now, now.since(self.wake_at));
        self.wake_at = wake_at.max(now);
        self.disk.observe(now, queued.get(), durable.get());
        self.execution.observe(now, executable.get(), applied.get());
        self.block_timer.observe(now, executable, applied);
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
        self.block_timer.sample();
        if now >= self.applied_sample_at {
            self.applied_samples = [self.applied_samples[1], self.applied];
            self.applied_sample_at = now.plus(APPLIED_INTERVAL);
        }

        self.found = self.find_degradations(now, config);
        // A replica answers without waiting for its own disk.
        let is_obstacle = |found: &&Degradation| found.is_severe && found.bottleneck != Bottleneck::Disk;
        self.obstacle = self.found.iter().find(is_obstacle).copied();

        self.terms.observe(now, circumstances.leads, !self.found.is_empty());
        let has_led_quickly = self.terms.trial_start(now).is_some_and(|start| !self.was_slow_after(start));
        if has_led_quickly {
            self.terms.end_wait(now);
        }

        let may_throttle_leader = !is_unable && !is_rebuilding && !self.block_timer.is_stuck(now);
        let block_time = if self.execution.gauge.is_noticeable(now) { self.block_timer.block_time() } else { 0 };
        self.report = HealthReport {
            disk: self.disk.gauge.highest(),
            execution: self.execution.gauge.highest(),
            process: self.process.highest(),
            link: self.distance.highest(),
            handicap: self.handicap(now, is_unable, backlog, is_rebuilding),
            applied: self.applied,
            block_time: if may_throttle_leader { Some(block_time) } else { None },
            unheard,
            mib_time,
        };
    }

    /// Notes the round trip to the leader. Its history starts again with each new leader.
    fn observe_leader(&mut self, now: Moment, config: &Configuration, leader: Option<(Slot, RoundTrip)>) {
        let Some((slot, round_trip)) = leader else {
            self.leader = None;
            return;
        };
        let has_changed = self.leader.as_ref().is_some_and(|(earlier, _)| *earlier != slot);
        if has_changed {
            self.leader = None;
        }
        let (_, distance) = self.leader.get_or_insert_with(|| (slot, Distance::default()));
        distance.observe(now, config.epoch(), Some(round_trip));
    }

    fn find_degradations(&self, now: Moment, config: &Configuration) -> Vec<Degradation> {
        // A stopped process delays all else, and a slow disk can delay the execution. The first cause is the likeliest.
        let bottlenecks = [Bottleneck::Process, Bottleneck::Link, Bottleneck::Disk, Bottleneck::Execution];
        let mut found: Vec<Degradation> =
            bottlenecks.into_iter().filter_map(|bottleneck| self.compare(now, bottleneck, config)).collect();
        if let Some(degradation) = self.slow_link_to_leader() {
            found.push(degradation);
        }

        let is_harmless = |degradation: &Degradation| {
            let is_accepted_link = degradation.bottleneck == Bottleneck::Link && self.distance.is_accepted();
            is_accepted_link || !delays_clients(degradation, config)
        };
        // Harmful ones come first, and among those the severe ones. The sort is stable, so ties keep the order above.
        found.sort_by_key(|degradation| (is_harmless(degradation), !degradation.is_severe));
        found
    }

    /// Returns the degradation by one bottleneck, if enough peers are free of it.
    fn compare(&self, now: Moment, bottleneck: Bottleneck, config: &Configuration) -> Option<Degradation> {
        let (delay, is_current) = match self.gauge(bottleneck) {
            Some(gauge) => {
                let delay = gauge.lasting(now);
                if delay < NOTICEABLE {
                    return None;
                }
                (delay, gauge.is_severe(now))
            }
            // Only the link has no gauge.
            None => {
                let delay = self.distance.lasting();
                if delay == 0 {
                    return None;
                }
                (delay, true)
            }
        };

        let quicker = self.quicker_peers(bottleneck, delay);
        let mut peer_delays: Vec<u64> = quicker.map(|(peer, report)| self.delay_of(peer, report, bottleneck)).collect();
        peer_delays.sort_unstable();
        // The lowest delays may be lies, so one more peer than can lie must be quicker.
        let peer_delay = *peer_delays.get(config.liars_max())?;
        Some(Degradation { bottleneck, delay, peer_delay, is_severe: is_current && delay >= SEVERE })
    }

    /// Returns the degradation of a follower that is far from the leader, although the leader is close to a quorum.
    fn slow_link_to_leader(&self) -> Option<Degradation> {
        let (leader, distance) = self.leader.as_ref()?;
        let delay = distance.lasting();
        let leader_report = self.peers.get(leader)?.as_ref()?;
        let peer_delay = leader_report.link;
        let is_leader_closer = peer_delay < delay / FARTHER;
        if !is_leader_closer || planted!("slow-link-to-leader-ready") {
            return None;
        }
        Some(Degradation { bottleneck: Bottleneck::Link, delay, peer_delay, is_severe: delay >= SEVERE })
    }

    /// Returns whether this replica has had a delay since `start` that another voter does not have.
    fn was_slow_after(&self, start: Moment) -> bool {
        let has_own_delay = |bottleneck: Bottleneck| {
            let Some(gauge) = self.gauge(bottleneck) else { return false };
            gauge.was_noticeable_after(start) && self.quicker_peers(bottleneck, gauge.highest()).next().is_some()
        };
        let gauged = [Bottleneck::Process, Bottleneck::Disk, Bottleneck::Execution];
        self.distance.was_long_after(start) || gauged.into_iter().any(has_own_delay)
    }

    /// Returns a peer's delay. For the execution, its time for the block that is waiting here counts if that is
    /// shorter.
    fn delay_of(&self, peer: Slot, report: &HealthReport, bottleneck: Bottleneck) -> u64 {
        let reported = report.delay(bottleneck);
        if bottleneck == Bottleneck::Execution
            && let Some(needed) = self.overtaking.lead_of(peer, SLOWER)
        {
            return needed.min(reported);
        }
        reported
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

    /// Returns the delay that clients should expect if this replica led now.
    fn handicap(&self, now: Moment, is_unable: bool, backlog: u64, is_rebuilding: bool) -> u64 {
        let mut execution = backlog.saturating_mul(self.block_timer.block_time());
        if is_rebuilding && backlog > 0 {
            // The first blocks of a replay say little about the rest.
            execution = execution.max(backlog.saturating_mul(REPLAY_BLOCK_TIME)).max(NOTICEABLE);
        }
        let waits = [execution, self.execution.wait(now), self.disk.wait(now)];
        let longest_wait = waits.into_iter().filter(|wait| *wait >= NOTICEABLE).max().unwrap_or(0);

        // A degradation that is not severe must not give a severe handicap, even if its delay once was that long.
        let lasting = match self.degradation() {
            Some(Degradation { delay, is_severe: true, .. }) => delay,
            Some(Degradation { delay, .. }) => delay.min(SEVERE - 1),
            None => 0,
        };
        let handicap = longest_wait.max(lasting);
        let cannot_serve = is_unable || self.obstacle.is_some();
        if cannot_serve { handicap.max(SEVERE) } else { handicap }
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
        let leads = self.terms.since().is_some();
        is_slow && quick_peers > config.liars_max() && !leads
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
        let since = self.terms.since()?;
        if planted!("slow-leader-stays") {
            return None;
        }
        let is_reason = |found: &&Degradation| match self.gauge(found.bottleneck) {
            // The history may be that of a replay which ended before this term.
            Some(gauge) => gauge.was_noticeable_after(since) && delays_clients(found, config),
            None => !self.distance.is_accepted(),
        };
        let reason = self.found.iter().find(is_reason)?;
        let quicker = self.quicker_peers(reason.bottleneck, reason.delay);
        let (successor, _) = quicker.min_by_key(|(_, report)| (report.handicap, report.link))?;

        let cannot_serve = self.obstacle.is_some();
        let may_hand_over = self.terms.attempt(now, cannot_serve);
        if may_hand_over { Some(successor) } else { None }
    }
}

/// Returns whether a leader with this degradation is worse than a hand-over. In the crash model, the followers commit
/// blocks without the leader's disk.
fn delays_clients(degradation: &Degradation, config: &Configuration) -> bool {
    degradation.bottleneck != Bottleneck::Disk || degradation.is_severe || config.fault_model() == FaultModel::Byzantine
}
