//! Finds out whether the other voters would carry a leader's load more quickly. All durations are in microseconds.
//!
//! A leader's own data fills the queues of its links. On a network that is slow everywhere, any leader would have that
//! delay, and a hand-over would only cost an election. The links between the followers carry no data, so they show
//! nothing. While its leader seems far away, a follower therefore sends padding to the other followers. Each reports
//! how long that took to arrive, and the leader deducts from its delay only what its data would cost on their links.

use std::collections::VecDeque;

use lockstep_consensus::Moment;
use lockstep_types::{Configuration, Slot};

use super::{Link, Links};

/// The size of the padding, and the interval between two tests. They take 0.4 % of a link of 10 Mbit/s.
pub(super) const PADDING_BYTES: usize = 128 << 10;
const INTERVAL: u64 = 30_000_000;
/// The time for which a result counts.
const VALID_FOR: u64 = INTERVAL + INTERVAL / 2;
/// The leader seems far away if its delay exceeds twice that to another voter by this much.
const MARGIN: u64 = 50_000;
/// The number of markers without padding from which the bare transit time is taken.
const SAMPLES: usize = 8;
/// The factor by which the same data may take longer for a leader, which sends it to several peers at once.
const LEADER_FACTOR: u64 = 4;

/// Measures the rate at which one peer's padding arrives.
#[derive(Debug, Default)]
pub(super) struct RateMeter {
    /// The recent transit times of markers without padding. Each includes the same offset between the two clocks.
    transits: VecDeque<i128>,
    /// The time for a MiB in the last test, and the end of that test.
    result: Option<(u64, Moment)>,
}

impl RateMeter {
    pub fn on_marker(&mut self, now: Moment, sent: Moment, padding_bytes: usize) {
        let transit = i128::from(now.as_micros()) - i128::from(sent.as_micros());
        if padding_bytes < PADDING_BYTES {
            self.transits.truncate(SAMPLES - 1);
            self.transits.push_front(transit);
            return;
        }

        if self.transits.len() < SAMPLES {
            return;
        }
        let Some(bare) = self.transits.iter().min() else { return };
        // The difference is negative if the link or the peer's clock has changed meanwhile.
        if let Ok(added) = u64::try_from(transit - bare) {
            let mib_time = added.saturating_mul(1 << 20) / padding_bytes as u64;
            self.result = Some((mib_time, now));
        }
    }

    fn mib_time(&self, now: Moment) -> Option<u64> {
        let (mib_time, tested_at) = self.result?;
        if now.since(tested_at) < VALID_FOR { Some(mib_time) } else { None }
    }
}

impl Links {
    /// Returns true if this follower should now send padding to the other followers.
    pub(super) fn take_rate_test(&mut self, now: Moment, config: &Configuration, leader: Slot) -> bool {
        if now < self.rate_test_at {
            return false;
        }
        let Some(Link { meter: to_leader, .. }) = self.links.get(&leader) else { return false };
        if !to_leader.is_live(now) {
            return false;
        }
        let others = self.live_voters(now, config).filter(|(peer, _)| *peer != leader);
        let Some(nearest) = others.map(|(_, other)| other.distance()).min() else { return false };
        let seems_far = to_leader.distance() + to_leader.lag() > 2 * nearest + MARGIN;
        if seems_far {
            self.rate_test_at = now.plus(INTERVAL);
        }
        seems_far
    }

    /// Returns the time in which a MiB has recently arrived from enough voters to form a quorum with this replica.
    pub fn tested_mib_time(&self, now: Moment, config: &Configuration) -> Option<u64> {
        let from_voters = self.links.iter().filter(|(peer, _)| config.voter(**peer).is_some());
        let mut times: Vec<u64> = from_voters.filter_map(|(_, link)| link.rate.mib_time(now)).collect();
        times.sort_unstable();
        // This replica is one of the quorum, and the index starts at zero.
        let slowest_needed = config.quorum().checked_sub(2)?;
        times.get(slowest_needed).copied()
    }

    /// Returns the time for a MiB that a quorum of the other voters reports, or a shorter one.
    pub(super) fn mib_time_of_peers(&self, now: Moment, config: &Configuration) -> Option<u64> {
        let voters = self.live_voters(now, config);
        let mut times: Vec<u64> = voters.filter_map(|(_, meter)| meter.health()?.mib_time).collect();
        times.sort_unstable();
        times.get(config.quorum() - 1).copied()
    }
}

/// Returns the delay that a leader with this many bytes in transit would have on links that need `mib_time` for a MiB.
pub(super) fn queueing_time(bytes: u64, mib_time: u64) -> u64 {
    (bytes * LEADER_FACTOR).saturating_mul(mib_time) >> 20
}
