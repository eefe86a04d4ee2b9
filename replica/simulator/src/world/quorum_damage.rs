//! Runs in which so many disks are damaged that no intact quorum remains.
//!
//! A committed block may then have no readable copy. The service may halt, and the replicas that lack blocks must
//! report that. All safety checks still apply: the service must never continue without a committed block.

use lockstep_engine::log::LogError;
use lockstep_types::NotReadyCode;
use lockstep_wal::OpenError;

use super::*;

/// The number of election timeouts for which the service is observed after the fault phase.
const OBSERVED_ELECTIONS: u64 = 20;

impl World {
    /// Returns whether this run may damage a disk that the quorum depends on.
    pub(super) fn may_damage_quorum(&self) -> bool {
        self.plan.quorum_damage && self.config().voters().len() > 2
    }

    /// Returns whether a replica is right to refuse to start: its log is damaged and may be the only one that holds
    /// some block.
    pub(super) fn may_refuse_to_start(&self, replica: usize, error: &StartError) -> bool {
        let StartError::Log(error) = error else { return false };
        let is_reported = match error {
            LogError::Wal(error) => matches!(error, OpenError::Corrupt { .. }),
            LogError::Gone { .. } | LogError::MissingPrefix { .. } | LogError::Gap { .. } => true,
            LogError::Recovery(_) | LogError::SnapshotNotInLog { .. } | LogError::Record { .. } => false,
        };
        is_reported && self.quorum_damaged && self.checkers.has_corrupt_log(replica)
    }

    /// Returns whether the quorum was damaged and some of the damage is still unrepaired.
    pub(super) fn is_quorum_damaged(&self) -> bool {
        self.quorum_damaged && (0..self.hosts.len()).any(|replica| self.is_member(replica) && self.lacks_data(replica))
    }

    /// Starts the observation phase. Clients keep sending requests, but the service is not required to serve them yet.
    pub(super) fn start_observation(&mut self) {
        self.phase = Phase::Observing;
        self.restart_all();
        self.load_until = self.now + OBSERVED_ELECTIONS * self.plan.consensus.election;
        self.at(self.load_until, Event::EndObservation);
    }

    /// Ends the observation phase. A service that has repaired all damage must pass the usual liveness checks.
    /// Otherwise each recovering voter must report log recovery as the reason why it is not ready.
    pub(super) fn end_observation(&mut self) -> Result<(), Violation> {
        if !self.is_quorum_damaged() {
            self.counters.add(Kind::QuorumDamageRecovered);
            self.phase = Phase::Probing { client: 0, until: self.served_by() };
            return self.probe(0);
        }
        self.count_if(self.checkers.height() == self.checkpoint_height, Kind::QuorumDamageHalted);
        self.phase = Phase::Done;
        for (replica, host) in self.hosts.iter().enumerate().filter(|(replica, _)| self.is_voter(*replica)) {
            let State::Up { engine, .. } = &host.state else { continue };
            let code = engine.status(host.local(self.now)).not_ready_code;
            // A suspect state or a lost voter role takes precedence as the reported reason.
            let has_other_reason = host.divergence_state.is_some_and(|state| state != StateDoubt::Over)
                || engine.membership().newest.voter(slot(replica)).is_none();
            let is_reported = code == Some(NotReadyCode::RecoveringLog) || (has_other_reason && code.is_some());
            require!(
                !engine.is_recovering() || is_reported,
                "log recovery is reported",
                "{} reports {code:?}\n{}",
                slot(replica),
                self.describe()
            );
        }
        Ok(())
    }
}
