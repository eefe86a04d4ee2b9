//! The case that a run tests, drawn from its seed.

use lockstep_types::FaultModel;

use crate::random::Random;
use crate::{Micros, SECOND};

pub(super) const MILLISECOND: Micros = 1_000;

/// The parameters of one run. Timeouts and limits are those of production.
#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    pub model: FaultModel,
    pub voters: usize,
    /// The mean interval between two requests.
    pub request_interval: Micros,
    pub case: Case,
}

/// What happens once the service runs.
#[derive(Clone, Copy, Debug)]
pub(super) enum Case {
    /// One replica has a fault for the rest of the run.
    Degraded(Fault, Role),
    /// All followers execute at a third of the leader's speed under full load. The leader is then killed.
    SlowFollowers,
    /// Each leader is frozen for a while longer than a failover may take.
    RepeatedFreezes,
    /// Whichever replica leads is stopped for most of the time, so a hand-over does not help.
    OverloadedLeaders,
    /// Two links of a Byzantine service are cut: one of the leader, and one between two other voters.
    TwoCutLinks,
    /// Nothing fails, and each block takes this long on every replica.
    SlowBlocks(Micros),
    /// Nothing fails, and all links have this round trip.
    Distant(Micros),
    /// Nothing fails, and the links of the first leader have this round trip.
    LeaderInDistantSite(Micros),
}

/// The way in which a replica is degraded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// Each write takes this long.
    SlowDisk(Micros),
    HungDisk,
    /// Each block takes this long.
    SlowExecution(Micros),
    HungExecution,
    /// The replica restarts, and needs longer than the rest of the run to execute its log again.
    LongReplay,
    Freeze,
    /// The process is stopped for this long in each half second.
    ShortFreezes(Micros),
    /// Messages take this much longer.
    SlowLink(Micros, Direction),
    /// Messages to the first leader take this much longer.
    SlowLinkToLeader(Micros),
    /// Messages to or from all peers are lost.
    OneWayLinks(Direction),
    /// Messages to or from one peer are lost. That is the leader, unless the degraded replica leads.
    OneWayLink(Direction),
}

/// A direction, as the degraded replica sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    Outgoing,
    Incoming,
}

/// The role of the degraded replica when its fault begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Leader,
    Follower,
    /// It is the leader's successor in the order of slots. The leader leaves this long after the fault has begun.
    NextLeader(Departure, Micros),
}

/// The way in which a leader leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Departure {
    HandOver,
    /// An admin asks for a transfer to the degraded replica.
    TransferToDegraded,
    Kill,
    /// It is killed, and starts again at once.
    Restart,
}

impl Plan {
    pub fn draw(random: &mut Random) -> Self {
        let (model, voters) = random.pick(&[
            (FaultModel::Crash, 3),
            (FaultModel::Crash, 3),
            (FaultModel::Crash, 5),
            (FaultModel::Byzantine, 4),
        ]);
        let case = match random.below(23) {
            0 if model == FaultModel::Crash => Case::SlowFollowers,
            0 => Case::TwoCutLinks,
            1 => Case::RepeatedFreezes,
            2 => Case::OverloadedLeaders,
            3 => Case::Distant(random.pick(&[60, 300, 600]) * MILLISECOND),
            4 => Case::LeaderInDistantSite(random.pick(&[70, 150, 300]) * MILLISECOND),
            5 => Case::SlowBlocks(random.pick(&[120, 700]) * MILLISECOND),
            6 if model == FaultModel::Crash => {
                let delay = random.pick(&[800, 1_500, 5_000]) * MILLISECOND;
                Case::Degraded(Fault::SlowLinkToLeader(delay), Role::Follower)
            }
            _ => {
                let fault = Fault::draw(random);
                // Without the leader, the degraded replica may be part of every quorum.
                let survives_leader =
                    model.tolerated(voters) > 1 || (model == FaultModel::Crash && fault.spares_votes());
                Case::Degraded(fault, Role::draw(fault, survives_leader, random))
            }
        };
        let request_interval = match case {
            Case::SlowFollowers => 50 * MILLISECOND,
            _ => random.pick(&[30, 100, 200]) * MILLISECOND,
        };
        Plan { model, voters, request_interval, case }
    }
}

impl Fault {
    fn draw(random: &mut Random) -> Self {
        let delay = random.pick(&[150, 400, 800, 1_500]) * MILLISECOND;
        let stopped = random.pick(&[250, 450]) * MILLISECOND;
        let direction = random.pick(&[Direction::Outgoing, Direction::Incoming]);
        random.pick(&[
            Fault::SlowDisk(delay),
            Fault::HungDisk,
            Fault::SlowExecution(delay),
            Fault::HungExecution,
            Fault::LongReplay,
            Fault::Freeze,
            Fault::ShortFreezes(stopped),
            Fault::SlowLink(delay, direction),
            Fault::SlowLink(delay, direction),
            Fault::OneWayLinks(direction),
            Fault::OneWayLink(direction),
        ])
    }

    /// Returns the time after which latency must be normal again.
    pub fn recovery_time(self) -> Micros {
        match self {
            Fault::SlowLink(..) | Fault::SlowLinkToLeader(_) => 15 * SECOND,
            _ => 5 * SECOND,
        }
    }

    /// Returns whether a replica of the crash model still stores blocks and votes promptly.
    fn spares_votes(self) -> bool {
        matches!(self, Fault::SlowExecution(_) | Fault::HungExecution | Fault::LongReplay)
    }

    /// Returns whether the replica can delay the election after its leader has restarted and nominated it.
    pub fn may_delay_nomination(self) -> bool {
        // It passes a nomination on only if it cannot serve, and needs its disk and its links for that.
        !self.rules_out_leading() || matches!(self, Fault::SlowDisk(_) | Fault::SlowLink(..))
    }

    /// Returns whether the replica could not answer a request within a second if it led.
    pub fn rules_out_leading(self) -> bool {
        match self {
            Fault::HungExecution | Fault::LongReplay | Fault::HungDisk | Fault::Freeze => true,
            Fault::SlowDisk(delay) | Fault::SlowExecution(delay) | Fault::SlowLink(delay, _) => delay > SECOND,
            Fault::ShortFreezes(_) | Fault::SlowLinkToLeader(_) | Fault::OneWayLinks(_) | Fault::OneWayLink(_) => false,
        }
    }
}

impl Role {
    fn draw(fault: Fault, survives_leader: bool, random: &mut Random) -> Self {
        let mut departures = vec![Departure::HandOver, Departure::Restart];
        if survives_leader {
            departures.push(Departure::Kill);
        }
        if fault.rules_out_leading() {
            departures.push(Departure::TransferToDegraded);
        }
        let departure = random.pick(&departures);
        let delay = if random.percent(50) { random.below(SECOND) } else { fault.recovery_time() };
        let next_leader = Role::NextLeader(departure, delay);
        random.pick(&[Role::Leader, Role::Leader, Role::Follower, next_leader, next_leader])
    }
}
