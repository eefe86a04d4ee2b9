//! Runs in which the files of all replicas are [damaged at once](crate::damage).
//!
//! If each needed piece keeps one copy, all the usual liveness checks apply, also while a voter stays down. Otherwise
//! the service may halt, and the replicas that lack blocks must report that. All safety checks apply in both cases: the
//! service must never continue without a committed block.

use lockstep_types::NotReadyCode;

use super::*;
use crate::damage::{Holdings, Victim, damage_all};

/// The number of election timeouts for which a service that may halt is observed after the fault phase.
const OBSERVED_ELECTIONS: u64 = 20;
/// The percentage of these runs whose damage may exceed the guarantee.
const EXCEEDING_PERCENT: u64 = 15;
/// The percentage of the damage at the end of the fault phase after which a voter stays down.
const VOTER_DOWN_PERCENT: u64 = 50;

/// The damage to all replicas, which happens at most once in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QuorumDamage {
    NotYet,
    Repairable,
    /// Some needed piece may have no copy.
    Exceeding,
}

impl World {
    /// Performs the handshakes between all running replicas, after the damage. Otherwise a first message does that. But
    /// a real host dials every address, and a chain that has lost blocks may not name the replicas that have them.
    pub(super) fn connect_after_damage(&mut self) -> Result<(), Violation> {
        if self.quorum_damage == QuorumDamage::NotYet {
            return Ok(());
        }
        let hosts = 0..self.hosts.len();
        for (from, to) in hosts.clone().flat_map(|from| hosts.clone().map(move |to| (from, to))) {
            let is_up = |replica: usize| matches!(self.hosts[replica].state, State::Up { .. });
            let can_connect = from != to && is_up(from) && is_up(to) && self.is_member(from) && !self.cut[from][to];
            if can_connect && self.accepts(to, from)? {
                self.poll(to)?;
            }
        }
        Ok(())
    }

    /// Stops all replicas and damages their disks, if the service is in a condition that the guarantee covers. With
    /// `may_keep_down`, a voter may stay down until the others have served every client.
    pub(super) fn damage_quorum(&mut self, may_keep_down: bool) -> Result<(), Violation> {
        if !self.plan.quorum_damage || self.quorum_damage != QuorumDamage::NotYet || !self.may_damage_all() {
            return Ok(());
        }
        let members: Vec<usize> = (0..self.hosts.len()).filter(|replica| self.is_member(*replica)).collect();
        for replica in &members {
            let power = self.random.percent(self.plan.power);
            if !self.stop_at_rest(*replica, power)? {
                return Ok(());
            }
        }

        let voters: Vec<usize> = members.iter().copied().filter(|replica| self.is_voter(*replica)).collect();
        // Each of two voters needs the other, and does not start without the end of its log.
        let tolerates_fault = voters.len() > 2;
        let stays_down = may_keep_down && tolerates_fault && self.random.percent(VOTER_DOWN_PERCENT);
        let down = stays_down.then(|| self.random.pick(&voters));
        let disks: Vec<Arc<SimDisk>> = self.hosts.iter().map(|host| Arc::clone(&host.disk)).collect();
        let intact: Vec<SimDisk> = disks.iter().map(|disk| disk.synced_copy()).collect();
        let mut victims = Vec::new();
        for host in members {
            let disk = &*disks[host];
            let Some(holdings) = Holdings::read(disk, self.checkers.log_id(host)) else { return Ok(()) };
            // A replica that has missed membership changes may take itself for the only voter.
            if tolerates_fault && !self.checkers.others_form_quorum(host, disk, &mut self.counters)? {
                return Ok(());
            }
            victims.push(Victim {
                host,
                disk,
                holdings,
                is_voter: voters.contains(&host),
                will_run: down != Some(host),
            });
        }

        let quorum = FaultModel::Crash.quorum(voters.len());
        let may_exceed = down.is_none() && tolerates_fault && self.random.percent(EXCEEDING_PERCENT);
        let outcome = damage_all(&victims, FaultModel::Crash, quorum, may_exceed, &mut self.random);
        let Some(outcome) = outcome else { return Ok(()) };
        let verdict = if outcome.is_repairable { "open" } else { "blocked" };
        self.trace.line(self.now, format_args!("{}, and is {verdict}", outcome.way_back));
        for injury in &outcome.injuries {
            self.trace.line(self.now, format_args!("{}: {injury}", slot(injury.host)));
            self.hosts[injury.host].disk_faulted = true;
            self.checkers.on_file_damaged(injury.host, &injury.file, &intact[injury.host], &mut self.counters)?;
        }
        self.quorum_damage = if outcome.is_repairable { QuorumDamage::Repairable } else { QuorumDamage::Exceeding };
        self.counters.add(Kind::QuorumDamaged);
        self.count_if(outcome.is_repairable && outcome.hits_all, Kind::AllReplicasDamaged);
        self.count_if(outcome.is_repairable && outcome.has_voter_behind, Kind::DamagedWithVoterBehind);
        if let Some(down) = down {
            self.trace.line(self.now, format_args!("{} stays down", slot(down)));
            self.counters.add(Kind::DamagedWithVoterDown);
            self.minority.insert(down, MinorityFault::Down);
        }
        Ok(())
    }

    /// Returns whether the members are settled, at least two of them vote, and none has a fault of another kind that
    /// costs it data.
    fn may_damage_all(&self) -> bool {
        let is_sound = |replica: usize| {
            let host = &self.hosts[replica];
            let has_disk_fault = host.disk.has_failed() || host.disk.has_misread();
            let is_suspect = self.checkers.was_tainted(replica) || host.rolled_back.is_some();
            !has_disk_fault && !is_suspect && !self.lacks_data(replica)
        };
        let mut members = (0..self.hosts.len()).filter(|replica| self.is_member(*replica));
        let has_all_members = members.clone().count() == self.config().members().count();
        self.config().voters().len() > 1 && !self.is_busy() && has_all_members && members.all(is_sound)
    }

    /// Returns whether the damage has exceeded the guarantee, and some of it is still unrepaired.
    pub(super) fn may_stay_halted(&self) -> bool {
        let lacks_data = |replica: usize| self.is_member(replica) && self.lacks_data(replica);
        self.quorum_damage == QuorumDamage::Exceeding && (0..self.hosts.len()).any(lacks_data)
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
        if !self.may_stay_halted() {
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
