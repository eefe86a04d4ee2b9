//! Passes the measurements of the links to the components whose timers depend on them.

use lockstep_consensus::Moment;
use lockstep_wal::Disk;

use super::Engine;
use crate::consensus::ConsensusView;
use crate::model::Model;

impl<D: Disk> Engine<D> {
    /// Sends the probes that are due, adapts the timeouts to the links, and acts on this replica's health.
    pub(super) fn poll_links(&mut self, now: Moment) {
        // The probes carry the report that this updates.
        self.assess_health(now);
        let committed_config = match &self.model {
            Model::Crash(crash) => crash.consensus.membership().configuration,
            Model::Byzantine(_) => self.model.config(),
        };
        self.links.poll(now, committed_config, self.model.view().leader, self.health.report(), &mut self.out);
        self.is_leader_unreachable = self.links.check_reach(now, self.model.leader(now), self.model.config());

        let network_delay = match &mut self.model {
            Model::Crash(crash) => {
                let handicaps = self.health.handicaps(crash.consensus.me());
                let (timing, request_timing) = self.links.crash_timing(now, &crash.consensus, handicaps);
                let longest_delay = timing.delays.values().copied().max().unwrap_or(0);
                self.election_timeout = timing.election;
                self.window = timing.window;
                crash.set_timing(timing, request_timing);
                crash.requests.set_leader_unreachable(self.is_leader_unreachable);
                longest_delay
            }
            Model::Byzantine(byzantine) => {
                let timing = self.links.byzantine_timing(now, byzantine.replica().config());
                self.election_timeout = timing.silence;
                byzantine.set_timing(timing);
                timing.delay
            }
        };
        self.snapshots.set_network_delay(network_delay);
        self.block_repair.search.network_delay = network_delay;
        self.observer.set_network_delay(network_delay);

        self.act_on_health(now);
    }
}
