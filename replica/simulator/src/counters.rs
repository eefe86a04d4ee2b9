//! What a run caused. A campaign in which a kind never happened proves nothing about it, and fails.

use std::fmt;

macro_rules! kinds {
    ($($name:ident $text:literal),* $(,)?) => {
        /// A kind of event worth causing.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[allow(missing_docs, reason = "each one's text says it")]
        pub enum Kind { $($name),* }

        impl Kind {
            /// All of them.
            pub const ALL: &[Kind] = &[$(Kind::$name),*];
        }

        impl fmt::Display for Kind {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(match self { $(Kind::$name => $text),* })
            }
        }
    };
}

kinds! {
    Commit "blocks committed",
    Executed "requests executed",
    NoOp "no-ops committed",
    ViewChange "views begun by a leader",
    PreCheck "views left after a pre-check",
    HandOver "hand-overs",
    HandOverSlowDisk "hand-overs of a hung disk",
    StepDown "leaders that stepped down",
    Unmute "views begun for a muted voter",
    Kill "processes killed",
    PowerCut "power cuts",
    PowerCutLost "power cuts that lost unsynced writes",
    Scattered "power cuts that left a later sector only",
    TornTail "torn tails cut",
    Blackout "power cuts of all at once",
    DiedSending "crashes between two messages",
    NewLeaderCrash "new leaders crashed",
    ChangerCrash "leaders crashed with a change of members under way",
    InstallerCrash "replicas crashed with a snapshot just installed",
    Restart "restarts",
    DiskHang "disks hung",
    DiskFailed "processes stopped by an error of their disk",
    Pause "processes paused",
    Segment "log segments begun",
    Partition "partitions",
    OneWayCut "one-way cuts",
    Parted "streams of replicas that broke",
    Lost "messages lost",
    CutOff "messages lost to a cut",
    Duplicated "messages duplicated",
    Reordered "messages reordered",
    Late "messages delayed",
    VeryOld "very old messages replayed",
    Fetched "catch-up answers with blocks",
    Forgotten "catch-up answers with a snapshot",
    SnapshotTaken "snapshots taken",
    SnapshotLeftOut "snapshot points left out",
    SnapshotInstalled "snapshots of peers installed",
    SnapshotNotInstalled "snapshots of peers that did not come",
    SnapshotRestart "restarts from a snapshot",
    ChunkServed "chunks of snapshots served",
    LogCut "logs cut from below",
    Diverged "catch-up from a diverged suffix",
    Replaced "diverged suffixes replaced",
    Forwarded "requests forwarded to the leader",
    AnsweredFromTable "retries answered from the table",
    Gap "gaps refused",
    ResolveExecuted "resolves: executed before",
    ResolveCancelled "resolves: cancelled",
    SessionOpened "sessions opened",
    SessionClosed "sessions closed",
    Evicted "answers from evicted sessions",
    ReadLeader "reads by the leader",
    ReadFollower "reads by a follower",
    Scan "scans answered",
    Transaction "transactions that did what they were for",
    TransactionRefused "transactions whose compares did not hold",
    ReadMonitor "reads from outside all sessions",
    SingleWrite "writes without a session",
    SingleWriteLost "writes without a session whose answer was lost",
    RefusedNoLeader "requests refused without a leader",
    RefusedFenced "reads refused by a fenced replica",
    RefusedDeadline "requests refused at their deadline",
    Committed "outcomes: committed",
    Rejected "outcomes: rejected",
    Unknown "outcomes: unknown",
    ClientCrash "clients crashed",
    ClientCut "clients cut from a replica",
    Disconnected "connections broken",
    DiskLost "disks lost for good",
    Restored "volumes restored from an old copy",
    Retired "identities that forgot, found out",
    StandbyAdded "standbys added",
    Promoted "standbys promoted",
    Removed "members removed",
    LeaderRemoved "leaders that removed themselves",
    ChangeRefused "changes of membership refused",
    WallJump "wall clocks that jumped",
    BitFlip "states with a flipped bit",
    Rotten "logs that rotted",
    RottenChunk "chunks of snapshots that rotted",
    MendedChunk "rotten chunks written anew or gone",
    StartFailed "starts that failed with their disk",
    Unsent "requests that could not be forwarded",
    Slow "messages that took long for their size",
    WornOut "logs that wore out below their replica",
    LostEnd "logs that lost a segment or its end",
    Mended "logs made whole by the others",
    Doubted "states that somebody differed from, without a quorum",
    Fenced "states that a quorum was against",
    Rebuilt "states built anew",
    KeyNamed "keys named that differed",
    AwayDown "down while the others served all",
    AwayDeaf "deaf while the others served all",
    AwayMute "mute while the others served all",
    AwayOneFriend "nearly cut off while the others served",
    AwayHung "with a disk that hung while the others served",
    AwayFull "with a full disk while the others served",
    Scrubbed "files read again though nobody needs them",
    LogChecked "logs replayed by the checker",
    SecondCopy "promises read from their second copy",
    LeaderInChange "views begun while members changed",
    LeaderBesideDamage "views begun beside a damaged log",
    LeaderBesideFence "views begun beside a fenced replica",
    HandOverInChange "hand-overs while members changed",
    InstalledInChange "snapshots installed while members changed",
    RebuiltInChange "states built anew while members changed",
    CutInWrite "power cuts in the middle of a write",
    CrashInJob "crashes in the middle of a snapshot",
    MissedChanges "replicas that missed changes of members",
    TwoHung "disks hung beside another one",
}

/// What is done to a service, of all that happens.
pub const FAULTS: [Kind; 32] = [
    Kind::Kill,
    Kind::PowerCut,
    Kind::Blackout,
    Kind::DiskHang,
    Kind::DiskFailed,
    Kind::Pause,
    Kind::Partition,
    Kind::OneWayCut,
    Kind::Parted,
    Kind::Lost,
    Kind::Duplicated,
    Kind::Reordered,
    Kind::Late,
    Kind::VeryOld,
    Kind::ClientCrash,
    Kind::ClientCut,
    Kind::DiskLost,
    Kind::Restored,
    Kind::WallJump,
    Kind::BitFlip,
    Kind::Rotten,
    Kind::RottenChunk,
    Kind::StartFailed,
    Kind::Slow,
    Kind::WornOut,
    Kind::LostEnd,
    Kind::AwayDown,
    Kind::AwayDeaf,
    Kind::AwayMute,
    Kind::AwayOneFriend,
    Kind::AwayHung,
    Kind::AwayFull,
];

/// How often each kind happened, in their order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Counters([u64; Kind::ALL.len()]);

impl Default for Counters {
    fn default() -> Self {
        Counters([0; Kind::ALL.len()])
    }
}

impl Counters {
    /// Once more.
    pub fn add(&mut self, kind: Kind) {
        self.add_many(kind, 1);
    }

    /// So often more.
    pub fn add_many(&mut self, kind: Kind, count: u64) {
        self.0[kind as usize] += count;
    }

    /// How often.
    pub fn get(&self, kind: Kind) -> u64 {
        self.0[kind as usize]
    }

    /// Takes in what another run caused.
    pub fn merge(&mut self, other: &Counters) {
        self.0.iter_mut().zip(other.0).for_each(|(mine, theirs)| *mine += theirs);
    }

    /// The faults, each with how often it happened.
    pub fn faults(&self) -> impl Iterator<Item = (Kind, u64)> {
        FAULTS.into_iter().map(|kind| (kind, self.get(kind)))
    }

    /// Kinds that never happened.
    pub fn missing(&self) -> Vec<Kind> {
        Kind::ALL.iter().copied().filter(|kind| self.get(*kind) == 0).collect()
    }
}

impl fmt::Display for Counters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Kind::ALL.iter().try_for_each(|kind| writeln!(f, "{kind:>52} {:>10}", self.get(*kind)))
    }
}
