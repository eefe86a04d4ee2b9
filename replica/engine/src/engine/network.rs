//! Passes the measurements of the links to the components whose timers depend on them.

use lockstep_consensus::Moment;
use lockstep_wal::Disk;

use super::Engine;
use crate::consensus::ConsensusView;
use crate::model::Model;

impl<D: Disk> Engine<D> {
    pub(super) fn poll_links(&mut self, now: Moment) {
        let (committed, untrusted_leader) = match &self.model {
            Model::Crash(crash) => (crash.consensus.membership().configuration, None),
            Model::Byzantine(_) => (self.model.config(), Some(self.model.view().leader)),
        };
        self.links.poll(now, committed, untrusted_leader, &mut self.outbox);
        let delay = match &mut self.model {
            Model::Crash(crash) => {
                let (timing, requests) = self.links.crash_timing(now, &crash.consensus);
                let delay = timing.delays.values().copied().max().unwrap_or(0);
                (self.election_timeout, self.window) = (timing.election, timing.window);
                crash.set_timing(timing, requests);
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
        self.observer.set_network_delay(delay);
    }
}
