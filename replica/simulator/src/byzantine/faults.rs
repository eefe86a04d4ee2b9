//! The faults of the environment: crashes, partitions, clock jumps and full or damaged disks.

use lockstep_consensus::RoleName;
use lockstep_engine::Resources;

use super::*;
use crate::world::{remove_index, sometimes_last_batch, written_segment};

/// The maximum jump of a wall clock, in milliseconds. It exceeds what the voters tolerate in the first two rounds.
const JUMP_MS_MAX: u64 = 5_000;
/// The size of a step that outlasts an idempotency key and exceeds what the voters tolerate in any round.
const STEP_MS: i64 = 25 * 3_600_000;

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    Partition,
    Crash,
    Blackout,
    HandOver,
    Hang,
    WallJump,
    ClientCrash,
    DiskLoss,
    Restore,
    Corruption,
    SpaceFreed,
}

impl World {
    pub(super) fn schedule_faults(&mut self) {
        use Fault::*;
        let faults = [Partition, Crash, Blackout, HandOver, Hang, WallJump, ClientCrash, DiskLoss, Restore, Corruption];
        faults.into_iter().for_each(|fault| self.schedule(fault));
    }

    fn schedule(&mut self, fault: Fault) {
        let faults = &self.plan.faults;
        let mean = match fault {
            Fault::Partition => faults.partition,
            Fault::Crash => faults.crash,
            Fault::Blackout => faults.blackout,
            Fault::HandOver => faults.hand_over,
            Fault::Hang => faults.hang,
            Fault::WallJump => faults.wall_jump,
            Fault::ClientCrash => faults.client_crash,
            Fault::DiskLoss => faults.disk_loss,
            Fault::Restore => faults.restore,
            Fault::Corruption => faults.corruption,
            Fault::SpaceFreed => None,
        };
        if let Some(mean) = mean {
            let delay = self.random.around(mean);
            self.after(delay, Event::Fault(fault));
        }
    }

    pub(super) fn inject(&mut self, fault: Fault) -> Result<(), Violation> {
        if self.phase != Phase::Chaos && !matches!(fault, Fault::SpaceFreed) {
            return Ok(());
        }
        self.schedule(fault);
        let victim = self.victim();
        self.trace.line(self.now, format_args!("fault {fault:?}, aimed at {}", self.hosts[victim].name));
        match fault {
            Fault::Partition => self.partition(victim),
            Fault::Crash => {
                let power = self.random.percent(self.plan.power);
                self.crash(victim, power);
            }
            Fault::Blackout => {
                self.counters.add(Kind::Blackout);
                (0..self.hosts.len()).for_each(|host| self.crash(host, true));
            }
            Fault::HandOver => {
                self.counters.add(Kind::HandOver);
                self.handle(victim, EngineEvent::HandOver(None))?;
            }
            Fault::Hang if self.random.percent(30) => {
                let share = self.random.pick(&[30, 100]);
                let duration = self.random.around(self.plan.second);
                self.after(duration, Event::Fault(Fault::SpaceFreed));
                self.measure_disks(share)?;
            }
            Fault::SpaceFreed => self.measure_disks(0)?,
            Fault::Hang => {
                self.counters.add(Kind::DiskHang);
                self.hosts[victim].hangs_until = self.now + self.random.between(1, 4) * self.plan.second;
            }
            Fault::WallJump if self.checkers.has_ticks && self.random.percent(50) => {
                self.counters.add(Kind::WallJump);
                let step = self.random.pick(&[-STEP_MS, STEP_MS]);
                let share = self.random.pick(&[25, 50, 100]);
                for host in 0..self.hosts.len() {
                    if self.random.percent(share) {
                        self.hosts[host].jump_ms = step;
                        // A running process ignores a step for longer than the faults last.
                        if self.random.percent(75) {
                            self.crash(host, false);
                        }
                    }
                }
            }
            Fault::WallJump => {
                self.counters.add(Kind::WallJump);
                self.hosts[victim].jump_ms = self.random.below(2 * JUMP_MS_MAX) as i64 - JUMP_MS_MAX as i64;
            }
            Fault::ClientCrash => {
                self.counters.add(Kind::ClientCrash);
                let client = self.random.below(self.clients.len() as u64) as usize;
                self.replace_client(client)?;
            }
            Fault::DiskLoss => self.lose_disk(victim),
            Fault::Restore => self.restore(victim),
            Fault::Corruption => self.corrupt(victim),
        }
        Ok(())
    }

    /// Tells this percentage of the replicas that their disks have only the reserve left, and the rest that they are
    /// empty.
    fn measure_disks(&mut self, percent_full: u64) -> Result<(), Violation> {
        for host in 0..self.hosts.len() {
            let is_full = self.random.percent(percent_full);
            let disk_free_bytes = if is_full { 2 * self.plan.segment_bytes } else { u64::MAX };
            let resources = Resources { disk_free_bytes, active_segment: u64::MAX, ..Resources::default() };
            self.handle(host, EngineEvent::Measured(resources))?;
        }
        Ok(())
    }

    /// Chooses a host, with the plan's preference for the leader.
    fn victim(&mut self) -> usize {
        let leads = |host: &Host| host.engine().is_some_and(|engine| engine.progress().role == RoleName::Leader);
        if let Some(leader) = self.hosts.iter().position(leads)
            && self.random.percent(self.plan.target_leader)
        {
            return leader;
        }
        self.random.below(self.hosts.len() as u64) as usize
    }

    /// Separates the victim and some others from the rest, in both directions or in one.
    fn partition(&mut self, victim: usize) {
        self.counters.add(Kind::Partition);
        let share = self.random.pick(&[0, 0, 30]);
        let (outbound, inbound) = self.random.pick(&[(true, true), (true, true), (true, false), (false, true)]);
        let inside: Vec<bool> =
            (0..self.hosts.len()).map(|host| host == victim || self.random.percent(share)).collect();
        let links = (0..inside.len()).flat_map(|from| (0..inside.len()).map(move |to| (from, to)));
        let is_cut = |&(from, to): &(usize, usize)| match (inside[from], inside[to]) {
            (true, false) => outbound,
            (false, true) => inbound,
            _ => false,
        };
        self.network.cut = links.filter(is_cut).collect();
        self.network.cut_until = self.now + self.random.around(self.plan.cut_time);
    }

    /// Sometimes crashes a replica that has just sent a ballot, or all replicas, so that they restart within the round.
    pub(super) fn crash_after_ballot(&mut self, host: usize) {
        if self.phase != Phase::Chaos || !self.random.per_mille(self.plan.byzantine.crash_after_ballot) {
            return;
        }
        let delay = self.random.below(self.plan.peer_links.latency.1);
        if self.random.percent(10) {
            self.counters.add(Kind::BlackoutInRound);
            (0..self.hosts.len()).for_each(|host| self.in_process(delay, host, ProcessEvent::Crash { power: true }));
        } else if self.plan.faults.corruption.is_some() && self.random.percent(50) {
            self.in_process(delay, host, ProcessEvent::Corrupt);
        } else {
            self.counters.add(Kind::CrashAfterBallot);
            let power = self.random.percent(self.plan.power);
            self.in_process(delay, host, ProcessEvent::Crash { power });
        }
    }

    /// Counts a correct member as one of the f. Returns false if that would exceed f.
    fn spend_budget(&mut self, host: usize) -> bool {
        let Host { name, is_gone, .. } = self.hosts[host];
        let has_room = self.counted.len() < FaultModel::Byzantine.tolerated(self.plan.replicas);
        if !self.hosts[host].is_correct() || is_gone {
            return false;
        }
        // A further fault of a member that is already counted costs nothing.
        if !has_room && !self.counted.contains(&name.slot) {
            return false;
        }
        self.counted.insert(name.slot);
        true
    }

    fn lose_disk(&mut self, host: usize) {
        if self.admin.is_settled() && self.member_hosts().contains(&host) && self.spend_budget(host) {
            self.counters.add(Kind::DiskLost);
            self.hosts[host].is_gone = true;
            self.crash(host, true);
            self.replace_member(self.hosts[host].name.slot);
        }
    }

    /// Copies a host's volume, or restores the copy that any host has. The replica then forgets its ballots.
    fn restore(&mut self, victim: usize) {
        let Some(host) = self.hosts.iter().position(|host| host.copy.is_some()) else {
            let this = &mut self.hosts[victim];
            this.copy = this.is_correct().then(|| this.disk.synced_copy());
            return;
        };
        let copy = self.hosts[host].copy.take().expect("the host has a copy");
        if self.spend_budget(host) {
            self.counters.add(Kind::Restored);
            self.crash(host, true);
            self.trace.line(self.now, format_args!("{} is restored from a copy", self.hosts[host].name));
            self.checkers.untrusted.insert(self.hosts[host].name.slot);
            self.hosts[host].disk = Arc::new(copy);
        }
    }

    /// Ends a process, and leaves its disk without unsynced writes.
    pub(super) fn stop_at_rest(&mut self, host: usize, power: bool) {
        let this = &mut self.hosts[host];
        // If a power cut loses the sync marker of a batch, damage to the batch looks like a torn write, which is
        // outside the fault model.
        if power && let Some(process) = &mut this.running {
            process.writer.flush_marker().expect("the disks of these runs do not fail");
        }
        this.disk.complete();
        self.crash(host, power);
        self.hosts[host].disk.write_back();
    }

    /// Corrupts or truncates a log segment. The replica can detect that, so it must still not contradict itself.
    pub(super) fn corrupt(&mut self, host: usize) {
        let is_healthy = self.hosts[host].engine().is_some_and(|engine| !engine.is_recovering());
        if !is_healthy || !self.spend_budget(host) {
            return;
        }
        let power = self.random.percent(50);
        self.stop_at_rest(host, power);
        let this = &mut self.hosts[host];
        let random = &mut self.random;
        let Some((any_segment, _)) = written_segment(&this.disk, 1, random) else { return };
        let (segment, begin, end) =
            sometimes_last_batch(&this.disk, random).unwrap_or((any_segment, 0, self.plan.segment_bytes));
        let truncates = random.percent(25);
        let at = if truncates {
            this.disk.truncate_file(&segment, random)
        } else {
            this.disk.corrupt_sector(&segment, begin, end, random)
        };
        if let Some(at) = at {
            remove_index(&this.disk, &segment);
            this.is_damaged = true;
            self.counters.add(Kind::LogCorrupted);
            self.trace.line(self.now, format_args!("{}: {segment} is damaged at byte {at}", this.name));
        }
    }
}
