//! Snapshots: taken at heights that the replicated state fixes, agreed on, served, fetched, and the log cut below them.
//! PROTOCOL §4, DESIGN §6 and §7.
//!
//! | module | what it does |
//! |---|---|
//! | `anchor` | what bounds the log of a replica that stays fenced |
//! | [`manifest`] | what a snapshot consists of, and the names of its files |
//! | `drive` | what an engine does about snapshots, and when |
//! | `fetching` | the same about a snapshot of peers: which one, giving up, installing it |
//! | [`inventory`] | which manifests must be on the disk |
//! | [`job`] | reading and writing chunks, beside the core thread |
//! | [`mending`] | damaged chunks, written anew from the state |
//! | `opening` | what a start finds on the disk, and what the log may begin with |
//! | `serving` | what peers ask for, and what stays for them while they fetch it |
//! | `stride` | which points to take when not all can be |
//! | [`sweep`] | removing what belongs to no snapshot that is kept |
//! | `transfer` | fetching a snapshot from peers |
//! | `verifying` | reading what a start did not load |
//!
//! *Taking.* Applying a block says whether its height is a snapshot point; all replicas have the same. The state is frozen in
//! no time and written by jobs, once the own log holds the block. If the one before is still being written, or the disk is
//! full, this point is left out; and who cannot keep up takes fewer points, which those who can take as well ([`stride`]).
//!
//! *Agreeing.* Replicas tell each other what they have. Once a quorum, itself included, named the same digest, a snapshot is
//! offered to peers that lag, and only then does it make the log below the second newest such one superfluous. Two
//! of those are kept, and what a peer fetches.
//!
//! *Serving* is paced, and *fetching* bounded, so that neither slows the service down.

mod anchor;
mod drive;
mod fetching;
pub mod inventory;
pub mod job;
pub mod manifest;
pub mod mending;
mod opening;
mod serving;
pub(crate) mod stride;
pub mod sweep;
pub(crate) mod transfer;
mod verifying;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lockstep_consensus::Moment;
use lockstep_types::{Digest, Height, Slot, SnapshotRef};

use crate::damage::Damage;
use anchor::Anchor;
use job::{Origin, SnapshotError, Writing};
use manifest::{Manifest, Snapshot};
use serving::Serving;
use stride::Stride;
use transfer::Transfer;

/// Snapshots that a quorum agreed on and that are kept.
const KEPT: usize = 2;
/// Snapshots kept at most, agreed on or not: when peers are away for long, most of the newer ones go, and when peers fetch for long,
/// the oldest ones.
const KEPT_MAX: usize = 4;
/// Snapshots whose names are remembered at most, with who said them.
const NAMED_MAX: usize = 256;
/// Microseconds after which a peer that owes a part of a snapshot and says nothing is asked no more: at first, and after attempts
/// that came to nothing because peers were silent.
const PATIENCE: u64 = 1_000_000;
const PATIENCE_MAX: u64 = 16_000_000;
/// The longest pause, in microseconds, after this replica itself could not take a snapshot.
const REST_MAX: u64 = 64_000_000;

/// Microseconds between two snapshots that a leader has taken for peers that lack one: at first, and as long as none is agreed on.
const PROPOSE_AGAIN: u64 = 10_000_000;
const PROPOSE_AGAIN_MAX: u64 = 640_000_000;

/// How snapshots are served and announced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotOptions {
    /// Bytes a second served to all peers together.
    pub serve_bytes_per_second: u64,
    /// Microseconds between two questions to a voter that is not known to have the newest snapshot.
    pub announce: u64,
    /// Bytes of log that a leader keeps for a follower that lags but answers; beyond, it has to fetch a snapshot.
    pub retain_bytes: u64,
}

impl Default for SnapshotOptions {
    fn default() -> Self {
        SnapshotOptions { serve_bytes_per_second: 64 << 20, announce: 1_000_000, retain_bytes: 256 << 20 }
    }
}

/// All that a replica knows of snapshots.
#[derive(Debug)]
pub(crate) struct Snapshots {
    options: SnapshotOptions,
    origin: Origin,
    /// Bytes of the disk that are kept for the log.
    reserve: u64,
    /// On the disk, oldest first.
    kept: Vec<Kept>,
    /// Chunks on the disk of an attempt to fetch or to write one that came to nothing, or whose end this process did not see:
    /// the next attempt need not fetch them. They are checked when they are loaded.
    loose: BTreeSet<Digest>,
    /// Chunks that were found damaged: what names them is no reason to believe in them. They are written or fetched anew.
    damaged: BTreeSet<Digest>,
    /// Of these, what the state was asked for once, to write it anew: it had changed.
    hopeless: BTreeSet<Digest>,
    /// Of those, what the state had and the disk did not take, and when to try again: that is a walk through all of it.
    unwritten: Option<(Moment, BTreeSet<Digest>)>,
    /// Damaged chunks are being written anew.
    mending: bool,
    /// What each peer said that it has, oldest first.
    named: BTreeMap<Slot, Vec<SnapshotRef>>,
    /// Who ever named these, since this start. Agreeing is about equal states: who writes slowly has one when others have let go of it.
    ever_named: BTreeMap<SnapshotRef, BTreeSet<Slot>>,
    /// One that is being written.
    writing: Option<Underway>,
    /// What is being written is of a state that is believed no more.
    doomed: bool,
    stride: Stride,
    transfer: Option<Transfer>,
    /// On a replica that stays fenced.
    anchor: Anchor,
    /// What a damaged log did not lead over. It stays until all that was in that log is there again: perhaps nobody has it.
    aside: Vec<Kept>,
    /// Microseconds that a peer may leave a question of the next transfer open.
    patience: u64,
    /// A transfer failed: not before then does the next one begin. After a failure of this replica's own, such as a full disk, that takes
    /// a while.
    rests_until: Option<Moment>,
    /// Microseconds of the next such pause.
    rest: u64,
    /// Loading what was transferred.
    loading: bool,
    /// The lowest manifest that the start found damaged or missing, until a snapshot has taken its place.
    lost: Option<Height>,
    /// Since the start, or since the disk failed an installation, none was fetched, and none agreed on, which would say that none needs to
    /// be: chunks that are left of an attempt stay for the next one.
    resumes: bool,
    /// Files may be left that belong to no snapshot.
    sweep: bool,
    /// Not before then.
    sweep_at: Moment,
    /// A sweep is under way: nothing is begun meanwhile that writes what it may remove.
    sweeping: bool,
    serving: Serving,
    /// When the newest is announced next.
    announce_at: Moment,
    /// Not before then another is taken for peers that lack one.
    propose_at: Moment,
    propose_pause: u64,
    /// Why the last one was not taken or fetched.
    trouble: Option<String>,
    /// Damage that the host was not told yet.
    found: Vec<Damage>,
    counters: SnapshotCounters,
}

/// A snapshot that is being written.
#[derive(Debug)]
struct Underway {
    /// It begins once its block is in the log on the own disk, and nothing is being swept. A snapshot that the log does not lead
    /// over would say at the next start what this replica does not hold.
    waiting: Option<Box<Writing>>,
    /// No point that would have been taken came since it began.
    kept_up: bool,
    /// Chunks that were damaged when it began, and so are written anew.
    anew: BTreeSet<Digest>,
}

#[derive(Debug)]
struct Kept {
    snapshot: Arc<Snapshot>,
    /// A quorum named it: since this start, or else nobody had offered it, and no log had been cut below it.
    agreed: bool,
    /// It was written here before the next point came that this replica would have taken.
    in_time: bool,
    holding: Holding,
}

/// What is on the disk of a snapshot. One that is not whole serves for nothing but as a beginning of the log, which may stand on
/// it, until newer ones take its place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Holding {
    /// All of it, as far as is known.
    Whole,
    /// A chunk cannot be read.
    Damaged,
    /// A quorum is against the state, which a fence says.
    Doubted,
    /// Nothing but the manifest was fetched, under a name of its own.
    Manifest,
}

/// Counters since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotCounters {
    /// Snapshots written.
    pub taken: u64,
    /// Snapshot points left out: the disk refused, or the one before was still being written.
    pub left_out: u64,
    /// Snapshots of peers installed.
    pub installed: u64,
    /// Attempts to fetch one that came to nothing.
    pub not_installed: u64,
    /// Chunks served to peers.
    pub served: u64,
}

/// Snapshots as this replica knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotStatus {
    /// The newest on the disk.
    pub newest: Option<Height>,
    /// The newest that a quorum agrees on.
    pub agreed: Option<Height>,
    /// The height below which the log is gone.
    pub log_begins_above: Height,
    /// One being fetched: its height, chunks on the disk, of how many.
    pub fetching: Option<(Height, usize, usize)>,
    /// Why the last one was not taken or fetched, none once one was; or what is damaged of the log.
    pub trouble: Option<String>,
    /// Counters since the start.
    pub counters: SnapshotCounters,
}

impl Snapshots {
    /// Those that are whole, oldest first. One with a damaged chunk is so again once a newer one has written that anew.
    fn whole(&self) -> impl DoubleEndedIterator<Item = &Kept> {
        let damaged = |kept: &Kept| self.damaged.iter().any(|chunk| kept.snapshot.has(*chunk));
        self.kept.iter().filter(move |kept| kept.holding == Holding::Whole && !damaged(kept))
    }

    /// The one that is offered to who lags: the newest that is whole and agreed on, and from which the log, which begins above `base`,
    /// goes on.
    fn offered(&self, base: Height) -> Option<SnapshotRef> {
        let newest = self.whole().rev().find(|kept| kept.agreed).map(|kept| kept.snapshot.reference);
        newest.filter(|snapshot| snapshot.block.height >= base)
    }

    /// Takes in what a peer has. `base`: the log begins above this block, so that lower ones are of no use.
    fn note_named(&mut self, from: Slot, named: Vec<SnapshotRef>, base: Height) {
        self.ever_named.retain(|snapshot, _| snapshot.block.height >= base);
        for snapshot in named.iter().filter(|snapshot| snapshot.block.height >= base) {
            self.ever_named.entry(*snapshot).or_default().insert(from);
        }
        while self.ever_named.len() > NAMED_MAX {
            self.ever_named.pop_first();
        }
        self.named.insert(from, named);
    }

    /// What these are called.
    fn names(&self) -> Vec<SnapshotRef> {
        self.whole().map(|kept| kept.snapshot.reference).collect()
    }

    /// The lowest height that the log must still reach down to: that of the second newest snapshot agreed on; zero if fewer
    /// are.
    fn superfluous_below(&self) -> Height {
        let agreed = self.whole().rev().filter(|kept| kept.agreed).map(|kept| kept.snapshot.manifest.block.height);
        agreed.take(KEPT).nth(KEPT - 1).unwrap_or(Height::ZERO)
    }

    /// Those of which chunks are on the disk.
    fn with_chunks(&self) -> impl Iterator<Item = &Arc<Snapshot>> {
        self.kept.iter().filter(|kept| kept.holding != Holding::Manifest).map(|kept| &kept.snapshot)
    }

    /// Whether a chunk belongs to one of these.
    fn keeps_chunk(&self, chunk: Digest) -> bool {
        self.with_chunks().any(|snapshot| snapshot.has(chunk))
    }

    /// The manifest with this digest, of a snapshot that is whole.
    fn manifest_of(&self, digest: Digest) -> Option<&Manifest> {
        let mut whole = self.whole().map(|kept| &kept.snapshot);
        whole.find(|snapshot| snapshot.reference.manifest == digest).map(|snapshot| &snapshot.manifest)
    }

    /// Takes a new snapshot in, and lets go of what two that are agreed on make superfluous.
    fn keep(&mut self, snapshot: Arc<Snapshot>, agreed: bool, in_time: bool) {
        self.lost = None;
        self.kept.retain(|kept| kept.snapshot.reference.block.height != snapshot.reference.block.height);
        self.kept.push(Kept { snapshot, agreed, in_time, holding: Holding::Whole });
        self.kept.sort_by_key(|kept| kept.snapshot.reference.block.height);
        self.let_go();
    }

    fn let_go(&mut self) {
        let floor = self.superfluous_below();
        let before = self.kept.len();
        let height = |kept: &Kept| kept.snapshot.manifest.block.height;
        self.kept.retain(|kept| height(kept) >= floor || self.serving.fetched(height(kept)));
        // Those that are agreed on are offered, and the log rests on them. Of the others the newest may be agreed on next.
        while self.kept.len() > KEPT_MAX {
            let spare = self.kept[..self.kept.len() - 1].iter().rposition(|kept| !kept.agreed);
            if spare.is_some() {
                // The others are slower: to have any in common with them, take fewer.
                self.stride.lengthen();
            }
            self.kept.remove(spare.unwrap_or(0));
        }
        self.sweep |= self.kept.len() != before;
    }

    /// What every state begins with.
    pub(crate) fn origin(&self) -> &Origin {
        &self.origin
    }

    /// The newest snapshot below `block` that a quorum agreed on, and from which the log, which begins above `base`, goes on.
    pub(crate) fn trusted(&self, base: Height, block: Height) -> Option<Manifest> {
        let heights = base..block;
        let mut trusted =
            self.whole().filter(|kept| kept.agreed && heights.contains(&kept.snapshot.manifest.block.height));
        trusted.next_back().map(|kept| kept.snapshot.manifest.clone())
    }

    /// The highest block up to which a quorum agreed, by a snapshot, with the execution that has these digests; zero if there is none.
    pub(crate) fn agreed_with(&self, digest: impl Fn(Height) -> Option<Digest>) -> Height {
        let manifests = self.kept.iter().rev().filter(|kept| kept.agreed).map(|kept| &kept.snapshot.manifest);
        let mut same = manifests.filter(|manifest| digest(manifest.block.height) == Some(manifest.digest));
        same.next().map_or(Height::ZERO, |manifest| manifest.block.height)
    }

    /// The state was wrong from this block on, or, unless that is `exact`, from an earlier one on: its snapshots go, but for
    /// those that a quorum agreed on. Of one that the log begins with, at `base`, the manifest stays: without it there would be no
    /// next start.
    pub(crate) fn distrust_from(&mut self, block: Height, exact: bool, base: Height) {
        let height = |kept: &Kept| kept.snapshot.manifest.block.height;
        let believed = |kept: &Kept| kept.agreed || (exact && height(kept) < block);
        self.kept.retain(|kept| believed(kept) || height(kept) == base);
        self.aside.retain(believed);
        for kept in self.kept.iter_mut().filter(|kept| !believed(kept)) {
            kept.holding = doubt(kept.holding);
        }
        if self.writing.take_if(|underway| underway.waiting.is_some()).is_some() {
            self.counters.left_out += 1;
        }
        self.doomed = self.writing.is_some();
        self.sweep = true;
    }

    /// A snapshot here of whose height a quorum of others named another one: its block, its digest, and who named it.
    pub(crate) fn outvoted(&self, is_quorum: impl Fn(&BTreeSet<Slot>) -> bool) -> Option<(Height, Digest, Slot)> {
        self.whole().filter(|kept| !kept.agreed).find_map(|kept| {
            let mut others: BTreeMap<Digest, BTreeSet<Slot>> = BTreeMap::new();
            for (slot, named) in &self.named {
                let same = named.iter().filter(|theirs| theirs.block == kept.snapshot.reference.block);
                for theirs in same.filter(|theirs| theirs.manifest != kept.snapshot.reference.manifest) {
                    others.entry(theirs.manifest).or_default().insert(*slot);
                }
            }
            let quorum = others.into_values().find(|slots| is_quorum(slots))?;
            Some((kept.snapshot.reference.block.height, kept.snapshot.manifest.digest, *quorum.first()?))
        })
    }

    /// Whether nothing is left on the disk of the snapshots that are believed no more.
    pub(crate) fn is_clear(&self) -> bool {
        !self.sweep && !self.doomed && !self.sweeping
    }

    /// A snapshot that is kept cannot be loaded. Its manifest stays, since the log may stand on it.
    pub(crate) fn note_unreadable(&mut self, manifest: &Manifest, error: &SnapshotError) {
        self.note_damage(error);
        let same = self.kept.iter_mut().filter(|kept| kept.snapshot.manifest.block == manifest.block);
        same.for_each(|kept| kept.holding = Holding::Damaged);
    }

    /// A snapshot from the height `base` on whose chunks could not be read, while none is fetched: the newest one below `last`, or else of
    /// all. At first one that a quorum agreed on: who lags can have it then.
    pub(crate) fn unreadable_from(&self, base: Height, last: Option<Height>) -> Option<Manifest> {
        let damaged = self.kept.iter().filter(|kept| kept.holding == Holding::Damaged && self.transfer.is_none());
        let mut damaged = damaged.filter(|kept| kept.snapshot.manifest.block.height >= base);
        let first = match last {
            Some(last) => damaged.clone().rfind(|kept| kept.snapshot.manifest.block.height < last),
            None => damaged.clone().rfind(|kept| kept.agreed),
        };
        first.or(damaged.next_back()).map(|kept| kept.snapshot.manifest.clone())
    }

    /// One whose chunks could not be read can be, now. False if it was let go meanwhile.
    pub(crate) fn note_readable(&mut self, manifest: &Manifest) -> bool {
        let is_same = |kept: &&mut Kept| kept.snapshot.manifest == *manifest && kept.holding == Holding::Damaged;
        let Some(kept) = self.kept.iter_mut().find(is_same) else { return false };
        kept.holding = Holding::Whole;
        self.damaged.retain(|damaged| manifest.chunks.iter().all(|chunk| chunk.digest != *damaged));
        true
    }

    /// The next chunk on the disk that is not known to be damaged, by digest.
    pub(crate) fn chunk_after(&self, last: Option<Digest>) -> Option<Digest> {
        let next = self.with_chunks().flat_map(|snapshot| snapshot.chunks_after(last).find(|chunk| self.holds(*chunk)));
        next.min()
    }

    /// The manifest of the next snapshot on the disk above this height: its height, file, and what that holds. None while files are being
    /// removed.
    pub(crate) fn manifest_above(&self, height: Height) -> Option<(Height, String, Vec<u8>)> {
        let above = self.kept.iter().map(|kept| (kept.holding, &kept.snapshot.manifest));
        let above = above.filter(|(_, manifest)| manifest.block.height > height && self.is_clear());
        let (holding, manifest) = above.min_by_key(|(_, manifest)| manifest.block.height)?;
        Some((manifest.block.height, file_name(holding, manifest), manifest.to_file()))
    }

    /// Whether the snapshot of this height is kept.
    pub(crate) fn keeps(&self, height: Height) -> bool {
        self.kept.iter().any(|kept| kept.snapshot.manifest.block.height == height)
    }

    /// Something cannot be read as it was written. A chunk is written anew with the next snapshot.
    pub(crate) fn note_damage(&mut self, error: &SnapshotError) {
        let is_new = error.damaged().is_none_or(|chunk| self.damaged.insert(chunk));
        self.found.extend(error.damage().filter(|_| is_new));
        self.trouble = Some(error.to_string());
    }

    /// Whether a damaged chunk belongs to a snapshot that is kept, or no snapshot has yet taken the place of a damaged manifest.
    pub(crate) fn has_damaged(&self) -> bool {
        self.lost.is_some() || self.damaged.iter().any(|chunk| self.keeps_chunk(*chunk))
    }

    /// Whether a chunk is on the disk.
    pub(crate) fn holds(&self, chunk: Digest) -> bool {
        let named = self.loose.contains(&chunk) || self.keeps_chunk(chunk);
        named && !self.damaged.contains(&chunk)
    }

    /// When something is due.
    pub fn deadline(&self) -> Moment {
        // While a job is in its way it goes on when that is done, whatever is due.
        let goes_on = self.transfer.as_ref().filter(|_| !self.loading && !self.sweeping);
        let transfer = goes_on.map_or(Moment::from_micros(u64::MAX), Transfer::deadline);
        let due = self.serving.deadline().min(transfer).min(self.anchor.deadline()).min(self.announce_at);
        self.rests_until.map_or(due, |until| due.min(until))
    }

    pub fn counters(&self) -> SnapshotCounters {
        self.counters
    }

    pub fn status(&self, log_begins_above: Height) -> SnapshotStatus {
        let height = |kept: &Kept| kept.snapshot.manifest.block.height;
        SnapshotStatus {
            newest: self.whole().next_back().map(height),
            agreed: self.whole().rev().find(|kept| kept.agreed).map(height),
            log_begins_above,
            fetching: self.transfer.as_ref().map(|transfer| {
                let (have, all) = transfer.progress();
                (transfer.snapshot().block.height, have, all)
            }),
            trouble: self.trouble.clone(),
            counters: self.counters,
        }
    }
}

/// What is left of a snapshot whose state a quorum is against.
fn doubt(holding: Holding) -> Holding {
    match holding {
        Holding::Whole | Holding::Damaged | Holding::Doubted => Holding::Doubted,
        Holding::Manifest => Holding::Manifest,
    }
}

/// The name of the file that holds a manifest.
fn file_name(holding: Holding, manifest: &Manifest) -> String {
    match holding {
        Holding::Whole | Holding::Damaged | Holding::Doubted => manifest.file(),
        Holding::Manifest => manifest.beginning_file(),
    }
}
