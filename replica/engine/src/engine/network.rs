//! Passes the measurements of the links to the components whose timers depend on them.

use lockstep_consensus::Moment;
use lockstep_wal::Disk;

use super::Engine;
use crate::consensus::ConsensusView;
use crate::model::Model;

impl<D: Disk> Engine<D> {
    pub(super) fn poll_links(&mut self, now: Moment) {
        self.assess_health(now);
        let committed = match &self.model {
            Model::Crash(crash) => crash.consensus.membership().configuration,
            Model::Byzantine(_) => self.model.config(),
        };
        self.links.poll(now, committed, self.model.view().leader, self.health.report(), &mut self.outbox);
        self.is_leader_unreachable = self.links.check_reach(now, self.model.leader(now), self.model.config());
        let delay = match &mut self.model {
            Model::Crash(crash) => {
                let handicaps = self.health.handicaps(crash.consensus.me());
                let (timing, requests) = self.links.crash_timing(now, &crash.consensus, handicaps);
                let delay = timing.delays.values().copied().max().unwrap_or(0);
                (self.election_timeout, self.window) = (timing.election, timing.window);
                crash.set_timing(timing, requests);
                crash.requests.set_leader_unreachable(self.is_leader_unreachable);
                delay
            }
            Model::Byzantine(byzantine) => {
                let timing = self.links.byzantine_timing(now, byzantine.replica().config());
                self.election_timeout = timing.silence;
                byzantine.set_timing(timing);
                timing.delay
            }
        };
        self.snapshots.set_network_delay(delay);
        self.block_repair.search.network_delay = delay;
        self.observer.set_network_delay(delay);
        self.act_on_health(now);
    }
}
