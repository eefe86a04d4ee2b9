//! Derives timeouts and windows from the measurements. On a fast network, all of them keep their configured values.
//!
//! The election timeout is the configured one, or four round trips if that is longer. The lag adds at most the
//! configured one again. The timeouts of forwarded requests, fetches and chunks grow by two round trips and three lags.

use std::collections::BTreeMap;

use lockstep_consensus::{Moment, RoleName, Timing};
use lockstep_types::{Configuration, Slot};

use super::Links;
use super::meter::{DELAY_MAX, Meter};
use crate::consensus::{ConsensusView, CrashConsensus};

/// The round trips in an election timeout. An election needs two, and TCP needs about two to repair a loss.
const ELECTION_ROUND_TRIPS: u64 = 4;
/// The lags that an exchange of data may take: one for each direction, and one as a margin.
const EXCHANGE_LAGS: u64 = 3;
/// The microseconds of round trip from which a peer counts as distant.
const DISTANT: u64 = 5_000;
/// The blocks, and the rounds of reads, that start within one round trip to a distant quorum.
const BATCHES_PER_ROUND_TRIP: u64 = 48;
/// The fewest microseconds between two of them.
const PAUSE_MIN: u64 = 1_000;
/// The window grows by one block for this many microseconds of round trip to the farthest peer.
const MICROS_PER_BLOCK: u64 = 250;
/// The most blocks by which the window grows.
const WINDOW_GROWTH_MAX: u64 = 512;

/// What the network means for client requests in the crash model, in microseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RequestTiming {
    /// The election timeout.
    pub election: u64,
    /// The time that the network may add to a request that is forwarded to the leader.
    pub delay: u64,
    /// The round trip to the leader, or on the leader to a quorum. Zero unless that is distant.
    pub distance: u64,
    /// Whether each quorum includes a link that has lagged recently.
    pub is_congested: bool,
}

impl RequestTiming {
    /// Returns the pause between two overlapping batches. Zero means that the replies to earlier ones set the pace.
    pub fn pause(&self) -> u64 {
        if self.distance == 0 { 0 } else { (self.distance / BATCHES_PER_ROUND_TRIP).max(PAUSE_MIN) }
    }
}

/// Returns the time that a link may add to a request and its reply.
pub(super) fn exchange_time(meter: &Meter) -> u64 {
    2 * meter.round_trip() + EXCHANGE_LAGS * meter.peak_lag()
}

/// Returns the round trip to a distant peer, or zero for a near one.
fn distance(meter: &Meter) -> u64 {
    let round_trip = meter.distance();
    if round_trip >= DISTANT { round_trip } else { 0 }
}

impl Links {
    /// Returns the timing of the crash model, in which each peer's measurement counts.
    pub fn crash_timing(
        &self,
        now: Moment,
        consensus: &CrashConsensus,
        handicaps: BTreeMap<Slot, u64>,
    ) -> (Timing, RequestTiming) {
        let voters = self.live(now).filter(|(peer, _)| consensus.is_voter(*peer)).map(|(_, meter)| meter);
        let leader = match self.links.get(&consensus.view().leader) {
            Some(link) if consensus.role() == RoleName::Follower => Some(&link.meter),
            _ => None,
        };
        let quorum = consensus.config().quorum();

        let base = self.options.election;
        // A full queue on the path also drops packets of the express lane.
        let timeout = |meter: &Meter| base.max(ELECTION_ROUND_TRIPS * meter.round_trip()) + meter.lag().min(base);
        let election = match leader {
            // A follower waits only for its leader, so a distant third voter does not slow down a failover.
            Some(leader) => timeout(leader),
            None => voters.clone().map(timeout).max().unwrap_or(base),
        };
        self.check_timeout(election);

        // This replica counts toward a quorum, without a lag and at a distance of zero.
        let has_lagging_voter = voters.clone().any(|meter| meter.peak_lag() > 0);
        let voters_without_lag = voters.clone().filter(|meter| meter.peak_lag() == 0).count() + 1;
        let is_congested = has_lagging_voter && voters_without_lag < quorum;
        let mut distances: Vec<u64> = voters.map(distance).chain([0]).collect();
        distances.sort_unstable();
        let to_quorum = distances.get(quorum - 1).copied().unwrap_or(0);

        let farthest = self.live(now).map(|(_, meter)| distance(meter)).max().unwrap_or(0);
        let window = self.options.window + (farthest / MICROS_PER_BLOCK).min(WINDOW_GROWTH_MAX);

        let delays: BTreeMap<Slot, u64> = self.live(now).map(|(peer, meter)| (peer, exchange_time(meter))).collect();
        // The leader's own round trip to a quorum is unknown here, and probably like this replica's.
        let delay = leader.map_or(0, exchange_time) + 2 * to_quorum;
        let to_leader = leader.map_or(0, distance);
        let requests = RequestTiming { election, delay, is_congested, distance: to_leader.max(to_quorum) };
        let read_pause = if to_quorum > 0 { Some(requests.pause()) } else { None };
        (Timing { election, window, read_pause, delays, handicaps }, requests)
    }

    /// Returns the timing of the Byzantine model. A delay counts only as far as the links to f+1 voters show it, so
    /// the faulty ones cannot raise a timeout beyond what a correct voter's link needs.
    pub fn byzantine_timing(&self, now: Moment, config: &Configuration) -> lockstep_bft::Timing {
        let confirmed = |measure: fn(&Meter) -> u64| {
            let mut values: Vec<u64> = self.live_voters(now, config).map(|(_, meter)| measure(meter)).collect();
            values.sort_unstable();
            values.into_iter().nth_back(config.liars_max()).unwrap_or(0)
        };
        let lag = confirmed(Meter::peak_lag);
        let round_trip = confirmed(Meter::round_trip);

        let base = self.options.election;
        let without_lag = base.max(ELECTION_ROUND_TRIPS * round_trip);
        let silence = without_lag + lag.min(base);
        self.check_timeout(silence);
        let delay = without_lag - base + EXCHANGE_LAGS * lag;
        lockstep_bft::Timing { silence, delay }
    }

    /// No peer may shorten the configured timeout, or put off an election without bound.
    fn check_timeout(&self, timeout: u64) {
        let base = self.options.election;
        let longest = base.max(ELECTION_ROUND_TRIPS * DELAY_MAX) + base.min(DELAY_MAX);
        assert!((base..=longest).contains(&timeout), "the timeout {timeout} is outside {base}..={longest}");
    }
}
