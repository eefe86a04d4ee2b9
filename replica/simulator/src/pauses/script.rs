//! The events of each case, and the pauses and the changes of leader that they excuse.

use lockstep_engine::{Bottleneck, Event as EngineEvent};
use lockstep_types::{FaultModel, Height};

use super::plan::{Case, Departure, Direction, Fault, MILLISECOND, Role};
use super::replicas::FOREVER;
use super::{Event, World};
use crate::checkers::{Violation, require, slot};
use crate::counters::Kind;
use crate::{Micros, SECOND};

/// The time from the start until the case begins, on a fast network.
const WARM_UP: Micros = 4 * SECOND;
/// The time for which latency is checked after the last excused pause.
const OBSERVATION: Micros = 5 * SECOND;
/// The longest failover, once the replicas know which of them is degraded.
const FAILOVER: Micros = 2 * SECOND;
/// The longest failover after a freeze.
const FREEZE_FAILOVER: Micros = 700 * MILLISECOND;
/// The length of a freeze. Requests after the failover must succeed while it lasts.
const FREEZE: Micros = FREEZE_FAILOVER + 500 * MILLISECOND;
/// The longest time without any success while all followers, or whichever replica leads, are slow.
const SLOW_SILENCE: Micros = 3 * SECOND;
/// The number of leaders that [`Case::RepeatedFreezes`] freezes.
const FREEZES: u32 = 8;
/// The duration of the cases that have no single degraded replica.
const LONG_CASE: Micros = 30 * SECOND;
/// The time that a block takes on the leader in [`Case::SlowFollowers`].
const LEADER_BLOCK_TIME: Micros = 50 * MILLISECOND;

/// An event of a case.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Begin,
    LeaderLeaves(Departure),
    Start(usize),
    /// The leader is frozen, and so are this many more after it.
    FreezeLeader(u32),
    /// The fault of [`Case::OverloadedLeaders`] moves to the current leader.
    OverloadLeader,
}

impl World {
    pub(super) fn start_service(&mut self) {
        let mut warm_up = WARM_UP;
        match self.plan.case {
            Case::Distant(round_trip) => {
                self.hosts.iter_mut().for_each(|host| host.round_trip = round_trip);
                warm_up += 20 * round_trip;
            }
            Case::LeaderInDistantSite(round_trip) => {
                self.hosts[0].round_trip = round_trip;
                warm_up += 20 * round_trip;
            }
            _ => {}
        }
        self.checker.excuse(self.now + warm_up, 0);
        for host in 0..self.hosts.len() {
            let delay = self.random.below(100 * MILLISECOND);
            self.after(delay, Event::Step(Step::Start(host)));
        }
        self.after(warm_up / 2, Event::Request);
        self.after(warm_up, Event::Step(Step::Begin));
    }

    pub(super) fn take_step(&mut self, step: Step) -> Result<(), Violation> {
        self.trace.line(self.now, format_args!("{step:?}"));
        match step {
            Step::Begin => self.begin()?,
            Step::LeaderLeaves(departure) => self.remove_leader(departure)?,
            Step::Start(host) => self.start(host)?,
            Step::FreezeLeader(remaining) => self.freeze_leader(remaining)?,
            Step::OverloadLeader => {
                let leader = self.leader()?;
                self.hosts.iter_mut().for_each(|host| host.fault = None);
                self.hosts[leader].fault = Some(Fault::ShortFreezes(250 * MILLISECOND));
                self.after(100 * MILLISECOND, Event::Step(step));
            }
        }
        Ok(())
    }

    fn leader(&self) -> Result<usize, Violation> {
        let leader = self.checker.leader();
        require!(leader.is_some(), "progress", "the service has not started");
        Ok(leader.map_or(0, |leader| leader.get() as usize - 1))
    }

    /// Excuses a pause, and lets the run continue until the time after it has been observed.
    fn excuse(&mut self, pause: Micros, leader_changes: usize) {
        self.checker.excuse(self.now + pause, leader_changes);
        self.ends_at = self.checker.excused_until() + OBSERVATION;
    }

    fn begin(&mut self) -> Result<(), Violation> {
        let leader = self.leader()?;
        match self.plan.case {
            Case::Degraded(fault, role) => self.degrade(leader, fault, role),
            Case::SlowFollowers => {
                self.counters.add(Kind::SlowFollowers);
                self.hosts.iter_mut().for_each(|host| host.slow_block_time = 3 * LEADER_BLOCK_TIME);
                self.hosts[leader].slow_block_time = LEADER_BLOCK_TIME;
                self.excuse(LONG_CASE, 0);
                self.checker.limit_silence(self.now, SLOW_SILENCE);
                self.after(LONG_CASE, Event::Step(Step::LeaderLeaves(Departure::Kill)));
            }
            Case::RepeatedFreezes => self.freeze_leader(FREEZES - 1)?,
            Case::OverloadedLeaders => {
                // Each voter may find out that it does no better, and once more a minute later.
                self.checker.excuse(FOREVER, 2 * self.hosts.len());
                self.checker.limit_silence(self.now, SLOW_SILENCE);
                self.ends_at = self.now + 3 * LONG_CASE;
                self.take_step(Step::OverloadLeader)?;
            }
            Case::TwoCutLinks => {
                let [second, third, fourth] = [1, 2, 3].map(|offset| (leader + offset) % self.hosts.len());
                self.cut.extend([(leader, second), (second, leader), (third, fourth), (fourth, third)]);
                // Until the broken links are known, a height can take several rounds, and get another builder.
                let recovery_time = Fault::OneWayLink(Direction::Outgoing).recovery_time();
                self.diagnosed_by = self.now + recovery_time;
                self.excuse(recovery_time, 2);
            }
            Case::SlowBlocks(time) => {
                self.hosts.iter_mut().for_each(|host| host.slow_block_time = time);
                self.ends_at = self.now + LONG_CASE / 2;
            }
            Case::Distant(_) => self.ends_at = self.now + LONG_CASE / 2,
            Case::LeaderInDistantSite(round_trip) => {
                if leader != 0 && self.plan.model == FaultModel::Crash {
                    self.in_process(0, leader, EngineEvent::HandOver(Some(slot(0))));
                    self.excuse(FAILOVER + 4 * round_trip, 1);
                }
                self.ends_at = self.now + LONG_CASE / 2;
            }
        }
        Ok(())
    }

    fn degrade(&mut self, leader: usize, fault: Fault, role: Role) {
        let voters = self.hosts.len();
        let successor = (leader + 1) % voters;
        let (host, kind) = match role {
            Role::Leader => (leader, Kind::DegradedLeader),
            Role::Follower => ((leader + 2) % voters, Kind::DegradedFollower),
            Role::NextLeader(..) => (successor, Kind::DegradedNextLeader),
        };
        self.counters.add(kind);
        self.trace.line(self.now, format_args!("{} has the fault {fault:?}", slot(host)));
        self.hosts[host].fault = Some(fault);
        self.checker.release(slot(host));
        match fault {
            Fault::Freeze => self.hosts[host].frozen_until = FOREVER,
            Fault::OneWayLinks(direction) => (0..voters).for_each(|peer| self.cut_link(host, peer, direction)),
            Fault::OneWayLink(direction) if host == leader => self.cut_link(host, successor, direction),
            Fault::OneWayLink(direction) => self.cut_link(host, leader, direction),
            Fault::SlowLinkToLeader(delay) => _ = self.delayed.insert((host, leader), delay),
            Fault::LongReplay => self.restart(host),
            _ => {}
        }
        match role {
            Role::Leader => self.excuse(fault.recovery_time(), 1),
            // Byzantine voters that lack a ballot wait for it until the broken link is known.
            _ if matches!(fault, Fault::OneWayLink(_)) && self.plan.model == FaultModel::Byzantine => {
                self.excuse(FAILOVER, 0);
            }
            // Otherwise the healthy replicas must not notice the fault of a follower at all.
            Role::Follower | Role::NextLeader(..) => self.excuse(0, 0),
        }
        self.diagnosed_by = self.now + fault.recovery_time();
        self.ends_at = self.diagnosed_by + OBSERVATION;
        if let Role::NextLeader(departure, delay) = role {
            self.after(delay, Event::Step(Step::LeaderLeaves(departure)));
        }
    }

    fn cut_link(&mut self, host: usize, peer: usize, direction: Direction) {
        self.cut.insert(if direction == Direction::Outgoing { (host, peer) } else { (peer, host) });
    }

    fn restart(&mut self, host: usize) {
        self.kill(host);
        let downtime = self.random.between(MILLISECOND, 100 * MILLISECOND);
        self.after(downtime, Event::Step(Step::Start(host)));
    }

    fn remove_leader(&mut self, departure: Departure) -> Result<(), Violation> {
        let leader = self.leader()?;
        let degraded = self.hosts.iter().position(|host| host.fault.is_some());
        match departure {
            Departure::HandOver => self.in_process(0, leader, EngineEvent::HandOver(None)),
            Departure::TransferToDegraded => self.in_process(0, leader, EngineEvent::HandOver(degraded.map(slot))),
            Departure::Kill => self.kill(leader),
            Departure::Restart => self.restart(leader),
        }
        if !self.cut.is_empty() {
            // A broken link can now separate another replica from the leader.
            self.diagnosed_by = self.diagnosed_by.max(self.now + 2 * FAILOVER);
        }
        match self.plan.case {
            // The fault is too new to be known, so the degraded replica may lead for a while.
            Case::Degraded(fault, Role::NextLeader(_, delay)) if delay < fault.recovery_time() => {
                self.excuse(fault.recovery_time(), 2);
            }
            Case::Degraded(fault, _) if departure == Departure::Restart && fault.may_delay_nomination() => {
                self.excuse(fault.recovery_time(), 2);
            }
            Case::Degraded(fault, _) => {
                // A replica with one broken link reaches a quorum as well as any other.
                let can_lead = matches!(fault, Fault::OneWayLink(_));
                self.checker.barred = if can_lead { None } else { degraded.map(slot) };
                self.excuse(FAILOVER, 1);
            }
            _ => {
                // New blocks are quick, so that latency shows when the backlog of slow ones is gone.
                self.slow_blocks_end = self.last_committed();
                self.excuse(FAILOVER, 1);
            }
        }
        Ok(())
    }

    fn last_committed(&self) -> Height {
        let statuses = self.hosts.iter().filter_map(|host| host.status(self.now));
        statuses.map(|status| status.committed).max().unwrap_or_default()
    }

    fn freeze_leader(&mut self, remaining: u32) -> Result<(), Violation> {
        let leader = self.leader()?;
        self.counters.add(Kind::Pause);
        self.checker.release(slot(leader));
        self.hosts[leader].frozen_until = self.now + FREEZE;
        self.excuse(FREEZE_FAILOVER, 1);
        if let Some(remaining) = remaining.checked_sub(1) {
            self.after(FREEZE + 200 * MILLISECOND, Event::Step(Step::FreezeLeader(remaining)));
        }
        Ok(())
    }

    /// Checks that a degraded replica gives a sign of its fault, and that no other replica does.
    fn check_diagnosis(&self) -> Result<(), Violation> {
        const PROPERTY: &str = "the status names the cause";
        // The others may have to wait for a degraded replica once a second one is down.
        let is_complete = self.hosts.iter().all(|host| host.status(self.now).is_some());
        for (index, host) in self.hosts.iter().enumerate() {
            let Some(status) = host.status(self.now) else { continue };
            if !is_complete {
                continue;
            }
            let found = status.degradation.map(|degradation| degradation.bottleneck);
            let expected = match host.fault {
                Some(Fault::SlowDisk(_) | Fault::HungDisk) => Some(Bottleneck::Disk),
                Some(Fault::SlowExecution(_) | Fault::HungExecution) => Some(Bottleneck::Execution),
                Some(Fault::ShortFreezes(_)) => Some(Bottleneck::Process),
                Some(Fault::SlowLink(..) | Fault::SlowLinkToLeader(_)) => Some(Bottleneck::Link),
                Some(Fault::LongReplay | Fault::OneWayLinks(_)) => {
                    require!(status.not_ready.is_some(), PROPERTY, "{} is ready", slot(index));
                    continue;
                }
                Some(Fault::Freeze | Fault::OneWayLink(_)) => continue,
                None => None,
            };
            require!(found == expected, PROPERTY, "{} reports {:?}", slot(index), status.degradation);
        }
        Ok(())
    }

    /// Checks the diagnosis, and that the run has tested something.
    pub(super) fn check_end(&mut self) -> Result<(), Violation> {
        if matches!(self.plan.case, Case::OverloadedLeaders) {
            return Ok(());
        }
        if !matches!(self.plan.case, Case::RepeatedFreezes) {
            self.check_diagnosis()?;
        }
        require!(self.checker.served > 0, "progress", "no request was served");
        self.counters.add_many(Kind::Committed, self.checker.served);
        Ok(())
    }
}
