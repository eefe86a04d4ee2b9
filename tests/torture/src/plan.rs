//! Which faults come, one after the other: drawn from a seed alone, so that the same seed brings the same ones.

use std::fmt;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::network::Garble;

/// Whom a fault is aimed at: what a replica is when it comes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Whom {
    Leader,
    /// The first or the second one that follows.
    Follower(usize),
}

/// What is done to a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// SIGKILL.
    Kill(Whom),
    /// SIGKILL, and once more so long after the next start: in the middle of reading its log, perhaps.
    KillTwice(Whom, Duration),
    /// SIGKILL to all at once.
    KillAll,
    /// SIGSTOP, and SIGCONT after this time.
    Pause(Whom, Duration),
    /// Nothing passes between it and the others.
    Isolate(Whom, Duration),
    /// It hears nobody, and is heard.
    Deafen(Whom, Duration),
    /// Nobody hears it, and it hears all.
    Mute(Whom, Duration),
    /// The leader and one follower are parted; the third one reaches both.
    Part(usize, Duration),
    /// All that replicas send each other is late.
    Delay { by: Duration, lasts: Duration },
    /// All connections between replicas are reset.
    Reset,
    /// In each direction between two replicas, what is sent next is garbled.
    Garble(Garble),
    /// Its disk has no room left.
    FillDisk(Whom, Duration),
    /// Its disk fails; it ends by itself, and starts again on what was written.
    BreakDisk(Whom),
    /// Its power is cut: what the kernel had not written to its disk is gone.
    CutPower(Whom),
    /// The power of all is cut at once.
    CutAllPower,
    /// Its cable is pulled: neither replicas nor clients reach it, and nobody is told.
    Unplug(Whom, Duration),
    /// SIGKILL, and one bit of its files is another one at the next start.
    Rot(Whom),
}

impl Fault {
    /// What it is counted as.
    pub(crate) fn kind(self) -> &'static str {
        match self {
            Fault::Kill(Whom::Leader) => "leader killed",
            Fault::Kill(Whom::Follower(_)) => "follower killed",
            Fault::KillTwice(..) => "killed again while starting",
            Fault::KillAll => "all killed",
            Fault::Pause(Whom::Leader, _) => "leader paused",
            Fault::Pause(Whom::Follower(_), _) => "follower paused",
            Fault::Isolate(..) => "isolated",
            Fault::Deafen(..) | Fault::Mute(..) => "cut one way",
            Fault::Part(..) => "one link cut",
            Fault::Delay { .. } => "links slow",
            Fault::Reset => "links reset",
            Fault::Garble(Garble::Flip) => "bits flipped on all links",
            Fault::Garble(Garble::Lose) => "bytes lost on all links",
            Fault::Garble(Garble::Repeat) => "bytes repeated on all links",
            Fault::FillDisk(..) => "disk full",
            Fault::BreakDisk(_) => "disk broken",
            Fault::CutPower(_) => "power cut",
            Fault::CutAllPower => "power of all cut",
            Fault::Unplug(..) => "cable pulled",
            Fault::Rot(_) => "killed, a file damaged",
        }
    }

    /// Whether replicas are killed: such a cycle is one of those that are counted.
    pub(crate) fn kills(self) -> bool {
        match self {
            Fault::Kill(_)
            | Fault::KillTwice(..)
            | Fault::KillAll
            | Fault::CutPower(_)
            | Fault::CutAllPower
            | Fault::Rot(_) => true,
            Fault::Pause(..)
            | Fault::Isolate(..)
            | Fault::Deafen(..)
            | Fault::Mute(..)
            | Fault::Part(..)
            | Fault::Delay { .. }
            | Fault::Reset
            | Fault::Garble(_)
            | Fault::FillDisk(..)
            | Fault::BreakDisk(_)
            | Fault::Unplug(..) => false,
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// The faults of one group, without end.
pub(crate) struct Plan {
    random: StdRng,
    /// Whether there are disks that may be harmed, and cables.
    own_namespaces: bool,
}

impl Plan {
    /// The plan of a group, by its number, in the run of this seed.
    pub(crate) fn new(seed: u64, group: u8, own_namespaces: bool) -> Self {
        // Far apart, so that a run of the next seed has other groups.
        let random = StdRng::seed_from_u64(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15).wrapping_add(u64::from(group)));
        Plan { random, own_namespaces }
    }

    fn whom(&mut self) -> Whom {
        match self.random.random_range(0..4) {
            0 => Whom::Follower(0),
            1 => Whom::Follower(1),
            _ => Whom::Leader,
        }
    }

    fn millis(&mut self, least: u64, most: u64) -> Duration {
        Duration::from_millis(self.random.random_range(least..=most))
    }
}

impl Iterator for Plan {
    type Item = Fault;

    fn next(&mut self) -> Option<Fault> {
        // Each draw is made whether it is used or not: what one fault needs changes none of the next.
        let (kind, whom, short, long) =
            (self.random.random_range(0..100), self.whom(), self.millis(0, 300), self.millis(100, 1500));
        Some(match kind {
            0..10 if self.own_namespaces => Fault::CutPower(whom),
            0..40 => Fault::Kill(Whom::Leader),
            40..50 => Fault::Kill(Whom::Follower(kind % 2)),
            50..60 => Fault::KillTwice(whom, short),
            60..64 if self.own_namespaces => Fault::CutAllPower,
            60..67 => Fault::KillAll,
            67..70 => Fault::Rot(whom),
            70..75 => Fault::Pause(whom, long),
            75..79 if self.own_namespaces => Fault::Unplug(whom, long),
            75..82 => Fault::Isolate(whom, long),
            82..84 => Fault::Deafen(whom, long),
            84..86 => Fault::Mute(whom, long),
            86..89 => Fault::Part(kind % 2, long),
            89..92 => Fault::Delay { by: short / 10, lasts: long },
            92..94 => Fault::Reset,
            94..97 => Fault::Garble([Garble::Flip, Garble::Lose, Garble::Repeat][kind % 3]),
            97 if self.own_namespaces => Fault::BreakDisk(whom),
            _ if self.own_namespaces => Fault::FillDisk(whom, long),
            _ => Fault::KillAll,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn drawn(seed: u64, group: u8) -> Vec<Fault> {
        Plan::new(seed, group, true).take(1000).collect()
    }

    #[test]
    fn same_seed_brings_the_same_faults_and_another_one_others() {
        assert_eq!(drawn(7, 1), drawn(7, 1));
        assert_ne!(drawn(7, 1), drawn(8, 1));
        assert_ne!(drawn(7, 1), drawn(7, 2));
    }

    #[test]
    fn all_kinds_of_faults_are_drawn() {
        let kinds: BTreeSet<&str> = drawn(1, 1).into_iter().map(Fault::kind).collect();
        assert_eq!(kinds.len(), 20, "{kinds:?}");
    }
}
