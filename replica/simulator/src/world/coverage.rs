//! Counters for rare combinations of events, in which other consensus systems have had bugs. A campaign must reach each
//! of them.

use super::*;

impl World {
    /// Counts the circumstances in which a replica becomes leader.
    pub(super) fn count_lead(&mut self, replica: usize) {
        let changes = self.operation.is_some();
        let damaged = (0..self.hosts.len()).any(|replica| self.checkers.has_corrupt_log(replica));
        let fenced = self.hosts.iter().any(Host::is_fenced);
        let leaders = self.hosts.iter().filter(|host| host.role == RoleName::Leader).count();
        let hung = self.hosts.iter().any(|host| host.hangs_until > self.now);
        self.count_if(leaders > 1, Kind::LeaderWithOldLeader);
        self.count_if(hung, Kind::LeaderWithHungDisk);
        self.count_if(replica >= self.plan.replicas, Kind::LeaderNewcomer);
        self.count_if(changes, Kind::LeaderInChange);
        self.count_if(damaged, Kind::LeaderWithDamage);
        self.count_if(fenced, Kind::LeaderWithFence);
    }

    /// Counts the circumstances in which a process ends.
    pub(super) fn count_crash(&mut self, replica: usize, power: bool) {
        let host = &self.hosts[replica];
        for (holds, kind) in [
            (power && host.writes, Kind::PowerCutInWrite),
            (host.job_runs, Kind::CrashInJob),
            (matches!(&host.state, State::Up { engine, .. } if engine.is_recovering()), Kind::CrashRecovering),
            (host.is_fenced(), Kind::CrashFenced),
            (matches!(host.state, State::Starting(_)), Kind::CrashStarting),
            (host.role == RoleName::Candidate && host.view.leader == slot(replica), Kind::CrashCandidate),
            (self.is_standby(replica), Kind::CrashStandby),
        ] {
            self.count_if(holds, kind);
        }
    }

    /// Counts the circumstances in which a replica installs a peer's snapshot.
    pub(super) fn count_install(&mut self, replica: usize) {
        self.count_if(self.operation.is_some(), Kind::InstalledInChange);
        self.count_if(self.checkers.has_corrupt_log(replica), Kind::InstalledRecovering);
        self.count_if(self.hosts[replica].is_fenced(), Kind::InstalledFenced);
        self.count_if(self.is_standby(replica), Kind::InstalledStandby);
    }

    fn is_standby(&self, replica: usize) -> bool {
        self.is_member(replica) && !self.is_voter(replica)
    }

    /// Counts the circumstances in which a process starts. `known` is the epoch that it recovered from its log.
    pub(super) fn count_start(&mut self, replica: usize, known: Epoch) {
        self.count_if(self.hosts[replica].stage == Stage::Removed, Kind::StartRemoved);
        self.count_if(self.config().epoch().get() > known.get() + 1, Kind::MissedChanges);
    }

    pub(super) fn count_if(&mut self, holds: bool, kind: Kind) {
        self.counters.add_many(kind, u64::from(holds));
    }
}
