//! Gives the health component its measurements, and acts on what it finds.

use lockstep_consensus::Moment;
use lockstep_wal::Disk;

use super::Engine;
use crate::consensus::ConsensusView;
use crate::health::{Circumstances, Positions};
use crate::model::{Model, Notice};

impl<D: Disk> Engine<D> {
    /// Ends a poll that asks for the next one at `wake_at`.
    #[inline]
    pub(super) fn measure_health(&mut self, now: Moment, wake_at: Moment) {
        let applied = self.execution.applied();
        // Blocks that this replica may not execute say nothing about its speed.
        let executable = if self.cannot_execute() { applied } else { self.model.committed().height };
        let positions = Positions { queued: self.log.queued(), durable: self.log.durable(), executable, applied };
        self.health.measure(now, positions, wake_at);
    }

    #[inline]
    fn cannot_execute(&self) -> bool {
        self.divergence.is_halted() || self.execution.stall().is_some() || self.awaits_newer_state()
    }

    /// Lets the health component compare this replica with its peers.
    pub(super) fn assess_health(&mut self, now: Moment) {
        let is_unable = self.cannot_execute()
            || self.model.is_recovering()
            || self.lag.is_lasting()
            || self.has_failed_disk_test
            || self.rollback_status().not_ready().is_some();
        let is_rebuilding = self.is_rebuilding();
        // The commit pointer is not durable, so after a restart only the head shows how much there is to execute.
        let last_block = if is_rebuilding { self.model.chain().head() } else { self.model.committed() };
        let config = self.model.config();
        let leads = match &self.model {
            Model::Crash(crash) => crash.consensus.is_leader(),
            // The role changes with every round, but the builder of the last block stays the first proposer.
            Model::Byzantine(_) => self.model.view().leader == self.model.me(),
        };
        // A Byzantine voter passes its requests to all others.
        let leader = if self.is_byzantine() { None } else { self.model.leader(now) };
        let leader_round_trip = leader.and_then(|leader| self.links.round_trip_to(now, leader));
        let circumstances = Circumstances {
            config,
            quorum_round_trip: self.links.quorum_round_trip(now, config),
            leader: leader.zip(leader_round_trip),
            peers: self.links.health_reports(now, config),
            unheard: self.links.unheard_voters(now, config, self.model.me()),
            mib_time: self.links.tested_mib_time(now, config),
            leads,
            is_nominated: self.model.view().leader == self.model.me(),
            is_unable,
            backlog: last_block.height.above(self.execution.applied()),
            is_rebuilding,
        };
        self.health.assess(now, circumstances);
    }

    /// Keeps a degraded replica from leading, and a leader from outrunning its followers.
    pub(super) fn act_on_health(&mut self, now: Moment) {
        let declines = self.health.should_decline(self.model.config());
        match &mut self.model {
            Model::Crash(crash) => {
                crash.update_throttle(now, &self.health);
                // The clients of a former leader would otherwise wait until it has executed their blocks.
                if self.health.executes_too_late() && !crash.consensus.is_leader() {
                    crash.requests.on_outcomes_lost(crash.consensus.committed().height, &mut self.out);
                }
            }
            Model::Byzantine(byzantine) => byzantine.set_health(declines, self.health.peers()),
        }
        if let Some(successor) = self.health.take_successor(now, self.model.config()) {
            self.notify(now, Notice::HandOver(Some(successor)));
        }
    }
}
