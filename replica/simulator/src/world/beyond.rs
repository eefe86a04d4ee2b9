//! More damage than a service is made for: no quorum is left whole, and some block may have no good copy. Then it may halt, and those
//! who wait must say so. All else is checked as ever: it must never go on without what it had committed.

use lockstep_engine::log::LogError;
use lockstep_wal::OpenError;

use super::*;

/// Election times for which it is watched after the faults.
const WATCHED: u64 = 20;

impl World {
    /// Whether a disk that the others cannot do without may be damaged all the same.
    pub(super) fn may_go_beyond(&self) -> bool {
        self.plan.beyond && self.config().voters().len() > 2
    }

    /// Whether a replica halts and says so: its log is damaged, and may be the only one that has a block.
    pub(super) fn rightly_refuses(&self, replica: usize, error: &StartError) -> bool {
        let StartError::Log(error) = error else { return false };
        let says_so = match error {
            LogError::Wal(error) => matches!(error, OpenError::Faulty { .. }),
            LogError::Gone { .. } | LogError::Beginning { .. } | LogError::Gap { .. } => true,
            LogError::Owed(_) | LogError::Beside { .. } | LogError::Record { .. } => false,
        };
        says_so && self.went_beyond && self.checkers.is_rotten(replica)
    }

    /// Whether it came to that, and not all of the damage is repaired.
    pub(super) fn is_beyond(&self) -> bool {
        self.went_beyond && (0..self.hosts.len()).any(|replica| self.is_member(replica) && self.lacks_data(replica))
    }

    /// The faults are over. Clients ask on, and nobody demands yet that they are served.
    pub(super) fn watch(&mut self) {
        self.phase = Phase::Watching;
        self.restart_all();
        self.load_until = self.now + WATCHED * self.plan.rules.election;
        self.at(self.load_until, Event::Watched);
    }

    /// A service that is whole again must serve like any other. Else who lacks what it had acknowledged is not ready, for that reason.
    pub(super) fn watched(&mut self) -> Result<(), Violation> {
        if !self.is_beyond() {
            self.counters.add(Kind::BeyondServed);
            self.phase = Phase::Probing { client: 0, until: self.served_by() };
            return self.probe(0);
        }
        self.count_if(self.checkers.height() == self.at_rest, Kind::BeyondHalted);
        self.phase = Phase::Done;
        for (replica, host) in self.hosts.iter().enumerate().filter(|(replica, _)| self.is_voter(*replica)) {
            let State::Up { engine, .. } = &host.state else { continue };
            let why = engine.status(host.local(self.now)).not_ready.unwrap_or_default();
            // What it has to say of its state or its place goes first.
            let has_other_reason = host.doubt.is_some_and(|doubt| doubt != StateDoubt::Over)
                || engine.membership().newest.voter(slot(replica)).is_none();
            let says_so = why.contains("its log was damaged") || (has_other_reason && !why.is_empty());
            require!(
                !engine.owes() || says_so,
                "who lacks blocks says so",
                "{} says {why:?}\n{}",
                slot(replica),
                self.describe()
            );
        }
        Ok(())
    }
}
