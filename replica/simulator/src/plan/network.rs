//! The distance between the replicas, and whether they measure it.

use super::{MILLISECOND, Plan, Scenario};
use crate::Micros;
use crate::random::Random;

/// Separates this generator from the others of a seed.
const SALT: u64 = 0x6c69_6e6b;

impl Plan {
    /// Gives half of the seeds express lanes, and some of those a round trip of up to a second. The others run as a
    /// service does during an upgrade. The choices come from a generator of their own, like those of the machines.
    pub fn with_network(mut self, seed: u64) -> Self {
        let mut random = Random::new(seed ^ SALT);
        self.has_express_lanes = random.percent(50);
        let may_be_distant = matches!(self.scenario, Scenario::Chaos | Scenario::Short | Scenario::Byzantine);
        if self.has_express_lanes && may_be_distant && !self.is_calm() && random.percent(15) {
            self.round_trip = random.pick(&[60, 60, 300, 1_000]) * MILLISECOND;
        }
        self
    }

    /// Returns the election timeout that fits the distance.
    pub(crate) fn election_timeout(&self) -> Micros {
        self.consensus.election.max(4 * self.round_trip)
    }

    /// Returns the time that slow links add to the deadline of a phase, which has many exchanges in turn.
    pub(crate) fn phase_delay(&self) -> Micros {
        // A faulty leader can make the replicas test their links with 1 MiB. Their timeouts then cover three such tests.
        let has_tests = self.scenario.is_byzantine() && self.has_express_lanes;
        100 * self.round_trip + if has_tests { 20 * 3 * 1024 * self.micros_per_kib } else { 0 }
    }
}
