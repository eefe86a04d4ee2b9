//! Liveness with a faulty minority: after the fault phase, a connected quorum must serve every client on its own.
//!
//! Each replica of the minority is down, partitioned in one direction, connected to one peer only, or has a hung or
//! full disk. It must not disrupt the leader (Raft §6; the Cloudflare outage of 2020-11-02). The minority recovers
//! before the convergence phase.

use super::*;
use crate::disk::DiskFailure;

/// The number of election timeouts for which the minority stays faulty. A partitioned replica starts a pre-vote after
/// one or two.
const FAULTY_ELECTIONS: Micros = 8;

/// The number of new views allowed in that time. A leader may change views to let a lone voter rejoin, or because it is
/// being removed.
const CHANGES_MAX: usize = 2;

/// The fault of a replica in the minority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MinorityFault {
    Down,
    /// It receives no messages.
    InboundCut,
    /// Its messages are dropped.
    OutboundCut,
    /// It is connected to this peer only.
    OnePeer(usize),
    /// Its disk hangs.
    Hung,
    /// Its disk is full.
    Full,
}

impl World {
    /// Makes a random set of healthy voters faulty, leaving a healthy quorum.
    pub(super) fn start_minority_faults(&mut self) -> Result<(), Violation> {
        // A membership change in progress may add a voter, so assume the larger quorum.
        let voters = self.config().voters().len() + usize::from(self.is_busy());
        let quorum = FaultModel::Crash.quorum(voters);
        let mut healthy: Vec<usize> = (0..self.hosts.len()).filter(|replica| self.is_healthy(*replica)).collect();
        let spare = healthy.len().saturating_sub(quorum) as u64;
        if spare == 0 {
            return Ok(());
        }
        let count = self.random.between(1, spare);
        let mut faulty = Vec::new();
        for _ in 0..count {
            let chosen = self.random.below(healthy.len() as u64) as usize;
            faulty.push(healthy.swap_remove(chosen));
        }
        let duration = (FAULTY_ELECTIONS * self.plan.election_timeout()).max(2 * self.plan.consensus.slow_disk);
        self.minority_until = (self.now + duration).max(self.load_until);
        for replica in faulty {
            let (minority, kind) = match self.random.below(7) {
                0 => (MinorityFault::InboundCut, Kind::MinorityInboundCut),
                1 => (MinorityFault::OutboundCut, Kind::MinorityOutboundCut),
                2 => (MinorityFault::OnePeer(self.random.pick(&healthy)), Kind::MinorityOnePeer),
                3 => (MinorityFault::Hung, Kind::MinorityHungDisk),
                4 => (MinorityFault::Full, Kind::MinorityFullDisk),
                _ => (MinorityFault::Down, Kind::MinorityDown),
            };
            self.trace.line(self.now, format_args!("{} stays faulty: {minority:?}", slot(replica)));
            self.counters.add(kind);
            self.minority.insert(replica, minority);
            match minority {
                MinorityFault::Down => {
                    let power = self.random.percent(50);
                    self.end(replica, power)?;
                }
                MinorityFault::Hung => self.hosts[replica].hangs_until = self.minority_until,
                MinorityFault::Full => {
                    self.hosts[replica].disk_faulted = true;
                    self.hosts[replica].disk.fail(DiskFailure::Full, Random::new(0));
                }
                MinorityFault::InboundCut | MinorityFault::OutboundCut | MinorityFault::OnePeer(_) => {}
            }
        }
        self.restore_links();
        Ok(())
    }

    /// Called each time all clients have been served. Checks that leadership stays stable once the effects of the fault
    /// phase have worn off. Then repeats the probe, or ends the minority's faults.
    pub(super) fn check_minority_phase(&mut self) -> Result<(), Violation> {
        let view = self.hosts.iter().filter(|host| host.role == RoleName::Leader).map(|host| host.view).max();
        if self.stable_view.is_none() && view.is_some() {
            // The observation period starts when all clients have first been served.
            self.minority_until = self.minority_until.max(self.now + FAULTY_ELECTIONS * self.plan.election_timeout());
            for (replica, _) in self.minority.iter().filter(|(_, minority)| **minority == MinorityFault::Hung) {
                self.hosts[*replica].hangs_until = self.minority_until;
            }
        }
        if self.now + FAULTY_ELECTIONS / 2 * self.plan.election_timeout() < self.minority_until {
            self.stable_view = view;
        }
        if let (Some(stable_view), Some(view)) = (self.stable_view, view) {
            require!(
                // Count views that had a leader, not rounds. A voter that rejoins may have voted for a round far ahead.
                self.checkers.views_led_above(stable_view) <= CHANGES_MAX,
                "a faulty minority does not disrupt the leader",
                "leadership moved from view {stable_view} to view {view} with the faulty minority {:?}",
                self.minority
            );
        }
        if self.now < self.minority_until {
            self.after(self.plan.second, Event::ProbeAgain);
            return Ok(());
        }
        self.end_minority_faults();
        self.converge()
    }

    /// Repeats the liveness probe for all clients.
    pub(super) fn probe_again(&mut self) -> Result<(), Violation> {
        self.phase = Phase::Probing { client: 0, until: self.served_by() };
        self.clients.iter_mut().for_each(|client| client.probed = false);
        self.probe(0)
    }

    /// Returns whether a replica is a voter with intact data and a correct state.
    pub(super) fn is_healthy(&self, replica: usize) -> bool {
        self.is_member(replica)
            && self.is_voter(replica)
            && self.hosts[replica].rolled_back.is_none()
            && !self.lacks_data(replica)
            && (!self.checkers.is_tainted(replica) || self.has_reconverged(replica))
    }

    /// Returns whether a tainted replica's state is correct again because a restart rebuilt it before the flip was
    /// detected.
    fn has_reconverged(&self, replica: usize) -> bool {
        let State::Up { engine, .. } = &self.hosts[replica].state else { return false };
        let Progress { applied, digest, .. } = engine.progress();
        engine.divergence().is_none() && self.checkers.has_reconverged(replica, applied, digest)
    }

    /// Ends the faults of the minority.
    fn end_minority_faults(&mut self) {
        for replica in std::mem::take(&mut self.minority).into_keys() {
            self.trace.line(self.now, format_args!("{} recovers", slot(replica)));
            self.hosts[replica].disk.heal();
            self.after(1_000, Event::Restart { replica });
        }
        self.restore_links();
    }

    /// Restores all links except those that the minority's faults keep down.
    pub(super) fn restore_links(&mut self) {
        self.cut.iter_mut().for_each(|row| row.fill(false));
        for (replica, minority) in &self.minority {
            let others = (0..self.hosts.len()).filter(|other| other != replica);
            match minority {
                MinorityFault::Down | MinorityFault::Hung | MinorityFault::Full => {}
                MinorityFault::InboundCut => others.for_each(|other| self.cut[other][*replica] = true),
                MinorityFault::OutboundCut => others.for_each(|other| self.cut[*replica][other] = true),
                MinorityFault::OnePeer(peer) => others.filter(|other| other != peer).for_each(|other| {
                    self.cut[*replica][other] = true;
                    self.cut[other][*replica] = true;
                }),
            }
        }
    }
}
