//! Takes snapshots, agrees on them with the other replicas, transfers them, and decides how far to compact the log.
//!
//! **Taking.** The replicated state determines which blocks are snapshot points, so all replicas choose the same
//! heights. At such a point the state is frozen in constant time and written by background jobs. A point is skipped if
//! the previous snapshot is still being written or the disk is full. In the first case, a requested one is made up for.
//!
//! **Agreeing.** Equal states produce byte-identical snapshots. Replicas announce the digests of theirs, and a snapshot
//! is *agreed* once a quorum has announced the same digest. Only agreed snapshots are offered to peers or used to
//! compact the log, so a replica with a corrupt state cannot spread it. The two newest agreed snapshots are retained,
//! and the log is compacted up to the older one. That leaves a fallback if the newer one turns out to be damaged.
//! A replica whose disk is tight does without the fallback.
//!
//! **Transferring.** A replica whose next block has been compacted fetches a snapshot from all peers that have it.
//! The fetcher's window follows the slowest of the disks and the network, and bounds what consensus may wait behind.
//!
//! The component is made of the parts below, each of which changes only its own state. `startup`, `events` and `poll`
//! coordinate them. See also `docs/internals/protocol.md#snapshots`.
//!
//! | Part | Responsibility |
//! |---|---|
//! | `catalog` | The snapshots and chunks on the local disk |
//! | `agreement` | The snapshots that peers have announced, and the pacing of snapshot commands |
//! | `conflicts` | The snapshots that differ between replicas |
//! | `schedule` | The interval between the snapshots of a large state |
//! | `writer`, `backoff` | The snapshot that is being written, and which points to take |
//! | `pace` | The pauses between the steps of that write |
//! | `server` | The queue of chunk requests from peers |
//! | `fetcher`, `transfer` | Fetching a snapshot, and retrying after a failure |
//! | `base_fetch` | Fetching only a manifest, so that a fenced replica can compact its log |
//! | `from_peers` | Fetching single chunks that are damaged, and snapshots in the place of lost blocks |
//! | `verification` | Reading the chunks after a start or a failed read |
//! | `repairer` | Scheduling the repair of chunks that no peer has |
//! | `pins` | The snapshots that backups are reading |
//! | `holds` | The blocks that archivers still need |
//! | `sweeper` | Scheduling the removal of unused files |

mod agreement;
mod backoff;
mod base_fetch;
mod catalog;
mod conflicts;
mod events;
mod fetcher;
mod from_peers;
mod holds;
mod manifest_fetch;
mod pace;
mod pins;
mod poll;
mod repairer;
mod schedule;
mod server;
mod startup;
mod sweeper;
mod transfer;
mod verification;
mod writer;

use std::collections::BTreeSet;
use std::fmt::Display;

use lockstep_consensus::Moment;
use lockstep_machine::FileId;
use lockstep_types::{FaultModel, Genesis, Height, Slot, SnapshotRef, planted};

pub(crate) use startup::read_all_manifests;

use crate::consensus::{ConsensusView, CrashConsensus};
use crate::damage::Damage;
use crate::snapshot_files::manifest::Manifest;
use crate::snapshot_files::{MachineSpec, SnapshotError};
use crate::space::Phase;

use agreement::{Announcements, ProposalLimiter};
use base_fetch::BaseFetch;
pub(crate) use catalog::{Catalog, SuspectRange};
use fetcher::Fetcher;
use from_peers::ChunkSearch;
use holds::Holds;
use pace::WritePacer;
use pins::Pinned;
pub use pins::{BackupRefusal, SnapshotPin};
pub(crate) use poll::Audience;
use repairer::Repairer;
use schedule::Schedule;
pub use schedule::scaled_interval;
use server::Server;
use sweeper::Sweeper;
use verification::Verification;
use writer::Writer;

/// The maximum number of snapshots on the disk. More than two accumulate while no quorum agrees on the newer ones, or
/// while peers fetch the older ones.
const KEPT_MAX: usize = 4;
/// The most chunks that the consensus thread looks up in the catalog at a time. That takes a few milliseconds.
const LOOKUPS_PER_POLL: usize = 4096;

/// The configuration of snapshot transfers and log retention.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotOptions {
    /// The rate limit for serving snapshots, shared by all peers. Without one, only the Byzantine model limits the
    /// rate.
    pub serve_bytes_per_second: Option<u64>,
    /// Microseconds between two announcements to a member that is not known to have the newest snapshot.
    pub announce_interval: u64,
    /// The bytes of log that a leader retains for a follower that lags but responds. Beyond this, the follower has to
    /// fetch a snapshot.
    pub retain_bytes: u64,
    /// The one interval in a genesis that is a minimum, and grows with the state. All others are fixed. Less
    /// than this size of runs is not worth a snapshot either.
    pub scaling_interval: u64,
}

impl Default for SnapshotOptions {
    fn default() -> Self {
        SnapshotOptions {
            serve_bytes_per_second: None,
            announce_interval: 1_000_000,
            retain_bytes: 256 << 20,
            scaling_interval: Genesis::SNAPSHOT_BYTES,
        }
    }
}

/// Snapshot counters since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotCounters {
    /// The number of snapshots written.
    pub taken: u64,
    /// The number of snapshot points skipped because the write failed, was cancelled, or would have overlapped the
    /// previous one.
    pub skipped: u64,
    /// The number of snapshots installed from peers.
    pub installed: u64,
    /// The number of failed attempts to fetch and install a snapshot.
    pub not_installed: u64,
    /// The number of chunks served to peers.
    pub served: u64,
}

/// The status of a replica's snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotStatus {
    /// The height of the newest intact snapshot.
    pub newest: Option<Height>,
    /// The height of the newest intact snapshot that a quorum agrees on.
    pub agreed: Option<Height>,
    /// The height up to which the log has been compacted.
    pub log_begins_above: Height,
    /// The snapshot that is being fetched: its height, the number of chunks on the disk, and the total number.
    pub fetching: Option<(Height, usize, usize)>,
    /// The last error of a background job, or a description of log damage. The next successful snapshot clears an
    /// error.
    pub last_error: Option<String>,
    /// Counters since startup.
    pub counters: SnapshotCounters,
}

/// The condition of the state in memory, as far as it restricts snapshot work. Each of the other flags implies
/// `halted`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StateHealth {
    /// The state may be wrong, so nothing may be derived from it.
    pub halted: bool,
    /// A quorum disagrees with the state, or there is no state.
    pub fenced: bool,
    /// The replica waits for a peer's snapshot to replace its state.
    pub needs_snapshot: bool,
    /// The replica is fenced and is not rebuilding from local data, so it can do without its old log.
    pub stuck: bool,
    /// The replica has no state. Any intact local snapshot would give it one.
    pub has_no_state: bool,
}

/// The last requested point that was skipped for an earlier snapshot.
#[derive(Clone, Copy, Debug)]
struct SkippedRequest {
    height: Height,
    /// The snapshots that have made up for earlier points in vain.
    failures: u32,
}

/// The snapshot component.
#[derive(Debug)]
pub(crate) struct Snapshots {
    options: SnapshotOptions,
    spec: MachineSpec,
    /// The bytes of disk space that snapshots leave free for the log's small files.
    reserve: u64,
    /// The height and the approximate size of the last snapshot that this process started to write.
    last_attempt: (Height, u64),
    /// The writes that have failed since the last snapshot was added.
    failed_writes: u64,
    skipped_request: Option<SkippedRequest>,

    catalog: Catalog,
    announcements: Announcements,
    proposals: ProposalLimiter,
    schedule: Schedule,
    writer: Writer,
    pub pace: WritePacer,
    server: Server,
    fetcher: Fetcher,
    base_fetch: BaseFetch,
    /// The height up to which the peers' snapshots may be as old as this replica's damage, while its disk is tight.
    doubted_up_to: Option<Height>,
    chunks: ChunkSearch,
    repairer: Repairer,
    sweeper: Sweeper,
    pins: Vec<Pinned>,
    pub holds: Holds,

    /// The inventory at startup. If it was lost, this is empty, or `None` if a manifest may be lost too.
    listed_at_start: Option<BTreeSet<String>>,
    verification: Option<Verification>,
    last_error: Option<String>,
    /// Damage that has not been reported to the host yet.
    unreported: Vec<Damage>,
}

impl Snapshots {
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    pub fn spec(&self) -> &MachineSpec {
        &self.spec
    }

    pub fn is_disk_tight(&self) -> bool {
        self.catalog.is_disk_tight()
    }

    pub fn is_fetching(&self) -> bool {
        self.fetcher.transfer().is_some()
    }

    /// Returns whether the snapshot that is being fetched will replace the state at `applied`, because it is newer.
    pub fn is_fetching_above(&self, applied: Height) -> bool {
        self.fetcher.transfer().is_some_and(|transfer| transfer.snapshot().block.height > applied)
    }

    pub fn is_writing(&self) -> bool {
        self.writer.is_busy()
    }

    pub fn phase(&self) -> Phase {
        match self.writer.written() {
            Some(written) => Phase::Writing(written),
            None if self.catalog.awaits_agreement() => Phase::Unagreed,
            None if self.sweeper.is_idle() => Phase::Idle,
            None => Phase::Sweeping,
        }
    }

    pub fn last_attempt(&self) -> (Height, u64) {
        self.last_attempt
    }

    pub fn newest_agreed(&self) -> Option<Height> {
        self.catalog.agreed().next_back().map(|snapshot| snapshot.height())
    }

    /// Sets whether disk space is short. The replica then keeps one snapshot, and no log for lagging peers.
    pub fn set_disk_tight(&mut self, is_tight: bool) {
        if self.catalog.is_disk_tight() != is_tight {
            self.catalog.set_disk_tight(is_tight);
            self.prune();
        }
    }

    /// Sets the space that the volume has for snapshots and for the log between them, and the memory limit.
    pub fn set_resources(&mut self, disk_bytes: u64, memory_bytes: Option<u64>) {
        self.schedule.set_disk_bytes(disk_bytes);
        self.schedule.set_memory_bytes(memory_bytes);
    }

    /// Returns whether all discarded snapshots are gone from the disk.
    pub fn is_clean(&self) -> bool {
        self.sweeper.is_idle() && !self.writer.is_cancelled()
    }

    /// Finds a local snapshot that differs from the one that a quorum has announced for the same block. Returns its
    /// manifest and one member of that quorum.
    pub fn outvoted(&self, consensus: &impl ConsensusView) -> Option<(&Manifest, Slot)> {
        self.catalog.unagreed().find_map(|snapshot| {
            let opponent = self.announcements.quorum_against(snapshot.reference, consensus)?;
            Some((&snapshot.manifest, opponent))
        })
    }

    pub fn deadline(&self) -> Moment {
        self.fetcher
            .deadline(self.sweeper.is_running())
            .min(self.writer.deadline())
            .min(self.chunks.search.deadline())
            .min(self.server.deadline())
            .min(self.base_fetch.deadline())
            .min(self.announcements.deadline())
    }

    pub fn counters(&self) -> SnapshotCounters {
        SnapshotCounters {
            taken: self.writer.taken(),
            skipped: self.writer.skipped(),
            installed: self.fetcher.installed(),
            not_installed: self.fetcher.failed(),
            served: self.server.served(),
        }
    }

    pub fn status(&self, log_base: Height) -> SnapshotStatus {
        SnapshotStatus {
            newest: self.catalog.intact().next_back().map(|snapshot| snapshot.height()),
            agreed: self.newest_agreed(),
            log_begins_above: log_base,
            fetching: self.fetcher.transfer().map(|transfer| {
                let (stored, total) = transfer.progress();
                (transfer.snapshot().block.height, stored, total)
            }),
            last_error: self.last_error.clone(),
            counters: self.counters(),
        }
    }

    /// Records an error for the status.
    pub fn record_error(&mut self, error: &impl Display) {
        self.last_error = Some(error.to_string());
    }

    /// Records that a file could not be read correctly. A damaged chunk is then fetched from a peer.
    pub fn record_damage(&mut self, error: &SnapshotError) {
        let is_new = match error.damaged_chunk() {
            Some(chunk) => self.catalog.mark_chunk_damaged(chunk),
            None => true,
        };
        if is_new && let Some(damage) = error.damage() {
            self.unreported.push(damage);
        }
        self.chunks.search.wake();
        self.record_error(error);
    }

    /// Removes the chunks that only a state was still reading.
    pub fn on_released(&mut self, files: &[FileId]) {
        let is_unused_chunk = |file: &FileId| matches!(file, FileId::Chunk(chunk) if !self.catalog.uses_chunk(*chunk));
        if files.len() > LOOKUPS_PER_POLL || files.iter().any(is_unused_chunk) {
            self.sweeper.request();
        }
    }

    /// Records that a local snapshot cannot be loaded.
    pub fn mark_unreadable(&mut self, manifest: &Manifest, error: &SnapshotError) {
        self.record_damage(error);
        // A snapshot with a damaged chunk is usable again as soon as that chunk is.
        if error.damaged_chunk().is_none() {
            self.catalog.mark_unreadable(manifest.block);
        }
    }

    /// Records that an unreadable snapshot was loaded after all. Returns false if it has been dropped in the meantime.
    pub fn mark_readable(&mut self, manifest: &Manifest) -> bool {
        self.catalog.mark_readable(manifest)
    }

    /// Discards the snapshots of a suspect state, including one that is being written.
    pub fn discard(&mut self, suspect: SuspectRange, log_base: Height) {
        self.catalog.discard(suspect, log_base);
        self.writer.cancel();
        self.sweeper.request();
    }

    /// Drops the snapshots at or below `height` that are only kept for peers, because the log did not reach them.
    pub fn drop_set_aside_up_to(&mut self, height: Height) {
        if self.catalog.drop_set_aside_up_to(height) {
            self.sweeper.request();
        }
    }

    /// Starts to fetch a snapshot on one peer's word, which only the crash model may do.
    pub fn fetch_offered(&mut self, from: Slot, snapshot: SnapshotRef, _: &CrashConsensus) {
        self.fetch(from, snapshot);
    }

    /// Starts to fetch a snapshot from `from` and from every other peer that has announced it.
    fn fetch(&mut self, from: Slot, snapshot: SnapshotRef) {
        let others = self.announcements.holders(snapshot).filter(|slot| *slot != from);
        self.fetcher.start(snapshot, self.spec.genesis.service, [from].into_iter().chain(others));
    }

    /// Starts to fetch the newest agreed snapshot that the log continues from, unless a fetch is running or backing
    /// off.
    pub fn fetch_agreed(&mut self, consensus: &impl ConsensusView) {
        if self.fetcher.is_idle()
            && !self.awaits_chunks()
            && let Some((snapshot, holders)) = self.fetchable(consensus)
            && let Some(from) = holders.first()
        {
            self.fetch(*from, snapshot);
        }
    }

    /// Starts to fetch the newest snapshot above the chain that a correct replica vouches for: one of f+1 voters that
    /// support it, or this one with its list of agreements. Does nothing if a fetch is running or backing off.
    pub fn fetch_vouched(&mut self, consensus: &impl ConsensusView) {
        let liars_max = if planted!("snapshot-of-one-peer") { 0 } else { consensus.config().liars_max() };
        let is_above_chain = |snapshot: &SnapshotRef| snapshot.block.height > consensus.chain().head().height;
        let source = self.announcements.known().rev().filter(is_above_chain).find_map(|snapshot| {
            let voters = self.announcements.supporters(snapshot).filter(|slot| consensus.is_voter(*slot)).count();
            if voters <= liars_max && !self.catalog.agreements().contains(&snapshot) {
                return None;
            }
            let holder = self.announcements.holders(snapshot).next()?;
            Some((holder, snapshot))
        });
        if self.fetcher.is_idle()
            && let Some((from, snapshot)) = source
        {
            self.fetch(from, snapshot);
        }
    }

    /// Returns the newest agreed snapshot that the log continues from, and the peers that have it.
    fn fetchable(&self, consensus: &impl ConsensusView) -> Option<(SnapshotRef, BTreeSet<Slot>)> {
        let log_base = consensus.log_base();
        self.newest_on_peers(consensus, |snapshot| snapshot.block.height >= log_base)
    }

    /// Returns the newest agreed snapshot that is `suitable` and that peers still have, and those peers.
    fn newest_on_peers(
        &self,
        consensus: &impl ConsensusView,
        suitable: impl Fn(SnapshotRef) -> bool,
    ) -> Option<(SnapshotRef, BTreeSet<Slot>)> {
        for snapshot in self.announcements.known().rev().filter(|snapshot| suitable(*snapshot)) {
            let holders: BTreeSet<Slot> = self.announcements.holders(snapshot).collect();
            if self.is_trusted(snapshot, consensus) && !holders.is_empty() {
                return Some((snapshot, holders));
            }
        }
        None
    }

    /// Returns whether a peer's snapshot may replace the local state. A local manifest counts toward its quorum even if
    /// its chunks are unreadable.
    fn is_trusted(&self, snapshot: SnapshotRef, consensus: &impl ConsensusView) -> bool {
        let me = self.catalog.contains(snapshot).then(|| consensus.me());
        let supporters: BTreeSet<Slot> = self.announcements.supporters(snapshot).chain(me).collect();

        // Among f+1 Byzantine voters, a correct one has computed the snapshot.
        let voters = supporters.iter().filter(|slot| consensus.is_voter(**slot)).count();
        let is_vouched =
            self.spec.genesis.fault_model == FaultModel::Byzantine && voters > consensus.config().liars_max();

        // A chain that lacks blocks may not show the voters of the snapshot's time, but the local manifest does.
        let had_quorum = match self.catalog.complete_manifest(snapshot) {
            Some(local) if consensus.is_recovering() => local.configuration.is_quorum(supporters.iter().copied()),
            _ => false,
        };

        consensus.is_quorum(&supporters) || had_quorum || is_vouched || self.catalog.agreements().contains(&snapshot)
    }

    /// Drops the snapshots that are no longer needed.
    fn prune(&mut self) {
        if let Some(newest) = self.newest_agreed() {
            self.drop_set_aside_up_to(newest);
        }
        let pruned = self.catalog.prune(KEPT_MAX, |height| self.server.is_serving(height));
        // Snapshots that are dropped without agreement show that the others are slower. Taking fewer makes it more
        // likely to have some in common with them.
        for _ in 0..pruned.unagreed {
            self.writer.slow_down();
        }
        if let Some(height) = pruned.lowest_unagreed {
            self.sweeper.add_unagreed(height);
        }
        if pruned.total > 0 {
            self.sweeper.request();
        }
    }
}
