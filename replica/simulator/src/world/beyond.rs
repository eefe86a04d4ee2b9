//! More damage than a service is made for: no quorum is left whole, and some block may have no good copy. Then it may halt, and those
//! who wait must say so. All else is checked as ever: it must never go on without what it had committed.

use super::*;

/// Election times for which it is watched after the faults.
const WATCHED: u64 = 20;

impl World {
    /// Whether a disk that the others cannot do without may be damaged all the same.
    pub(super) fn may_go_beyond(&self) -> bool {
        self.plan.beyond && self.config().voters().len() > 2
    }

    /// Whether a replica halts and says so: its log is damaged, and may be the only one that has a block.
    pub(super) fn rightly_refuses(&self, replica: usize, refused: &Violation) -> bool {
        let says_so = refused.detail.contains("this replica stops and its data is kept");
        says_so && self.counters.get(Kind::Beyond) > 0 && self.checkers.is_rotten(replica)
    }

    /// The faults are over. Clients ask on, and nobody demands that they are served.
    pub(super) fn watch(&mut self) {
        self.phase = Phase::Watching;
        self.restart_all();
        self.load_until = self.now + WATCHED * self.plan.rules.election;
        self.at(self.load_until, Event::Watched);
    }

    /// Who still lacks what it had acknowledged is not ready, and gives a reason.
    pub(super) fn watched(&mut self) -> Result<(), Violation> {
        self.phase = Phase::Done;
        for (replica, host) in self.hosts.iter().enumerate() {
            let State::Up { engine, .. } = &host.state else { continue };
            let status = engine.status(host.local(self.now));
            let lacks = self.checkers.lost_to_rot(replica, status.head);
            require!(
                !lacks || status.not_ready.is_some(),
                "who lacks blocks says so",
                "{} is ready\n{}",
                slot(replica),
                self.describe()
            );
        }
        let served = self.checkers.height() > self.at_rest;
        self.counters.add(if served { Kind::BeyondServed } else { Kind::BeyondHalted });
        self.check_committed()
    }
}
