//! The sequence of faults. It depends only on the seed, so the same seed gives the same faults.

use std::fmt;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::network::Garble;
use crate::service::Service;

/// The target of a fault, by its role at the time of the fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    Leader,
    /// The first or the second follower.
    Follower(usize),
}

/// A fault to inject into a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// SIGKILL.
    Kill(Target),
    /// SIGKILL, and another one this long after the restart, possibly while the replica reads its log.
    KillTwice(Target, Duration),
    /// SIGKILL to all replicas at once.
    KillAll,
    /// SIGSTOP, and SIGCONT after this time.
    Pause(Target, Duration),
    /// The replica is partitioned from its peers in both directions.
    Isolate(Target, Duration),
    /// The replica's inbound peer traffic is blocked.
    BlockInbound(Target, Duration),
    /// The replica's outbound peer traffic is blocked.
    BlockOutbound(Target, Duration),
    /// The link between the leader and one follower is cut. The third replica reaches both.
    CutLink(usize, Duration),
    /// All peer traffic is delayed.
    Delay { by: Duration, lasts: Duration },
    /// All connections between replicas are reset.
    Reset,
    /// The next chunk in each direction of each link is corrupted.
    Garble(Garble),
    /// The replica's disk is full.
    FillDisk(Target, Duration),
    /// The replica's disk fails. The replica exits by itself and restarts on what the disk kept.
    BreakDisk(Target),
    /// The replica loses power, and with it the data that the kernel had not written.
    CutPower(Target),
    /// All replicas lose power at once.
    CutAllPower,
    /// The replica's cable is pulled, so that packets of peers and clients are dropped silently.
    Unplug(Target, Duration),
    /// SIGKILL, and one bit of the replica's files is flipped before the restart.
    CorruptFile(Target),
    /// The same for all replicas at once. Only the target's bit may be near the end of its log.
    CorruptAll(Target),
    /// SIGKILL to all replicas, which then start this far apart, beginning with the target. The first has no quorum.
    StaggeredStart(Target, Duration),
    /// SIGTERM and a restart for each replica in turn, this far apart, whether or not the previous one is ready.
    RollingRestart(Target, Duration),
    /// The replica loses its data, and a new member takes its place. After the given time, another replica is killed
    /// and restarted, possibly in the middle of a membership change.
    Replace(Target, Duration),
    /// The running replica is removed from the members, and joins again without its data.
    Rejoin(Target),
    /// One of the guests is activated, and the target is killed after the given time.
    Upgrade { guest: usize, target: Target, after: Duration },
    /// SIGKILL to the gateway.
    KillGateway,
}

impl Fault {
    /// Returns the name under which the fault is counted. It is also the key in `tests/tally/torture.tsv`.
    pub(crate) fn kind(self) -> &'static str {
        match self {
            Fault::Kill(Target::Leader) => "leader killed",
            Fault::Kill(Target::Follower(_)) => "follower killed",
            Fault::KillTwice(..) => "killed again while starting",
            Fault::KillAll => "all killed",
            Fault::Pause(Target::Leader, _) => "leader paused",
            Fault::Pause(Target::Follower(_), _) => "follower paused",
            Fault::Isolate(..) => "replica isolated",
            Fault::BlockInbound(..) | Fault::BlockOutbound(..) => "one-way partition",
            Fault::CutLink(..) => "one link partitioned",
            Fault::Delay { .. } => "links slow",
            Fault::Reset => "links reset",
            Fault::Garble(Garble::Flip) => "bits flipped on all links",
            Fault::Garble(Garble::Lose) => "bytes lost on all links",
            Fault::Garble(Garble::Repeat) => "bytes repeated on all links",
            Fault::FillDisk(..) => "disk full",
            Fault::BreakDisk(_) => "disk failed",
            Fault::CutPower(_) => "power cut",
            Fault::CutAllPower => "power cut of all replicas",
            Fault::Unplug(..) => "cable pulled",
            Fault::CorruptFile(_) => "killed and a file corrupted",
            Fault::CorruptAll(_) => "all killed and a file of each corrupted",
            Fault::StaggeredStart(..) => "all killed and started one by one",
            Fault::RollingRestart(..) => "rolling restart",
            Fault::Replace(..) => "lost member replaced",
            Fault::Rejoin(_) => "member removed and added",
            Fault::Upgrade { .. } => "killed during a code upgrade",
            Fault::KillGateway => "gateway killed",
        }
    }

    /// Returns whether the fault kills a replica, and so counts as a kill cycle.
    pub(crate) fn kills(self) -> bool {
        match self {
            Fault::Kill(_)
            | Fault::KillTwice(..)
            | Fault::KillAll
            | Fault::CutPower(_)
            | Fault::CutAllPower
            | Fault::CorruptFile(_)
            | Fault::CorruptAll(_)
            | Fault::StaggeredStart(..)
            | Fault::Replace(..)
            | Fault::Upgrade { .. } => true,
            Fault::Pause(..)
            | Fault::Isolate(..)
            | Fault::BlockInbound(..)
            | Fault::BlockOutbound(..)
            | Fault::CutLink(..)
            | Fault::Delay { .. }
            | Fault::Reset
            | Fault::Garble(_)
            | Fault::FillDisk(..)
            | Fault::BreakDisk(_)
            | Fault::Unplug(..)
            | Fault::RollingRestart(..)
            | Fault::Rejoin(_)
            | Fault::KillGateway => false,
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// The endless sequence of faults for one group.
pub(crate) struct Plan {
    random: StdRng,
    service: Service,
    /// Whether disk faults and pulled cables are available.
    own_namespaces: bool,
}

impl Plan {
    /// Creates the plan for one group of the run with this seed.
    pub(crate) fn new(seed: u64, group: u8, service: Service, own_namespaces: bool) -> Self {
        // Spread the seeds, so that consecutive seeds do not share group plans.
        let random = StdRng::seed_from_u64(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15).wrapping_add(u64::from(group)));
        Plan { random, service, own_namespaces }
    }

    fn target(&mut self) -> Target {
        match self.random.random_range(0..4) {
            0 => Target::Follower(0),
            1 => Target::Follower(1),
            _ => Target::Leader,
        }
    }

    fn millis(&mut self, least: u64, most: u64) -> Duration {
        Duration::from_millis(self.random.random_range(least..=most))
    }
}

impl Iterator for Plan {
    type Item = Fault;

    fn next(&mut self) -> Option<Fault> {
        // Draw every parameter even if it is unused, so that one fault's kind does not affect the later faults.
        let (kind, target, short, long) =
            (self.random.random_range(0..100), self.target(), self.millis(0, 300), self.millis(100, 1500));
        Some(match kind {
            0..10 if self.own_namespaces => Fault::CutPower(target),
            10..16 => Fault::StaggeredStart(target, long),
            16..20 => Fault::RollingRestart(target, short),
            // Three voters are too few for the Byzantine model.
            20..23 if self.service != Service::Byzantine => Fault::Rejoin(target),
            20..27 => Fault::Replace(target, short),
            // The second guest takes seconds to compile, so it runs less often.
            27..32 if self.service.has_guest() => {
                Fault::Upgrade { guest: usize::from(kind == 27), target, after: long }
            }
            32..35 if self.service == Service::Byzantine => Fault::KillGateway,
            35..40 => Fault::CorruptAll(target),
            0..35 => Fault::Kill(Target::Leader),
            40..50 => Fault::Kill(Target::Follower(kind % 2)),
            50..60 => Fault::KillTwice(target, short),
            60..64 if self.own_namespaces => Fault::CutAllPower,
            60..67 => Fault::KillAll,
            67..70 => Fault::CorruptFile(target),
            70..75 => Fault::Pause(target, long),
            75..79 if self.own_namespaces => Fault::Unplug(target, long),
            75..82 => Fault::Isolate(target, long),
            82..84 => Fault::BlockInbound(target, long),
            84..86 => Fault::BlockOutbound(target, long),
            86..89 => Fault::CutLink(kind % 2, long),
            89..92 => Fault::Delay { by: short / 10, lasts: long },
            92..94 => Fault::Reset,
            94..97 => Fault::Garble([Garble::Flip, Garble::Lose, Garble::Repeat][kind % 3]),
            97 if self.own_namespaces => Fault::BreakDisk(target),
            _ if self.own_namespaces => Fault::FillDisk(target, long),
            _ => Fault::KillAll,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn drawn(seed: u64, group: u8) -> Vec<Fault> {
        let plan = |service| Plan::new(seed, group, service, true).take(1000);
        plan(Service::Wasm).chain(plan(Service::Byzantine)).collect()
    }

    #[test]
    fn faults_depend_only_on_seed_and_group() {
        assert_eq!(drawn(7, 1), drawn(7, 1));
        assert_ne!(drawn(7, 1), drawn(8, 1));
        assert_ne!(drawn(7, 1), drawn(7, 2));
    }

    #[test]
    fn all_kinds_of_faults_are_drawn() {
        let kinds: BTreeSet<&str> = drawn(1, 1).into_iter().map(Fault::kind).collect();
        assert_eq!(kinds.len(), 27, "{kinds:?}");
    }
}
