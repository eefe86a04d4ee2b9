//! Fault injection: chooses when each planned fault occurs and which replica it hits.

use super::*;

impl World {
    /// Injects a fault and schedules the next one of its kind.
    pub(super) fn fault(&mut self, fault: Fault) -> Result<(), Violation> {
        if self.phase != Phase::Chaos {
            return Ok(());
        }
        let faults = &self.plan.faults;
        let mean = match fault {
            Fault::Partition => faults.partition,
            Fault::Crash => faults.crash,
            Fault::Blackout => faults.blackout,
            Fault::HandOver => faults.hand_over,
            Fault::Hang => faults.hang,
            Fault::Pause => faults.pause,
            Fault::WallJump => faults.wall_jump,
            Fault::ClientCrash => faults.client_crash,
            Fault::ClientCut => faults.client_cut,
            Fault::DiskLoss => faults.disk_loss,
            Fault::Restore => faults.restore,
            Fault::Reconfigure => faults.reconfigure,
            Fault::BitFlip => faults.bit_flip,
            Fault::Corruption => faults.corruption,
            Fault::DiskErrors => faults.disk_errors,
            Fault::Misread => faults.misread,
        };
        let next = self.random.around(mean.expect("only planned faults happen"));
        self.after(next, Event::Fault(fault));
        let victim = self.victim();
        match fault {
            // Half of the time, leave an existing partition in place. Otherwise few would last long enough for an
            // election.
            Fault::Partition if self.now < self.cut_until && self.random.percent(50) => {}
            Fault::Partition => self.partition(victim),
            Fault::Crash => {
                let power = self.random.percent(self.plan.power);
                self.crash(victim, power)?;
            }
            Fault::Blackout => {
                self.counters.add(Kind::Blackout);
                for replica in 0..self.hosts.len() {
                    self.crash(replica, true)?;
                }
            }
            Fault::HandOver if self.hosts[victim].paused_until[0] > self.now => {}
            Fault::HandOver => {
                let target = if self.random.percent(70) {
                    let successor = self.random.below(self.hosts.len() as u64) as usize;
                    Some(slot(successor))
                } else {
                    None
                };
                self.trace.line(self.now, format_args!("{} is asked to transfer leadership", slot(victim)));
                self.handle(victim, EngineEvent::HandOver(target))?;
            }
            Fault::Hang => {
                self.counters.add(Kind::DiskHang);
                let hangs = |replica: usize| self.hosts[replica].hangs_until > self.now;
                let another_hangs = (0..self.hosts.len()).any(|other| other != victim && hangs(other));
                self.count_if(another_hangs, Kind::TwoHung);
                self.trace.line(self.now, format_args!("disk of {} hangs", slot(victim)));
                self.hosts[victim].hangs_until = self.now + self.random.between(self.plan.second, 6 * self.plan.second);
            }
            Fault::Pause => {
                self.counters.add(Kind::Pause);
                let until = self.now + self.random.between(self.plan.second / 10, 4 * self.plan.second);
                self.trace.line(self.now, format_args!("{} is paused until {until}", slot(victim)));
                let stale_clock = self.local(victim);
                // Each source resumes at its own time, so the process meets their waiting events in any order.
                let paused_until = std::array::from_fn(|_| until + self.random.below(1_000));
                let resumes_at = *paused_until.iter().min().expect("there is at least one event source");
                // The replica process reads its clock after it has received its events, and leases rely on that.
                if self.plan.etcd.is_none() {
                    self.hosts[victim].stale_clock = (resumes_at, stale_clock);
                }
                self.hosts[victim].paused_until = paused_until;
            }
            Fault::WallJump => {
                self.counters.add(Kind::WallJump);
                self.hosts[victim].wall_ms = 1_800_000_000_000 + self.random.below(1_000_000);
            }
            Fault::DiskLoss => self.lose_disk(victim)?,
            Fault::Restore => self.restore(victim)?,
            Fault::Reconfigure => self.reconfigure(victim),
            Fault::BitFlip => self.flip_bit(victim)?,
            Fault::Corruption => self.corrupt(victim)?,
            Fault::DiskErrors => {
                if let State::Up { .. } = self.hosts[victim].state {
                    self.fail_disk(victim, CALLS);
                }
            }
            Fault::Misread => self.misread(victim)?,
            Fault::ClientCrash => {
                let client = self.random.below(self.clients.len() as u64) as usize;
                self.counters.add(Kind::ClientCrash);
                self.trace.line(self.now, format_args!("c{client} crashes"));
                self.clients[client].open.clear();
                self.new_client(client)?;
            }
            Fault::ClientCut => {
                let client = self.random.below(self.clients.len() as u64) as usize;
                self.counters.add(Kind::ClientCut);
                self.trace.line(self.now, format_args!("c{client} is partitioned from {}", slot(victim)));
                self.client_cut_until[client][victim] = self.now + self.random.around(self.plan.cut_time);
            }
        }
        Ok(())
    }

    /// Called for each snapshot chunk that is sent. Sometimes crashes one end of the transfer, or partitions the two.
    pub(super) fn break_transfer(&mut self, source: usize, receiver: usize) {
        let percent = self.plan.break_transfer;
        if self.phase != Phase::Chaos || percent == 0 || !self.random.percent(percent) {
            return;
        }
        match self.random.below(3) {
            0 => self.crash_soon(source, 100, Kind::SourceCrash),
            1 => self.crash_soon(receiver, 100, Kind::ReceiverCrash),
            _ => {
                self.counters.add(Kind::TransferCut);
                self.trace.line(self.now, format_args!("{} is partitioned from {}", slot(receiver), slot(source)));
                self.cut[source][receiver] = true;
                self.cut[receiver][source] = true;
                self.restore_links_later(self.cut_until);
            }
        }
    }

    /// Chooses the target of a fault: the leader, or any replica that has joined and still has its disk.
    pub(super) fn victim(&mut self) -> usize {
        let leader = (0..self.hosts.len())
            .filter(|replica| self.hosts[*replica].role == RoleName::Leader)
            .max_by_key(|replica| self.hosts[*replica].view);
        match leader {
            Some(leader) if self.random.percent(self.plan.target_leader) => leader,
            _ => {
                let lives = |replica: &usize| matches!(self.hosts[*replica].stage, Stage::Member | Stage::Removed);
                let living: Vec<usize> = (0..self.hosts.len()).filter(lives).collect();
                self.random.pick(&living)
            }
        }
    }

    /// Replaces the current partition with a random one around `victim`.
    pub(super) fn partition(&mut self, victim: usize) {
        let count = self.hosts.len();
        self.restore_links();
        let others: Vec<usize> = (0..count).filter(|replica| *replica != victim).collect();
        let peer = self.random.pick(&others);
        let kind = self.random.below(8);
        // A replica is never cut off from itself.
        let mut cut = |from: usize, to: usize| self.cut[from][to] = from != to;
        match kind {
            0 => {
                // The victim is isolated.
                for other in &others {
                    cut(victim, *other);
                    cut(*other, victim);
                }
            }
            // The victim cannot send, or cannot receive.
            1 => others.iter().for_each(|other| cut(victim, *other)),
            2 => others.iter().for_each(|other| cut(*other, victim)),
            // One link fails in one direction.
            3 => cut(victim, peer),
            4 => cut(peer, victim),
            5 => {
                // Only the victim's links work, so the other replicas cannot reach each other.
                for from in &others {
                    others.iter().for_each(|to| cut(*from, *to));
                }
            }
            6 => {
                // The victim reaches one peer only.
                for other in others.iter().filter(|other| **other != peer) {
                    cut(victim, *other);
                    cut(*other, victim);
                }
            }
            _ => {
                // The victim and one peer are separated from the rest.
                for other in others.iter().filter(|other| **other != peer) {
                    for inside in [victim, peer] {
                        cut(inside, *other);
                        cut(*other, inside);
                    }
                }
            }
        }
        self.counters.add(if matches!(kind, 1..=4) { Kind::OneWayCut } else { Kind::Partition });
        self.trace.line(self.now, format_args!("partition {kind} around {}", slot(victim)));
        self.restore_links_later(self.now);
    }

    /// Schedules the end of a partition that begins now, no sooner than `earliest`.
    pub(super) fn restore_links_later(&mut self, earliest: Micros) {
        let duration = self.random.around(self.plan.cut_time);
        self.cut_until = earliest.max(self.now + duration);
        self.at(self.cut_until, Event::RestoreLinks);
    }
}
