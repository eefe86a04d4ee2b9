//! What a replica tells its peers about its speed, and what it concludes from theirs.

use std::fmt;

use lockstep_types::{Configuration, Height, Slot};

/// A replica's recent delays in microseconds. Each [`Probe`](crate::Probe) carries them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HealthReport {
    /// The longest time that a log record has waited for the disk.
    pub disk: u64,
    /// The longest time that a committed block has waited for its execution.
    pub execution: u64,
    /// The longest time by which the consensus thread has missed a timer.
    pub process: u64,
    /// The longest round trip to a quorum.
    pub link: u64,
    /// The delay that clients should expect if the replica led now. Zero unless it is noticeable.
    pub handicap: u64,
    /// The last applied block.
    pub applied: Height,
    /// The time that the execution of a block takes, or zero if blocks do not wait noticeably. `None` if the leader
    /// should not wait for this replica, because it is rebuilding its state or cannot execute.
    pub block_time: Option<u64>,
    /// The voters whose probes do not arrive.
    pub unheard: VoterSet,
    /// The time in which a MiB arrives from a quorum without the leader. `None` unless that has been tested recently.
    pub mib_time: Option<u64>,
}

/// A set of voters, with one bit for each in the order of their slots. Around a membership change, two replicas may
/// read it differently for a moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VoterSet(pub u32);

impl VoterSet {
    pub(crate) fn select(config: &Configuration, is_selected: impl Fn(Slot) -> bool) -> Self {
        let mut bits = 0;
        for (bit, voter) in (0..u32::BITS).zip(config.voters().keys()) {
            if is_selected(*voter) {
                bits |= 1 << bit;
            }
        }
        VoterSet(bits)
    }

    /// Iterates over the voters of `config` that are in the set.
    pub(crate) fn among(self, config: &Configuration) -> impl Iterator<Item = Slot> {
        let numbered = (0..u32::BITS).zip(config.voters().keys());
        numbered.filter(move |(bit, _)| self.0 & (1 << bit) != 0).map(|(_, voter)| *voter)
    }
}

impl HealthReport {
    pub(super) fn delay(&self, bottleneck: Bottleneck) -> u64 {
        match bottleneck {
            Bottleneck::Disk => self.disk,
            Bottleneck::Execution => self.execution,
            Bottleneck::Process => self.process,
            Bottleneck::Link => self.link,
        }
    }
}

/// The part of a replica that is slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bottleneck {
    /// Writes to the log.
    Disk,
    /// The execution of blocks.
    Execution,
    /// The whole process, which is stopped again and again.
    Process,
    /// The links to the other voters.
    Link,
}

/// A lasting delay that other voters do not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Degradation {
    /// What is slow.
    pub bottleneck: Bottleneck,
    /// The delay in microseconds.
    pub delay: u64,
    /// The same delay on a quick voter.
    pub peer_delay: u64,
    /// Whether the delay is so long that clients had better use another replica.
    pub is_severe: bool,
}

/// Tools print the text after the name of the replica.
impl fmt::Display for Degradation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let delay = self.delay / 1_000;
        match self.bottleneck {
            Bottleneck::Disk => write!(f, "its disk needs {delay} ms for a write"),
            Bottleneck::Execution => write!(f, "executes blocks {delay} ms after their commit"),
            Bottleneck::Process => write!(f, "its process keeps stopping for {delay} ms"),
            Bottleneck::Link => write!(f, "its round trip to a quorum or to the leader takes {delay} ms"),
        }?;
        write!(f, ", compared with {} ms on another voter", self.peer_delay / 1_000)
    }
}
