//! States in which two things come together that seldom do: where other systems had their bugs. A campaign must reach each.

use super::*;

impl World {
    /// A replica begins to lead.
    pub(super) fn count_lead(&mut self, replica: usize) {
        let changes = self.operation.is_some();
        let damaged = (0..self.hosts.len()).any(|replica| self.checkers.is_rotten(replica));
        let fenced = self.hosts.iter().any(Host::is_fenced);
        let leaders = self.hosts.iter().filter(|host| host.role == RoleName::Leader).count();
        let hung = self.hosts.iter().any(|host| host.hangs_until > self.now);
        self.count_if(leaders > 1, Kind::LeaderBesideLeader);
        self.count_if(hung, Kind::LeaderBesideHung);
        self.count_if(replica >= self.plan.replicas, Kind::LeaderNewcomer);
        self.count_if(changes, Kind::LeaderInChange);
        self.count_if(damaged, Kind::LeaderBesideDamage);
        self.count_if(fenced, Kind::LeaderBesideFence);
    }

    /// A process is about to end.
    pub(super) fn count_crash(&mut self, replica: usize, power: bool) {
        let host = &self.hosts[replica];
        for (holds, kind) in [
            (power && host.writes, Kind::CutInWrite),
            (host.job_runs, Kind::CrashInJob),
            (matches!(&host.state, State::Up { engine, .. } if engine.owes()), Kind::CrashOwing),
            (host.is_fenced(), Kind::CrashFenced),
            (matches!(host.state, State::Starting(_)), Kind::CrashStarting),
            (host.role == RoleName::Candidate && host.view.leader == slot(replica), Kind::CrashCandidate),
            (self.is_standby(replica), Kind::CrashStandby),
        ] {
            self.count_if(holds, kind);
        }
    }

    /// A replica has installed the snapshot of a peer.
    pub(super) fn count_install(&mut self, replica: usize) {
        self.count_if(self.operation.is_some(), Kind::InstalledInChange);
        self.count_if(self.checkers.is_rotten(replica), Kind::InstalledOwing);
        self.count_if(self.hosts[replica].is_fenced(), Kind::InstalledFenced);
        self.count_if(self.is_standby(replica), Kind::InstalledStandby);
    }

    fn is_standby(&self, replica: usize) -> bool {
        self.is_member(replica) && !self.is_voter(replica)
    }

    /// A process has read its log, and knows the members up to an epoch.
    pub(super) fn count_start(&mut self, replica: usize, known: Epoch) {
        self.count_if(self.hosts[replica].life == Life::Removed, Kind::StartRemoved);
        self.count_if(self.config().epoch().get() > known.get() + 1, Kind::MissedChanges);
    }

    pub(super) fn count_if(&mut self, holds: bool, kind: Kind) {
        self.counters.add_many(kind, u64::from(holds));
    }
}
