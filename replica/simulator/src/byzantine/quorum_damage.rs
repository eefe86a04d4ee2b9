//! Damages the files of all correct replicas [at once](crate::damage), which is far more than f.
//!
//! Each needed piece keeps one copy, and a quorum of correct voters keeps its latest ballots, but for one flipped
//! bit. The service must therefore pass all the usual checks, while the faulty replicas carry on.

use lockstep_wal::WalId;

use super::*;
use crate::damage::{Holdings, Victim, damage_all};

/// The percentage of these runs in which a correct voter stays down, if the others can do without it.
const VOTER_DOWN_PERCENT: u64 = 50;

impl World {
    /// Stops all correct members and damages their disks at the end of the fault phase, if the members are settled.
    pub(super) fn damage_quorum(&mut self) {
        let configuration = self.checkers.configuration().clone();
        let mut correct = self.member_hosts();
        correct.retain(|host| self.hosts[*host].is_correct() && !self.counted.contains(&self.hosts[*host].name.slot));
        let is_voter = |host: &Host| configuration.voter(host.name.slot).is_some();
        let voters: Vec<usize> = correct.iter().copied().filter(|host| is_voter(&self.hosts[*host])).collect();
        if !self.plan.quorum_damage || !self.admin.is_settled() {
            return;
        }
        for host in &correct {
            let power = self.random.percent(self.plan.power);
            self.stop_at_rest(*host, power);
        }

        let stays_down = voters.len() > configuration.quorum() && self.random.percent(VOTER_DOWN_PERCENT);
        let down = stays_down.then(|| self.random.pick(&voters));
        let mut victims = Vec::new();
        for host in correct {
            let Host { disk, signer, .. } = &self.hosts[host];
            let replica = *signer.public_key().replica_id().as_bytes();
            let id = WalId { service: *self.genesis.service.as_bytes(), replica };
            let Some(holdings) = Holdings::read(disk, &id) else { return };
            victims.push(Victim {
                host,
                disk,
                holdings,
                is_voter: voters.contains(&host),
                will_run: down != Some(host),
            });
        }
        let outcome = damage_all(&victims, FaultModel::Byzantine, configuration.quorum(), false, &mut self.random);
        let Some(outcome) = outcome else { return };

        self.trace.line(self.now, format_args!("{}", outcome.way_back));
        for injury in &outcome.injuries {
            self.trace.line(self.now, format_args!("{}: {injury}", self.hosts[injury.host].name));
            self.hosts[injury.host].is_damaged = true;
        }
        self.counters.add(Kind::QuorumDamaged);
        self.count_if(outcome.hits_all, Kind::AllReplicasDamaged);
        self.count_if(outcome.has_voter_behind, Kind::DamagedWithVoterBehind);
        if let Some(down) = down {
            self.trace.line(self.now, format_args!("{} stays down", self.hosts[down].name));
            self.counters.add(Kind::DamagedWithVoterDown);
            self.hosts[down].is_gone = true;
            self.counted.insert(self.hosts[down].name.slot);
        }
    }
}
