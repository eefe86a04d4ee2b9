//! Measures the link to each peer, and keeps urgent messages from waiting behind data
//! (`docs/internals/protocol.md#links`).
//!
//! A link has two [`Lane`]s, which the host carries on different connections. Normally everything takes the ordered
//! lane. At intervals a replica sends a [`Probe`] on the express lane and a *marker* on the ordered one. They show:
//!
//! - The *round trip*, from the echo of a probe.
//! - The *lag*, which is the time by which a marker trails its probe. It grows while a large message is in transit, so
//!   a timeout that includes it does not expire during a transfer. It stops growing when the peer dies.
//! - Which messages are no longer in transit: all that were sent before the last marker that has arrived.
//!
//! Probes need no leader, so the timeouts already fit the network when an election starts. A backoff after failed
//! elections would find the same value, but only through an outage. No measurement affects safety.
//!
//! The assertions hold for any probes and markers from a peer. A debug build checks all links in each poll.
//!
//! | Module | Contents |
//! |---|---|
//! | `meter` | The measurements of one link |
//! | `lanes` | The choice of a lane, and the suppression of copies |
//! | `rate` | The test of the links between followers |
//! | `reach` | Whether the leader hears this replica |
//! | `timing` | The timeouts and windows that each fault model derives |

mod lanes;
mod meter;
mod rate;
mod reach;
mod timing;

use std::collections::BTreeMap;

use bytes::Bytes;
use lockstep_consensus::{Moment, Options};
use lockstep_types::{Configuration, FaultModel, Slot};

use crate::health::{HealthReport, VoterSet};
use crate::message::PeerMessage;
use crate::output::{NEVER, Outgoing, OutputBuffer};

pub use lanes::Lane;
use lanes::Router;
pub use meter::Probe;
use meter::{LAG_MEMORY, Meter, PROBE_INTERVAL};
use rate::RateMeter;
use reach::Unanswered;
pub(crate) use timing::RequestTiming;

/// The size of the padding with which a Byzantine replica tests a link. It is half of the largest block.
const TEST_BYTES: usize = 1 << 20;

/// The microseconds for which a byte of data in transit may delay a probe. That is the rate of 4 Mbit/s.
const QUEUEING_PER_BYTE: u64 = 2;

/// The round trip within which a peer or a quorum answers, in microseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RoundTrip {
    pub measured: u64,
    /// The part of it that this replica's own data cannot explain. Any leader would fill the queues of a slow network.
    pub unloaded: u64,
    /// The delay of that data, less what it would be between the other voters. Zero unless they have tested their
    /// links.
    pub avoidable: u64,
    /// What it would be without the nearest f voters. In the Byzantine model, those could delay their answers at will.
    pub dependable: u64,
}

/// The current measurements of the link to a peer, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkStatus {
    /// The peer.
    pub peer: Slot,
    /// The shortest recent round trip.
    pub round_trip: u64,
    /// The time for which data waits behind other data, in the slower direction.
    pub lag: u64,
}

#[derive(Debug, Default)]
struct Link {
    meter: Meter,
    router: Router,
    rate: RateMeter,
}

impl Link {
    /// `mib_time` is the time for a MiB on the links between the other voters, if they have tested those.
    fn round_trip(&self, now: Moment, mib_time: Option<u64>) -> Option<RoundTrip> {
        if !self.meter.is_live(now) || !self.meter.is_measured() {
            return None;
        }
        let measured = self.meter.distance();
        let in_transit = self.router.bytes_in_transit();
        let own_queueing = self.meter.lag() + QUEUEING_PER_BYTE * in_transit;
        let unloaded = measured.saturating_sub(own_queueing);
        let loaded = measured + self.meter.outgoing_lag();
        let avoidable = match mib_time {
            Some(mib_time) => loaded.saturating_sub(rate::queueing_time(in_transit, mib_time)),
            None => 0,
        };
        Some(RoundTrip { measured, unloaded, avoidable, dependable: measured })
    }
}

/// The links to the peers that have an express lane. A peer of an earlier release has none.
#[derive(Debug)]
pub(crate) struct Links {
    /// The configured timeouts and window, which are the lower bounds.
    options: Options,
    links: BTreeMap<Slot, Link>,
    probe_at: Moment,
    /// The earliest time for the next test with padding.
    test_at: Moment,
    /// The same for the test of the [`rate`].
    rate_test_at: Moment,
    /// Whether a probe has arrived since the last poll.
    has_events: bool,
    unanswered: Option<Unanswered>,
}

impl Links {
    pub fn new(options: Options) -> Self {
        Links {
            options,
            links: BTreeMap::new(),
            probe_at: NEVER,
            test_at: Moment::default(),
            rate_test_at: Moment::default(),
            has_events: false,
            unanswered: None,
        }
    }

    pub fn deadline(&self) -> Moment {
        self.probe_at
    }

    /// Returns whether [`Self::poll`] has work, after which the timing may differ.
    #[inline]
    pub fn is_due(&self, now: Moment) -> bool {
        self.has_events || now >= self.probe_at
    }

    pub fn status(&self, now: Moment) -> Vec<LinkStatus> {
        let status =
            |(peer, meter): (Slot, &Meter)| LinkStatus { peer, round_trip: meter.distance(), lag: meter.lag() };
        self.live(now).map(status).collect()
    }

    /// Returns the round trip to a quorum of the voters, unless too few links are measured.
    pub fn quorum_round_trip(&self, now: Moment, config: &Configuration) -> Option<RoundTrip> {
        let mib_time = self.mib_time_of_peers(now, config);
        let to_voters = self.links.iter().filter(|(peer, _)| config.voter(**peer).is_some());
        let round_trips: Vec<RoundTrip> = to_voters.filter_map(|(_, link)| link.round_trip(now, mib_time)).collect();
        let sorted = |figure: fn(&RoundTrip) -> u64| {
            let mut figures: Vec<u64> = round_trips.iter().map(figure).collect();
            figures.sort_unstable();
            figures
        };

        // This replica is one of the quorum, and the index starts at zero.
        let farthest = config.quorum().checked_sub(2)?;
        let measured = sorted(|link| link.measured);
        Some(RoundTrip {
            measured: *measured.get(farthest)?,
            unloaded: sorted(|link| link.unloaded)[farthest],
            avoidable: sorted(|link| link.avoidable)[farthest],
            dependable: *measured.get(farthest + config.liars_max()).or(measured.last())?,
        })
    }

    /// Returns the round trip to one peer, unless its link is not measured.
    pub fn round_trip_to(&self, now: Moment, peer: Slot) -> Option<RoundTrip> {
        self.links.get(&peer)?.round_trip(now, None)
    }

    /// Returns the other voters whose links work, with their reports.
    pub fn health_reports(&self, now: Moment, config: &Configuration) -> BTreeMap<Slot, Option<HealthReport>> {
        self.live_voters(now, config).map(|(peer, meter)| (peer, meter.health())).collect()
    }

    /// Returns the other voters whose probes do not arrive.
    pub fn unheard_voters(&self, now: Moment, config: &Configuration, me: Slot) -> VoterSet {
        let is_heard = |voter| self.links.get(&voter).is_some_and(|link| link.meter.is_heard(now));
        VoterSet::select(config, |voter| voter != me && !is_heard(voter))
    }

    /// Starts to measure a link.
    pub fn open(&mut self, now: Moment, peer: Slot) {
        self.links.entry(peer).or_default();
        self.probe_at = self.probe_at.min(now.plus(PROBE_INTERVAL));
    }

    /// Forgets the link to a peer that has gone back to a release without probes.
    pub fn close(&mut self, peer: Slot) {
        self.links.remove(&peer);
    }

    pub fn on_disconnected(&mut self, peer: Slot) {
        if let Some(link) = self.links.get_mut(&peer) {
            *link = Link::default();
        }
    }

    pub fn on_probe(&mut self, now: Moment, from: Slot, probe: Probe) {
        let Some(link) = self.links.get_mut(&from) else { return };
        link.meter.on_probe(now, probe);
        link.router.on_delivered(probe.marker);
        self.has_events = true;
    }

    pub fn on_marker(&mut self, now: Moment, from: Slot, sent: Moment, padding_bytes: usize) {
        let Some(link) = self.links.get_mut(&from) else { return };
        link.meter.on_marker(sent);
        link.rate.on_marker(now, sent, padding_bytes);
    }

    /// Sends the probes and markers that are due.
    ///
    /// `config` must be committed, because the links to its removed members are never reopened. Until then, a quorum
    /// may need such a member, and another leader may discard the removal.
    ///
    /// A Byzantine leader could feign a slow link to excuse delays. If its link lags, this replica loads its idle links
    /// too, so that other voters can confirm that the network is slow.
    pub fn poll(
        &mut self,
        now: Moment,
        config: &Configuration,
        leader: Slot,
        health: HealthReport,
        out: &mut OutputBuffer,
    ) {
        if cfg!(debug_assertions) {
            self.check();
        }
        self.has_events = false;
        if now < self.probe_at {
            return;
        }

        self.probe_at = now.plus(PROBE_INTERVAL);
        self.links.retain(|peer, _| !config.is_removed(*peer));
        for (peer, link) in &mut self.links {
            let probe = Probe { health: Some(health), ..link.meter.next_probe(now) };
            out.send(*peer, PeerMessage::Probe(probe));
        }

        let padding = self.take_test_padding(now, config, leader);
        for (peer, Link { meter, .. }) in &self.links {
            let is_idle = *peer != leader && meter.is_live(now) && meter.lag() == 0;
            let is_tested = is_idle && config.voter(*peer).is_some();
            let padding = if is_tested { padding.clone() } else { Bytes::new() };
            out.send(*peer, PeerMessage::Marker { sent: now, padding });
        }
    }

    /// Returns the padding for the markers on the idle links. It is empty unless a test is due, which then counts as
    /// done.
    fn take_test_padding(&mut self, now: Moment, config: &Configuration, leader: Slot) -> Bytes {
        let may_test_lag = config.fault_model() == FaultModel::Byzantine && now >= self.test_at;
        if may_test_lag && self.live(now).any(|(peer, meter)| peer == leader && meter.lag() > 0) {
            self.test_at = now.plus(LAG_MEMORY);
            return vec![0; TEST_BYTES].into();
        }
        if self.take_rate_test(now, config, leader) {
            return vec![0; rate::PADDING_BYTES].into();
        }
        Bytes::new()
    }

    /// Assigns a lane to each message, and removes the copies of large messages that are still in transit.
    #[inline]
    pub fn route(&mut self, now: Moment, messages: &mut Vec<Outgoing>) {
        if self.links.is_empty() {
            return;
        }
        let mut added = Vec::new();
        messages.retain_mut(|outgoing| {
            // A peer without a link has only the ordered lane.
            let Some(link) = self.links.get_mut(&outgoing.to) else { return true };
            link.router.route(now, &link.meter, outgoing, &mut added)
        });
        messages.append(&mut added);
    }

    fn check(&self) {
        assert!(self.links.is_empty() || self.probe_at != NEVER, "a link is never probed");
        for Link { meter, router, .. } in self.links.values() {
            meter.check();
            router.check();
        }
    }

    /// Iterates over the links on which probes pass in both directions.
    fn live(&self, now: Moment) -> impl Iterator<Item = (Slot, &Meter)> + Clone {
        self.links.iter().map(|(peer, link)| (*peer, &link.meter)).filter(move |(_, meter)| meter.is_live(now))
    }

    /// Iterates over those of the [live](Self::live) links that lead to voters.
    fn live_voters(&self, now: Moment, config: &Configuration) -> impl Iterator<Item = (Slot, &Meter)> {
        self.live(now).filter(|(peer, _)| config.voter(*peer).is_some())
    }
}
