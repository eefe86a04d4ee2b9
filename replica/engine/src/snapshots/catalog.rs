//! The in-memory record of the snapshots and chunks on the local disk.
//!
//! The catalog performs no I/O. A snapshot that leaves it stays on the disk until the next sweep.
//!
//! For example, with snapshots at four heights:
//!
//! ```text
//! height   100   200   300   400
//! agreed   yes   yes   yes   no
//! ```
//!
//! Lagging peers are offered 300, the newest agreed snapshot. The *retention floor* is 200, the older of the two newest
//! agreed ones. Pruning therefore drops 100, and the log may be compacted up to 200. On a tight disk, the floor is 300.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use lockstep_types::{BlockRef, Digest, Height, SnapshotRef, planted};

use crate::jobs::Retained;
use crate::snapshot_files::Existing;
use crate::snapshot_files::manifest::{Manifest, Snapshot};
use crate::snapshot_files::{agreed, inventory};

/// The number of agreed snapshots that are retained.
const AGREED_KEPT: usize = 2;

/// The snapshots and chunks on the local disk.
#[derive(Debug, Default)]
pub(crate) struct Catalog {
    /// The snapshots, oldest first, at most one per height.
    entries: Vec<Entry>,
    /// Snapshots that the log does not reach, because it has a gap or a crash interrupted their installation. They
    /// yield no state, but they are announced, served and repaired, because no other replica may have them.
    set_aside: Vec<Entry>,
    /// The newest snapshots that a quorum is known to have agreed on, even if their manifests are lost.
    agreements: BTreeSet<SnapshotRef>,
    /// Whether the file [`agreed`] lacks some of them.
    has_unrecorded_agreement: bool,
    /// Chunks that may not belong to any snapshot, for example from a failed fetch. The next fetch can reuse them, and
    /// loading verifies them.
    loose: BTreeSet<Digest>,
    /// Chunks that are known to be damaged and must be written or fetched again.
    damaged: BTreeSet<Digest>,
    /// The lowest height whose manifest was damaged or missing at startup, until a new snapshot is added.
    lost_manifest: Option<Height>,
    /// The files of those manifests, until an agreed snapshot replaces them. Their chunks are among the loose ones, and
    /// a peer that still has such a manifest may need them.
    unreplaced: BTreeMap<String, Height>,
    /// The snapshot at the log's base, if it only stands in for a lost one and no quorum has announced it since.
    stand_in: Option<Height>,
    /// Whether only one agreed snapshot is retained, for lack of disk space.
    is_disk_tight: bool,
    /// The heights of the snapshots that only other members wanted. They do not count toward [`AGREED_KEPT`].
    extra: BTreeSet<Height>,
}

#[derive(Debug)]
struct Entry {
    snapshot: Arc<Snapshot>,
    /// A quorum has announced the snapshot.
    agreed: bool,
    /// The snapshot was written here and finished before the next snapshot point that this replica would have taken.
    kept_up: bool,
    condition: Condition,
}

/// The condition of a snapshot on the disk. One that is not complete can only serve as the log base, until newer
/// snapshots replace it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    /// The manifest and all chunks were written.
    Complete,
    /// Loading it has failed, and not because of a damaged chunk.
    Unreadable,
    /// It holds a state that may differ from a quorum's.
    Suspect,
    /// Only the manifest was fetched. It is stored under a different file name.
    ManifestOnly,
}

impl Condition {
    /// The condition after the snapshot's state has come under suspicion.
    pub fn suspected(self) -> Condition {
        if self == Condition::ManifestOnly { self } else { Condition::Suspect }
    }

    fn may_load(self) -> bool {
        matches!(self, Condition::Complete | Condition::Unreadable)
    }

    /// The file name of a manifest in this condition.
    pub fn file_name(self, manifest: &Manifest) -> String {
        if self == Condition::ManifestOnly { manifest.base_file() } else { manifest.file() }
    }
}

/// The heights at which the local state is suspect.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SuspectRange {
    /// The lowest height at which the state is known to differ.
    pub from: Height,
    /// The state is known to be correct below `from`. Otherwise every height is suspect.
    pub exact: bool,
}

/// The number of snapshots that [`Catalog::prune`] dropped.
pub(super) struct Pruned {
    pub total: usize,
    /// Those that were dropped before a quorum agreed on them, only because there were too many.
    pub unagreed: usize,
    /// The lowest of all those that no quorum is known to agree on.
    pub lowest_unagreed: Option<Height>,
}

impl Entry {
    fn height(&self) -> Height {
        self.snapshot.height()
    }

    fn file_name(&self) -> String {
        self.condition.file_name(&self.snapshot.manifest)
    }
}

// Queries.
impl Catalog {
    /// The complete snapshots without damaged chunks, oldest first. A snapshot becomes intact again when its damaged
    /// chunks are rewritten.
    fn intact_entries(&self) -> impl DoubleEndedIterator<Item = &Entry> {
        self.entries.iter().filter(|entry| self.is_intact(entry))
    }

    fn is_intact(&self, entry: &Entry) -> bool {
        entry.condition == Condition::Complete && !self.damaged.iter().any(|chunk| entry.snapshot.has(*chunk))
    }

    /// All snapshots, including those that are set aside.
    fn all_entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().chain(&self.set_aside)
    }

    /// The intact snapshots, including those that are set aside, oldest first.
    pub(super) fn announceable(&self) -> Vec<SnapshotRef> {
        let intact = self.all_entries().filter(|entry| self.is_intact(entry));
        let mut snapshots: Vec<SnapshotRef> = intact.map(|entry| entry.snapshot.reference).collect();
        snapshots.sort_by_key(|snapshot| snapshot.block.height);
        snapshots.dedup();
        snapshots
    }

    /// The intact snapshots, oldest first.
    pub(super) fn intact(&self) -> impl DoubleEndedIterator<Item = &Snapshot> {
        self.intact_entries().map(|entry| &*entry.snapshot)
    }

    /// The intact snapshots that a quorum agrees on, oldest first.
    pub(super) fn agreed(&self) -> impl DoubleEndedIterator<Item = &Snapshot> {
        self.intact_entries().filter(|entry| entry.agreed).map(|entry| &*entry.snapshot)
    }

    /// The intact snapshots that no quorum is known to agree on, oldest first.
    pub(super) fn unagreed(&self) -> impl Iterator<Item = &Snapshot> {
        self.intact_entries().filter(|entry| !entry.agreed).map(|entry| &*entry.snapshot)
    }

    /// The snapshots that have chunks on the disk, in any condition.
    pub(super) fn with_chunks(&self) -> impl Iterator<Item = &Arc<Snapshot>> {
        self.all_entries().filter(|entry| entry.condition != Condition::ManifestOnly).map(|entry| &entry.snapshot)
    }

    /// The root or the sheet with this digest, of a snapshot in any condition.
    pub(super) fn manifest_piece(&self, digest: Digest) -> Option<&Bytes> {
        self.all_entries().find_map(|entry| entry.snapshot.manifest_piece(digest))
    }

    /// The manifest of a snapshot whose chunks were all written, though some may be damaged.
    pub(super) fn complete_manifest(&self, snapshot: SnapshotRef) -> Option<&Manifest> {
        self.with_chunks().find(|known| known.reference == snapshot).map(|known| &known.manifest)
    }

    /// Returns the chunks that a new snapshot can reuse.
    pub(super) fn existing(&self, log_base: Height) -> Existing {
        Existing { snapshots: self.with_chunks().cloned().collect(), log_base }
    }

    /// The newest snapshots that a quorum is known to have agreed on, whether or not they are on the disk.
    pub(super) fn agreements(&self) -> &BTreeSet<SnapshotRef> {
        &self.agreements
    }

    /// All manifests with their conditions, oldest first.
    pub(super) fn manifests(&self) -> impl DoubleEndedIterator<Item = (&Manifest, Condition)> {
        self.entries.iter().map(|entry| (&entry.snapshot.manifest, entry.condition))
    }

    pub(super) fn contains(&self, snapshot: SnapshotRef) -> bool {
        self.all_entries().any(|entry| entry.snapshot.reference == snapshot)
    }

    pub fn has_height(&self, height: Height) -> bool {
        self.entries.iter().any(|entry| entry.height() == height)
    }

    /// Returns whether a complete snapshot has this height. Some of its chunks may be damaged.
    pub(super) fn has_complete(&self, height: Height) -> bool {
        self.entries.iter().any(|entry| entry.height() == height && entry.condition == Condition::Complete)
    }

    /// Returns whether the newest snapshot still waits for agreement.
    pub(super) fn awaits_agreement(&self) -> bool {
        self.entries.last().is_some_and(|entry| !entry.agreed)
    }

    /// The snapshot to offer to lagging peers: the newest agreed one, if the log continues from it.
    pub fn offer(&self, log_base: Height) -> Option<SnapshotRef> {
        let newest = self.agreed().next_back()?.reference;
        (newest.block.height >= log_base).then_some(newest)
    }

    /// The height of the oldest agreed snapshot that is retained, or zero. Nothing below it is needed.
    pub(super) fn retention_floor(&self) -> Height {
        let kept = if self.is_disk_tight { 1 } else { AGREED_KEPT };
        let counts = |height: &Height| self.is_disk_tight || !self.is_extra(*height);
        self.agreed().map(Snapshot::height).filter(counts).nth_back(kept - 1).unwrap_or_default()
    }

    pub(super) fn is_extra(&self, height: Height) -> bool {
        self.extra.contains(&height)
    }

    pub(super) fn is_disk_tight(&self) -> bool {
        self.is_disk_tight
    }

    /// The newest agreed snapshot below `block` that the log continues from.
    pub fn trusted_below(&self, block: Height, log_base: Height) -> Option<&Manifest> {
        self.agreed()
            .rfind(|snapshot| (log_base..block).contains(&snapshot.height()))
            .map(|snapshot| &snapshot.manifest)
    }

    /// The highest height at which an agreed snapshot confirms the execution with the digests `digest_at`, or zero.
    pub fn confirmed_height(&self, digest_at: impl Fn(Height) -> Option<Digest>) -> Height {
        let confirms =
            |entry: &&Entry| entry.agreed && digest_at(entry.height()) == Some(entry.snapshot.manifest.digest);
        self.entries.iter().rfind(confirms).map_or(Height::ZERO, Entry::height)
    }

    /// The next snapshot that a replica without a state should try, among those that the log continues from. Attempts
    /// cycle from new to old, and `last` is the previous one. The first prefers an intact snapshot, and then an agreed
    /// one, because that can also be offered to peers.
    pub fn next_to_load(&self, log_base: Height, last: Option<Height>) -> Option<&Manifest> {
        let is_candidate = |entry: &&Entry| entry.condition.may_load() && entry.height() >= log_base;
        let candidates = || self.entries.iter().filter(is_candidate);
        let preferred = match last {
            Some(last) => candidates().rfind(|entry| entry.height() < last),
            None => candidates().max_by_key(|entry| (self.is_intact(entry), entry.agreed)),
        };
        preferred.or_else(|| candidates().next_back()).map(|entry| &entry.snapshot.manifest)
    }

    /// The lowest snapshot above `height`, and the file of its manifest.
    pub fn snapshot_above(&self, height: Height) -> Option<(String, &Arc<Snapshot>)> {
        let entry = self.entries.iter().find(|entry| entry.height() > height)?;
        Some((entry.file_name(), &entry.snapshot))
    }

    /// The chunk after `last` in a round through the intact chunks of all snapshots. The round follows their digests
    /// upward from `origin`, continues with the lowest one, and ends at `origin`.
    pub fn next_in_round(&self, origin: Digest, last: Option<Digest>) -> Option<Digest> {
        let higher = self.chunk_above(last.or(Some(origin)));
        let has_wrapped = last.is_some_and(|last| last <= origin);
        if !has_wrapped && higher.is_some() {
            return higher;
        }
        let next = if has_wrapped { higher } else { self.chunk_above(None) };
        next.filter(|chunk| *chunk <= origin)
    }

    /// The intact chunk with the lowest digest above `last`, among the chunks of all snapshots.
    fn chunk_above(&self, last: Option<Digest>) -> Option<Digest> {
        let next = |snapshot: &Arc<Snapshot>| snapshot.chunks_after(last).find(|chunk| self.has_intact_chunk(*chunk));
        self.with_chunks().filter_map(next).min()
    }

    /// The size of a chunk that belongs to a snapshot in the catalog.
    pub(super) fn chunk_bytes(&self, chunk: Digest) -> Option<u32> {
        self.with_chunks().find_map(|snapshot| snapshot.chunk_bytes(chunk))
    }

    /// Returns whether the chunk belongs to a snapshot in the catalog.
    pub fn uses_chunk(&self, chunk: Digest) -> bool {
        self.with_chunks().any(|snapshot| snapshot.has(chunk))
    }

    /// Returns whether the chunk belongs to a snapshot in the catalog, or may belong to one whose manifest is lost.
    pub(super) fn keeps_chunk(&self, chunk: Digest) -> bool {
        !self.unreplaced.is_empty() || self.uses_chunk(chunk)
    }

    /// The chunks that may belong to a snapshot whose manifest is lost.
    pub(super) fn unlisted_chunks(&self) -> Vec<Digest> {
        if self.unreplaced.is_empty() {
            return Vec::new();
        }
        self.loose.iter().copied().filter(|chunk| !self.uses_chunk(*chunk)).collect()
    }

    /// Returns whether the chunk is loose. Until the first sweep, that holds for all that the start has found.
    pub fn has_loose_chunk(&self, chunk: Digest) -> bool {
        self.loose.contains(&chunk)
    }

    /// Returns whether the chunk is on the disk and not known to be damaged.
    pub fn has_intact_chunk(&self, chunk: Digest) -> bool {
        (self.loose.contains(&chunk) || self.uses_chunk(chunk)) && !self.damaged.contains(&chunk)
    }

    pub(super) fn damaged_chunks(&self) -> &BTreeSet<Digest> {
        &self.damaged
    }

    /// Returns whether a chunk of some snapshot is damaged.
    pub(super) fn has_damaged_chunk(&self) -> bool {
        self.damaged.iter().any(|chunk| self.uses_chunk(*chunk))
    }

    /// Returns whether a lost manifest has not been replaced yet.
    pub(super) fn has_lost_manifest(&self) -> bool {
        self.lost_manifest.is_some()
    }

    /// Returns the lines of the inventory.
    pub(super) fn inventory(&self) -> BTreeSet<String> {
        let mut lines: BTreeSet<String> = self.all_entries().map(Entry::file_name).collect();
        if let Some(height) = self.stand_in
            && self.has_height(height)
        {
            lines.insert(inventory::stand_in_mark(height));
        }
        lines
    }

    /// Returns a chunk on the disk that no snapshot uses. A lost manifest leaves at least one, its first.
    pub(super) fn orphan(&self) -> Option<Digest> {
        self.loose.iter().copied().find(|chunk| !self.uses_chunk(*chunk))
    }

    pub(super) fn has_lost_manifest_below(&self, height: Height) -> bool {
        self.lost_manifest.is_some_and(|lost| lost < height)
    }

    /// Returns whether startup found a manifest at or below `height` damaged or missing.
    pub(super) fn lost_manifest_up_to(&self, height: Height) -> bool {
        self.lost_manifest.is_some_and(|lost| lost <= height)
    }
}

// Changes to snapshots.
impl Catalog {
    pub(super) fn set_disk_tight(&mut self, is_tight: bool) {
        self.is_disk_tight = is_tight;
    }

    /// Marks a snapshot as extra. The one at `writing` may not be in the catalog yet.
    pub(super) fn set_extra(&mut self, height: Height, writing: Height) {
        self.extra.retain(|extra| *extra == writing || self.entries.iter().any(|entry| entry.height() == *extra));
        self.extra.insert(height);
    }

    /// The snapshot at the log's base is needed, whoever wanted it.
    pub(super) fn on_log_compacted(&mut self, base: Height) {
        self.extra.remove(&base);
    }

    /// Takes the list that startup has read, before any snapshot is added. `None` says that its file is damaged.
    pub(super) fn set_agreements(&mut self, listed: Option<BTreeSet<SnapshotRef>>) {
        self.has_unrecorded_agreement = listed.is_none();
        self.agreements = listed.unwrap_or_default();
    }

    pub(super) fn add_agreement(&mut self, snapshot: SnapshotRef) {
        let is_new = self.agreements.insert(snapshot);
        while self.agreements.len() > agreed::LISTED_MAX {
            self.agreements.pop_first();
        }
        // A snapshot that is older than all of a full list has just been dropped again.
        if is_new && self.agreements.contains(&snapshot) {
            self.has_unrecorded_agreement = true;
        }
    }

    /// Returns whether the next sweep has to write the list of agreements.
    pub(super) fn has_unrecorded_agreement(&self) -> bool {
        self.has_unrecorded_agreement
    }

    /// Adds a snapshot that startup found on the disk.
    pub(super) fn add_found(&mut self, snapshot: Arc<Snapshot>, condition: Condition) {
        let agreed = condition == Condition::Complete && self.agreements.contains(&snapshot.reference);
        self.insert(Entry { snapshot, agreed, kept_up: false, condition });
    }

    /// Adds a snapshot that this replica has written.
    pub(super) fn add_taken(&mut self, snapshot: Arc<Snapshot>, kept_up: bool) {
        self.lost_manifest = None;
        self.insert(Entry { snapshot, agreed: false, kept_up, condition: Condition::Complete });
    }

    /// Adds a snapshot that was fetched from peers, who offer only agreed ones.
    pub(super) fn add_installed(&mut self, snapshot: Arc<Snapshot>) {
        self.lost_manifest = None;
        self.insert(Entry { snapshot, agreed: true, kept_up: false, condition: Condition::Complete });
    }

    /// Adds an agreed manifest as the new log base and drops the snapshots below it.
    pub(super) fn add_base(&mut self, snapshot: Arc<Snapshot>) {
        self.entries.retain(|entry| entry.height() > snapshot.height());
        self.drop_set_aside_up_to(snapshot.height());
        self.insert(Entry { snapshot, agreed: true, kept_up: false, condition: Condition::ManifestOnly });
    }

    fn insert(&mut self, entry: Entry) {
        if entry.agreed {
            self.add_agreement(entry.snapshot.reference);
        }
        // Both would have the same file.
        self.set_aside.retain(|other| other.file_name() != entry.file_name());
        match self.entries.binary_search_by_key(&entry.height(), Entry::height) {
            Ok(index) => self.entries[index] = entry,
            Err(index) => self.entries.insert(index, entry),
        }
    }

    /// Marks the complete snapshots for which `has_quorum` holds as agreed. Returns how many were marked, and how many
    /// of those had kept up.
    pub(super) fn mark_agreed(&mut self, has_quorum: impl Fn(SnapshotRef) -> bool) -> (usize, usize) {
        let mut marked = Vec::new();
        let mut kept_up = 0;
        for entry in &mut self.entries {
            let snapshot = entry.snapshot.reference;
            let is_candidate = entry.condition == Condition::Complete && !entry.agreed;
            if is_candidate && (self.agreements.contains(&snapshot) || has_quorum(snapshot)) {
                entry.agreed = true;
                marked.push(snapshot);
                if entry.kept_up {
                    kept_up += 1;
                }
            }
        }
        for snapshot in &marked {
            self.add_agreement(*snapshot);
        }
        (marked.len(), kept_up)
    }

    /// Marks the snapshot of the log base as agreed if being the base `implies_agreement`. Returns it if it can be
    /// offered.
    pub(super) fn set_base(&mut self, base: BlockRef, implies_agreement: bool) -> Option<SnapshotRef> {
        let entry = self.entries.iter_mut().find(|entry| entry.snapshot.manifest.block == base)?;
        entry.agreed |= implies_agreement;
        self.stand_in = if entry.agreed { None } else { Some(base.height) };
        let can_be_offered = entry.agreed && entry.condition == Condition::Complete;
        can_be_offered.then_some(entry.snapshot.reference)
    }

    /// Returns true once, when the snapshot that stood in for the log's base has become an agreed one.
    pub(super) fn take_confirmed_stand_in(&mut self) -> bool {
        let Some(height) = self.stand_in else { return false };
        let is_agreed = self.entries.iter().any(|entry| entry.agreed && entry.height() == height);
        if is_agreed {
            self.stand_in = None;
        }
        is_agreed
    }

    /// Marks a snapshot that failed to load. It stays in the catalog, because the log may need it as its base.
    pub(super) fn mark_unreadable(&mut self, block: BlockRef) {
        if let Some(entry) = self.entries.iter_mut().find(|entry| entry.snapshot.manifest.block == block) {
            entry.condition = Condition::Unreadable;
        }
    }

    /// Marks a snapshot that has loaded, and its chunks, as intact. Returns false if there is no such snapshot.
    pub(super) fn mark_readable(&mut self, manifest: &Manifest) -> bool {
        let matches = |entry: &&mut Entry| entry.condition.may_load() && entry.snapshot.manifest == *manifest;
        let Some(entry) = self.entries.iter_mut().find(matches) else { return false };
        entry.condition = Condition::Complete;
        self.damaged.retain(|chunk| !entry.snapshot.has(*chunk));
        true
    }

    pub(super) fn record_lost_manifest(&mut self, file: &str, height: Height) {
        self.unreplaced.insert(file.to_owned(), height);
        self.lost_manifest = Some(self.lost_manifest.map_or(height, |lost| lost.min(height)));
    }

    /// Records that a manifest of unknown height may be lost, and assumes the worst. It may have been the log's base,
    /// below all others. It may also have been the newest, so its chunks stay until a still newer snapshot is agreed.
    pub(super) fn record_unknown_loss(&mut self) {
        let newest = self.entries.last().map_or(Height::ZERO, Entry::height);
        self.unreplaced.insert(inventory::UNKNOWN_LOSS_MARK.to_owned(), newest.next());
        self.lost_manifest = Some(Height::ZERO);
    }

    /// Drops the snapshots below the retention floor and the outdated extra ones, unless they are `in_use`. Then drops
    /// the excess over `max`.
    pub(super) fn prune(&mut self, max: usize, in_use: impl Fn(Height) -> bool) -> Pruned {
        let floor = self.retention_floor();
        let newest = self.agreed().next_back().map_or(Height::ZERO, Snapshot::height);
        let is_outdated = |entry: &Entry| {
            let is_superseded_extra = entry.height() < newest && self.extra.contains(&entry.height());
            entry.height() < floor || is_superseded_extra
        };
        let mut dropped: Vec<Entry> =
            self.entries.extract_if(.., |entry| is_outdated(entry) && !in_use(entry.height())).collect();

        let mut unagreed = 0;
        while self.entries.len() > max {
            // Agreed snapshots support the log and the offer, and the newest snapshot may be agreed next. Any other one
            // is dropped first.
            let older = &self.entries[..self.entries.len() - 1];
            let index = match older.iter().rposition(|entry| !entry.agreed) {
                Some(index) => {
                    unagreed += 1;
                    index
                }
                None => self.entries.iter().position(is_outdated).unwrap_or(0),
            };
            dropped.push(self.entries.remove(index));
        }
        let lowest_unagreed = dropped.iter().filter(|entry| !entry.agreed).map(Entry::height).min();
        Pruned { total: dropped.len(), unagreed, lowest_unagreed }
    }

    /// Drops the snapshots in a suspect range, except for agreed ones. A suspect log base is only marked, because the
    /// log cannot be opened without it.
    pub(super) fn discard(&mut self, suspect: SuspectRange, log_base: Height) {
        let is_trusted = |entry: &Entry| entry.agreed || (suspect.exact && entry.height() < suspect.from);
        self.entries.retain(|entry| is_trusted(entry) || entry.height() == log_base);
        self.set_aside.retain(is_trusted);
        for entry in self.entries.iter_mut().filter(|entry| !is_trusted(entry)) {
            entry.condition = entry.condition.suspected();
        }
    }

    /// Drops the suspect snapshots other than the log base. Returns whether there were any.
    pub(super) fn drop_suspect(&mut self, base: BlockRef) -> bool {
        let before = self.entries.len();
        self.entries.retain(|entry| entry.condition != Condition::Suspect || entry.snapshot.manifest.block == base);
        self.entries.len() != before
    }

    /// Sets the newest snapshot aside, or drops it if it is suspect.
    pub(super) fn set_newest_aside(&mut self) {
        let newest = self.entries.pop().expect("the log was rejected because of a snapshot");
        if newest.condition != Condition::Suspect {
            self.set_aside.push(newest);
        }
    }

    /// Returns the snapshots whose blocks are on the chain again to the others. Returns the highest of these blocks, or
    /// the genesis.
    pub(super) fn take_back_set_aside(&mut self, is_on_chain: impl Fn(BlockRef) -> bool) -> BlockRef {
        let usable: Vec<Entry> =
            self.set_aside.extract_if(.., |entry| is_on_chain(entry.snapshot.manifest.block)).collect();
        let highest = usable.iter().map(|entry| entry.snapshot.manifest.block).max();
        for entry in usable {
            self.insert(entry);
        }
        highest.unwrap_or(BlockRef::GENESIS)
    }

    /// Drops the snapshots that are set aside at or below `height`. Returns whether there were any.
    pub(super) fn drop_set_aside_up_to(&mut self, height: Height) -> bool {
        let before = self.set_aside.len();
        self.set_aside.retain(|entry| entry.height() > height);
        self.set_aside.len() != before
    }
}

// Changes to chunks.
impl Catalog {
    /// Marks a chunk as damaged. Returns whether that is new.
    pub(super) fn mark_chunk_damaged(&mut self, chunk: Digest) -> bool {
        self.damaged.insert(chunk)
    }

    pub(super) fn mark_chunk_repaired(&mut self, chunk: Digest) {
        self.damaged.remove(&chunk);
    }

    pub(super) fn mark_loose_damaged(&mut self) {
        self.damaged.extend(&self.loose);
    }

    pub(super) fn add_loose(&mut self, mut chunks: BTreeSet<Digest>) {
        // A start and a sweep may bring millions, so the smaller set goes into the larger one.
        if chunks.len() > self.loose.len() {
            std::mem::swap(&mut chunks, &mut self.loose);
        }
        self.loose.extend(chunks);
    }

    pub(super) fn remove_loose(&mut self, chunks: impl IntoIterator<Item = Digest>) {
        for chunk in chunks {
            self.loose.remove(&chunk);
        }
    }

    /// Lists the files that a sweep must keep. The loose chunks move into the result, and the sweep returns those that
    /// it keeps.
    pub(super) fn start_sweep(&mut self, fetching: Option<Arc<Manifest>>, keep_loose: bool) -> Retained {
        let newest_agreed = self.agreed().next_back().map(Snapshot::height);
        // The chunks of a lost manifest go once an agreed snapshot has reached its height, or the disk needs the space.
        let needs_space = self.is_disk_tight;
        self.unreplaced.retain(|_, lost| Some(*lost) > newest_agreed && !needs_space);

        // A lost manifest stays in the inventory, so that the next start keeps its chunks too.
        let mut manifests = self.inventory();
        manifests.extend(self.unreplaced.keys().cloned());
        let has_unlisted_chunks = !self.unreplaced.is_empty();
        let keep_loose = if has_unlisted_chunks { !planted!("chunks-of-lost-manifest-swept") } else { keep_loose };

        let agreements = if self.has_unrecorded_agreement { Some(self.agreements.clone()) } else { None };
        self.has_unrecorded_agreement = false;
        let has_stand_in = self.stand_in.is_some_and(|height| self.has_height(height));
        let witness = if has_stand_in { self.orphan() } else { None };
        Retained {
            manifests,
            agreements,
            snapshots: self.with_chunks().cloned().collect(),
            fetching,
            witness,
            loose: std::mem::take(&mut self.loose),
            keep_loose,
            volume: None,
        }
    }
}
