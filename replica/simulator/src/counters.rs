//! What a run caused. A campaign in which a kind never happened proves nothing about it, and fails.

use std::fmt;

macro_rules! kinds {
    ($($(#[$doc:meta])* $group:ident { $($name:ident $text:literal,)* })*) => {
        /// A kind of event worth causing.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[allow(missing_docs, reason = "each one's text says it")]
        pub enum Kind { $($($name,)*)* }

        impl Kind {
            /// All of them.
            pub const ALL: &[Kind] = &[$($(Kind::$name,)*)*];
            $($(#[$doc])* pub const $group: &[Kind] = &[$(Kind::$name),*];)*
        }

        impl fmt::Display for Kind {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(match self { $($(Kind::$name => $text,)*)* })
            }
        }
    };
}

kinds! {
    /// What a service does every day.
    ORDINARY {
        Commit "blocks committed",
        Executed "requests executed",
        NoOp "no-ops committed",
        ViewChange "views begun by a leader",
        PreCheck "views left after a pre-check",
        HandOver "hand-overs",
        StepDown "leaders that stepped down",
        PowerCutLost "power cuts that lost unsynced writes",
        Restart "restarts",
        Segment "log segments begun",
        CutOff "messages lost to a cut",
        Fetched "catch-up answers with blocks",
        SnapshotTaken "snapshots taken",
        SnapshotRestart "restarts from a snapshot",
        ChunkServed "chunks of snapshots served",
        LogCut "logs cut from below",
        Forwarded "requests forwarded to the leader",
        SessionOpened "sessions opened",
        SessionClosed "sessions closed",
        ReadLeader "reads by the leader",
        ReadFollower "reads by a follower",
        Scan "scans answered",
        Transaction "transactions that did what they were for",
        TransactionRefused "transactions whose compares did not hold",
        ReadMonitor "reads from outside all sessions",
        SingleWrite "writes without a session",
        RefusedNoLeader "requests refused without a leader",
        RefusedDeadline "requests refused at their deadline",
        Committed "outcomes: committed",
        Rejected "outcomes: rejected",
        Unknown "outcomes: unknown",
        Disconnected "connections broken",
        StandbyAdded "standbys added",
        Promoted "standbys promoted",
        Removed "members removed",
        Scrubbed "files read again though nobody needs them",
        LogChecked "logs replayed by the checker",
    }
    /// What is done to it.
    FAULTS {
        Kill "processes killed",
        PowerCut "power cuts",
        Blackout "power cuts of all at once",
        DiskHang "disks hung",
        DiskFailed "processes stopped by an error of their disk",
        Pause "processes paused",
        Partition "partitions",
        OneWayCut "one-way cuts",
        Parted "streams of replicas that broke",
        Lost "messages lost",
        Duplicated "messages duplicated",
        Reordered "messages reordered",
        Late "messages delayed",
        VeryOld "very old messages replayed",
        ClientCrash "clients crashed",
        ClientCut "clients cut from a replica",
        DiskLost "disks lost for good",
        Restored "volumes restored from an old copy",
        WallJump "wall clocks that jumped",
        BitFlip "states with a flipped bit",
        Rotten "logs that rotted",
        RottenChunk "chunks of snapshots that rotted",
        StartFailed "starts that failed with their disk",
        Slow "messages that took long for their size",
        WornOut "logs that wore out below their replica",
        Misread "reads that went astray",
        LostEnd "logs that lost a segment or its end",
        Beyond "disks damaged though no quorum was left whole",
        AwayDown "down while the others served all",
        AwayDeaf "deaf while the others served all",
        AwayMute "mute while the others served all",
        AwayOneFriend "nearly cut off while the others served",
        AwayHung "with a disk that hung while the others served",
        AwayFull "with a full disk while the others served",
    }
    /// Paths that only a fault leads to, and what seldom comes together.
    RARE {
        HandOverSlowDisk "hand-overs of a hung disk",
        Unmute "views begun for a muted voter",
        Scattered "power cuts that left a later sector only",
        TornTail "torn tails cut",
        DiedSending "crashes between two messages",
        NewLeaderCrash "new leaders crashed",
        ChangerCrash "leaders crashed with a change of members under way",
        InstallerCrash "replicas crashed with a snapshot just installed",
        Forgotten "catch-up answers with a snapshot",
        SnapshotLeftOut "snapshot points left out",
        SnapshotInstalled "snapshots of peers installed",
        SnapshotNotInstalled "snapshots of peers that did not come",
        Diverged "catch-up from a diverged suffix",
        Replaced "diverged suffixes replaced",
        AnsweredFromTable "retries answered from the table",
        Gap "gaps refused",
        ResolveExecuted "resolves: executed before",
        ResolveCancelled "resolves: cancelled",
        Evicted "answers from evicted sessions",
        SingleWriteLost "writes without a session whose answer was lost",
        RefusedFenced "reads refused by a fenced replica",
        Retired "identities that forgot, found out",
        LeaderRemoved "leaders that removed themselves",
        ChangeRefused "changes of membership refused",
        MendedChunk "rotten chunks written anew or gone",
        Mended "logs made whole by the others",
        Doubted "states that somebody differed from, without a quorum",
        Fenced "states that a quorum was against",
        Rebuilt "states built anew",
        KeyNamed "keys named that differed",
        Unsent "requests that could not be forwarded",
        SecondCopy "starts with a promise in its second copy only",
        MisreadAtStart "reads that went astray during a start",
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
        SourceCrash "crashes of who served a snapshot",
        ReceiverCrash "crashes of who fetched a snapshot",
        TransferCut "cuts in the middle of a transfer",
        CrashOwing "crashes before a damaged log was whole again",
        CrashFenced "crashes of a fenced replica",
        CrashStarting "crashes in the middle of a start",
        CrashCandidate "crashes of who was about to lead",
        CrashStandby "crashes of a standby",
        LeaderBesideLeader "views begun while another still led",
        LeaderBesideHung "views begun beside a disk that hung",
        LeaderNewcomer "views begun by who had joined later",
        InstalledOwing "snapshots installed for a damaged log",
        InstalledFenced "snapshots installed by a fenced replica",
        InstalledStandby "snapshots installed by a standby",
        StartRemoved "starts of a member that was removed",
        BeyondServed "services that came back from a damaged quorum",
        BeyondHalted "services that halted with a damaged quorum",
    }
}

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
        Kind::FAULTS.iter().map(|kind| (*kind, self.get(*kind)))
    }

    /// Kinds that never happened.
    pub fn missing(&self) -> Vec<Kind> {
        Kind::ALL.iter().copied().filter(|kind| self.get(*kind) == 0).collect()
    }
}

impl fmt::Display for Counters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (title, kinds) in [("ordinary", Kind::ORDINARY), ("faults", Kind::FAULTS), ("rare states", Kind::RARE)] {
            writeln!(f, "{title}: {} kinds", kinds.len())?;
            kinds.iter().try_for_each(|kind| writeln!(f, "{kind:>52} {:>10}", self.get(*kind)))?;
        }
        Ok(())
    }
}
