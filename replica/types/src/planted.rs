//! Bugs that are planted on purpose, to see that the tests find them. Only in builds with `--cfg planted`: all are compiled in,
//! and [`plant`] brings one of them to life.
//!
//! Not here: where they are. Each stands in the line that it spoils, as [`planted!`](crate::planted).

use core::sync::atomic::{AtomicUsize, Ordering};

/// A planted bug.
#[derive(Clone, Copy, Debug)]
pub struct Bug {
    /// Its name.
    pub name: &'static str,
    /// What is done wrong.
    pub wrong: &'static str,
    /// Who did so before, or which schedule shows why it is wrong.
    pub origin: &'static str,
    /// The test that sees it, where seeds do not: `make planted` runs it with this bug alive.
    pub directed: Option<&'static str>,
}

const fn bug(name: &'static str, wrong: &'static str, origin: &'static str) -> Bug {
    Bug { name, wrong, origin, directed: None }
}

impl Bug {
    const fn directed(self, test: &'static str) -> Bug {
        Bug { directed: Some(test), ..self }
    }
}

/// All of them.
#[rustfmt::skip]
pub const BUGS: &[Bug] = &[
    // Agreement.
    bug("older-view-committed", "a block of an older view is committed by counting", "Raft §5.4.2, logcabin#44"),
    bug("quorum-too-small", "a quorum is one voter fewer", "openraft#1802"),
    bug("own-write-unsynced", "a leader counts its own block before it is on its disk", "etcd#14370"),
    bug("foreign-chain-counted", "an acknowledgement counts though it is of another chain", "openraft, stale acks"),
    bug("lower-view-obeyed", "the leader of a lower view is followed", "schedule S10"),
    bug("repeat-truncates", "a block that comes twice drops what stands above it", "Students' Guide to Raft"),
    bug("commit-by-height", "a commit pointer is believed by its height alone", "schedule S10"),
    bug("committed-too-far", "blocks are executed before they are committed", "tikv#10078"),
    // Leaving a view.
    bug("timeout-unsynced", "a vote leaves before it is on the disk", "commonware#2050"),
    bug("rank-of-the-disk", "a vote names the last synced block, not the last acknowledged one", "schedule S2"),
    bug("no-pre-check", "who hears no leader leaves without asking the others", "Raft thesis §9.6, Cloudflare 2020-11-02"),
    bug("leads-without-quorum", "a leader that no quorum answers goes on to lead", "Raft thesis §6.2, Cloudflare 2020-11-02"),
    bug("old-votes-counted", "votes for other views count", "Raft §5.2"),
    bug("any-leader", "a leader need not have the highest chain", "openraft#1220"),
    bug("longest-chain-leads", "the longest chain counts as the highest", "Raft §5.4.1"),
    bug("muted-voter-stays", "a voter that left alone is never let back in", "schedule L2"),
    bug("timeout-repeated", "a vote is said again while a disk that hangs still holds the first one back", "a hostile reader"),
    bug("never-steps-back", "who has a diverged suffix asks from its end for ever", "Raft §5.3, nextIndex"),
    // Reads.
    bug("read-unconfirmed", "a leader answers reads without asking whether it still leads", "etcd#741"),
    bug("read-old-round", "a read is confirmed by a round that began before it", "schedule M1, etcd#20418"),
    bug("read-before-no-op", "a new leader answers reads before its no-op is committed", "etcd#7331"),
    bug("read-before-apply", "a read does not wait until its height is executed", "schedule M1"),
    // Membership.
    bug("two-changes", "a change is proposed above one that is not committed", "Ongaro 2015"),
    bug("change-before-no-op", "a change counts alone at once, and comes before the leader's no-op", "Ongaro 2015"),
    bug("standby-counted", "the acknowledgement of a standby counts", "Raft thesis §4.2.1"),
    bug("replaced-change-stays", "a change stays in force though its block was replaced", "canonical/raft#323"),
    bug("settled-at-once", "who was removed may go before the others can do without it", "schedule L5"),
    bug("snapshot-old-members", "a snapshot brings the members of long ago", "openraft#1808"),
    // Disks.
    bug("ack-before-sync", "an acknowledgement leaves before its block is on the disk", "NATS 2.12.1"),
    bug("no-fsync", "the log is written and never synced", "etcd#14143"),
    bug("cache-believed", "a start takes what it reads for durable", "schedule S8"),
    bug("torn-batch-read", "a torn batch is taken for a whole one", "ALICE 2014"),
    bug("fsync-retried", "a sync that failed is tried again, and believed", "PostgreSQL, 2018"),
    bug("damage-is-the-end", "damage in the middle of a log is taken for its torn end", "Protocol-Aware Recovery, 2018"),
    bug("votes-across-damage", "who lost blocks to damage votes at once", "Protocol-Aware Recovery, 2018; schedule S9"),
    bug("past-believed", "a segment that is used again is taken for what it was", "schedule M2"),
    bug("chunk-unchecked", "a chunk of a snapshot is believed without its checksum", "Ganesan et al., 2017"),
    bug("promise-cut-off", "a vote goes with the beginning of the log", "schedule S7"),
    bug("lost-promise-guessed", "who lost its newest promise takes it for the first one", "schedule S7"),
    bug("log-cut-early", "the log goes before the disk says which snapshot stands for it", "tikv#11746")
        .directed("log_is_not_cut_before_the_disk_says_what_it_stands_on"),
    bug("manifest-first", "a snapshot has its manifest before its chunks", "ALICE 2014"),
    bug("forgetful-heard", "a replica on a restored volume is listened to", "KAFKA-14077, schedule M3"),
    // States.
    bug("difference-ignored", "a state that a quorum differs from goes on", "cockroach#114421"),
    bug("doubted-state-read", "reads are answered from a state in doubt", "schedule S11"),
    bug("snapshot-unagreed", "a snapshot is offered though nobody else has the same", "schedule S11"),
    // Sessions.
    bug("retry-executed", "a retry is executed again", "Raft §8"),
    bug("replies-not-kept", "a snapshot has sessions without their replies", "Raft thesis §6.3"),
    bug("cancel-not-kept", "a cancelled request may still be executed", "schedule S12b"),
    bug("newcomers-first", "a full session table lets nobody in", "schedule S12e"),
    bug("foreign-outcome", "a request is answered with what another block gave", "Students' Guide to Raft"),
    bug("doubt-is-refusal", "a client is told rejected where nobody knows", "dqlite#46"),
    bug("lost-attempt-forgotten", "a client forgets that an attempt may have arrived", "etcd#14890"),
    bug("single-repeated", "a write without a session is sent again though it may have been executed", "a hostile reader"),
    bug("eviction-reissued", "what an evicted session had under way is sent again by the next", "jetcd#1444"),
];

/// The one that lives; beyond the list: none.
static ALIVE: AtomicUsize = AtomicUsize::new(usize::MAX);

/// Brings one to life, and no other. False if there is none of this name.
#[must_use]
pub fn plant(name: &str) -> bool {
    let index = BUGS.iter().position(|bug| bug.name == name);
    ALIVE.store(index.unwrap_or(usize::MAX), Ordering::Relaxed);
    index.is_some()
}

/// Whether the one with this index lives.
pub fn is_alive(index: usize) -> bool {
    ALIVE.load(Ordering::Relaxed) == index
}

/// The index of a name. Asked at compile time, so that a name which is not in the list does not build.
pub const fn index(name: &str) -> usize {
    let mut index = 0;
    while index < BUGS.len() {
        if equal(BUGS[index].name.as_bytes(), name.as_bytes()) {
            return index;
        }
        index += 1;
    }
    panic!("the list of planted bugs lacks this name")
}

const fn equal(a: &[u8], b: &[u8]) -> bool {
    let mut at = 0;
    while at < a.len() && at < b.len() && a[at] == b[at] {
        at += 1;
    }
    at == a.len() && at == b.len()
}
