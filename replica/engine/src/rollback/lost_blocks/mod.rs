//! Keeps the blocks that a replica must give up although they may have been acknowledged.
//!
//! A leader that was elected with the help of a rolled-back replica can lack committed blocks. When a replica that has
//! them returns, consensus replaces them like any uncommitted blocks, because the commit pointer is not durable. Two
//! kinds of evidence tell that from the ordinary replacement after an election:
//!
//! - The peer records in the log show that a quorum had one of the blocks before any of them voted for a later view.
//! - A member turns out to be rolled back, and may have acknowledged one of the blocks. That can become known after the
//!   replacement, so replaced blocks stay in memory for a while.
//!
//! The blocks then go into a [`file`], and the log waits for that. The replica reports each such file until an
//! administrator deletes it.
//!
//! If the replica knows that the blocks are committed, consensus refuses to replace them. The replica then ignores its
//! peers, so that it neither serves its state nor overwrites it with their snapshot. The file only says so.

pub mod file;

use std::collections::{BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;

use lockstep_consensus::{FetchRefusal, Message, Moment, ROUNDS_AHEAD};
use lockstep_types::{Block, BlockRef, Height, Slot, planted};
use lockstep_wal::Disk;

use super::{PeerRecords, Rank, Watermark};
use crate::consensus::ConsensusView;
use crate::jobs::Job;
use crate::log::Log;
use crate::output::OutputBuffer;
use file::LostBlocksFile;

/// The most bytes of blocks that are kept from one replacement. They pass through the memory.
const KEPT_BYTES_MAX: usize = 256 << 20;
/// The bytes of blocks after which another file begins.
const FILE_BYTES: usize = 8 << 20;
/// The microseconds for which replaced blocks wait for the proof of a rollback. Peers send it when they connect.
const PROOF_WAIT: u64 = 60_000_000;
/// The microseconds between two searches for the files, and before a failed write is repeated.
const CHECK_INTERVAL: u64 = 1_000_000;
/// The number of times that a peer must refuse the last committed block. One refusal may be the late answer to a
/// request for another block of that height.
const REFUSALS_MIN: u32 = 8;

/// The blocks that a rolled-back member may have acknowledged and then lost.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Doubt {
    /// The head that the member still had.
    pub above: Rank,
    /// The local head when the rollback became known.
    pub upto: Rank,
}

impl Doubt {
    fn covers(self, rank: Rank) -> bool {
        self.above < rank && rank <= self.upto
    }
}

/// The component that keeps and reports lost blocks.
#[derive(Debug, Default)]
pub(crate) struct LostBlocks {
    /// The highest block that a quorum had before this process started.
    on_quorum: Option<Rank>,
    /// The last blocks that were replaced without any evidence, and the time until which they are kept.
    replaced: Option<(Vec<Block>, Moment)>,
    /// The committed height that peers have refused, and how often.
    refusals: (Height, u32),
    /// True once the peers have committed another chain than this replica.
    has_forked: bool,
    /// Whether the requests are those of the key-value machine, which the files show decoded.
    is_key_value: bool,

    unwritten: VecDeque<Arc<LostBlocksFile>>,
    /// The names of the files on the disk.
    files: Vec<String>,
    /// Whether a job is running, and whether it writes the first of `unwritten`.
    job_writes: Option<bool>,
    next_job_at: Moment,
    has_failed: bool,
}

impl LostBlocks {
    /// Creates the component at startup. The `records` come from the `log`, and `files` are those of the disk.
    pub fn new(
        log: &Log<impl Disk>,
        records: &PeerRecords,
        files: &[String],
        is_key_value: bool,
        consensus: &impl ConsensusView,
    ) -> Self {
        let on_quorum = highest_on_quorum(log, records, consensus);
        LostBlocks { on_quorum, is_key_value, files: file::among(files), ..LostBlocks::default() }
    }

    /// The names of the files, including those that are not written yet.
    pub fn files(&self) -> Vec<String> {
        let unwritten = self.unwritten.iter().map(|file| file.name().to_owned());
        let names: BTreeSet<String> = self.files.iter().cloned().chain(unwritten).collect();
        names.into_iter().collect()
    }

    #[inline]
    pub fn has_forked(&self) -> bool {
        self.has_forked
    }

    /// Returns whether the log must wait, so that a crash cannot lose the blocks. A full disk must not stop it.
    #[inline]
    pub fn holds_log(&self) -> bool {
        !self.unwritten.is_empty() && !self.has_failed
    }

    /// Takes the blocks at `heights`, which the log is about to replace.
    pub fn on_replacing(
        &mut self,
        now: Moment,
        heights: RangeInclusive<Height>,
        doubt: Option<Doubt>,
        log: &Log<impl Disk>,
    ) {
        self.on_replaced(now, read_blocks(heights, log), doubt);
    }

    /// Takes the blocks that damage had cut off from the chain, and that another chain has replaced since.
    pub fn on_detached_replaced(&mut self, now: Moment, blocks: impl Iterator<Item = Block>, doubt: Option<Doubt>) {
        let blocks = collect_bounded(blocks);
        let Some(last) = blocks.last().map(Block::reference) else { return };
        // A doubt ends at the head of the chain, which lacked these blocks.
        let doubt = doubt.map(|doubt| Doubt { upto: doubt.upto.max(last.rank()), ..doubt });
        self.on_replaced(now, blocks, doubt);
    }

    fn on_replaced(&mut self, now: Moment, blocks: Vec<Block>, doubt: Option<Doubt>) {
        if blocks.iter().any(|block| self.may_be_acknowledged(block.reference(), doubt)) {
            self.keep(blocks);
        } else {
            self.replaced = Some((blocks, now.plus(PROOF_WAIT)));
        }
    }

    /// Examines the log before it is replaced by the snapshot of a block that is not on its chain.
    pub fn on_installing(
        &mut self,
        snapshot: BlockRef,
        doubt: Option<Doubt>,
        consensus: &impl ConsensusView,
        log: &Log<impl Disk>,
    ) {
        let chain = consensus.chain();
        let head = chain.head();
        let conflicts = snapshot.height <= head.height;
        if !conflicts && snapshot.view == head.view {
            // A view has one chain, so the snapshot includes the whole log.
            return;
        }
        // It is unknown where the chains part. A log that is merely short needs the evidence of a rollback.
        let loses_quorum_block = self.on_quorum.is_some_and(|(view, height)| {
            snapshot.height <= height && chain.at(height).is_some_and(|block| block.view == view)
        });
        for height in (chain.base().height.next().get()..=head.height.get()).map(Height::new) {
            let is_in_doubt = match (doubt, chain.at(height)) {
                (Some(doubt), Some(block)) => doubt.covers(block.rank()),
                _ => false,
            };
            if is_in_doubt || (loses_quorum_block && height > consensus.committed().height) {
                self.keep(read_blocks(height..=head.height, log));
                return;
            }
        }
    }

    /// Returns whether a peer's message shows that it has committed another chain.
    #[inline]
    pub fn shows_fork(&mut self, message: &Message, consensus: &impl ConsensusView) -> bool {
        let own = consensus.committed();
        match message {
            Message::Propose { view, committed, .. } | Message::Heartbeat { view, committed, .. } => {
                // A deposed leader may be the one whose chain the service has left. It must not stop the others.
                let current = consensus.view();
                if *view < current || view.round > current.round.saturating_add(ROUNDS_AHEAD) {
                    return false;
                }
                if committed.height > own.height {
                    return false;
                }
                // Views never decrease along a chain, so this one has no later view at or below its committed block.
                if committed.view > own.view {
                    return true;
                }
                consensus.chain().at(committed.height).is_some_and(|block| block != *committed)
            }
            Message::Fetched { after, blocks: Err(FetchRefusal::Diverged), committed }
                if *after == own.height && committed.height >= own.height =>
            {
                let (height, count) = self.refusals;
                let count = if height == own.height { count + 1 } else { 1 };
                self.refusals = (own.height, count);
                count >= REFUSALS_MIN
            }
            _ => false,
        }
    }

    /// Records that the peers have left the chain that ends with `committed`.
    pub fn on_fork(&mut self, committed: BlockRef) {
        self.has_forked = true;
        self.unwritten.push_back(Arc::new(LostBlocksFile::of_fork(committed)));
    }

    /// Keeps replaced blocks if a rollback has become known since, and starts the job that is due.
    pub fn poll(&mut self, now: Moment, doubt: Option<Doubt>, out: &mut OutputBuffer) {
        if let Some((blocks, until)) = self.replaced.take() {
            if doubt.is_some() && blocks.iter().any(|block| self.may_be_acknowledged(block.reference(), doubt)) {
                self.keep(blocks);
            } else if now < until {
                self.replaced = Some((blocks, until));
            }
        }

        // Existing files are work too, because the job notices when an administrator has deleted one.
        let has_work = !self.unwritten.is_empty() || !self.files.is_empty();
        let is_due = self.holds_log() || now >= self.next_job_at;
        if has_work && is_due && self.job_writes.is_none() {
            let file = self.unwritten.front().cloned();
            self.job_writes = Some(file.is_some());
            out.start_job(Job::UpdateLostBlocks(file));
        }
    }

    /// Handles the end of the job. `files` are those that are now on the disk, or `None` if the job has failed.
    pub fn on_job_done(&mut self, now: Moment, files: Option<Vec<String>>) {
        let was_write = self.job_writes.take().expect("a job is running");
        self.next_job_at = now.plus(CHECK_INTERVAL);
        self.has_failed = files.is_none();
        if let Some(files) = files {
            self.files = files;
            if was_write {
                self.unwritten.pop_front();
            }
        }
    }

    fn may_be_acknowledged(&self, block: BlockRef, doubt: Option<Doubt>) -> bool {
        self.on_quorum == Some(block.rank())
            || doubt.is_some_and(|doubt| doubt.covers(block.rank()))
            || planted!("every-replacement-reported")
    }

    /// Queues the blocks for writing, in files of about [`FILE_BYTES`].
    fn keep(&mut self, blocks: Vec<Block>) {
        let mut rest = blocks.into_iter().peekable();
        while rest.peek().is_some() {
            let mut bytes = 0;
            let mut part = Vec::new();
            while bytes < FILE_BYTES
                && let Some(block) = rest.next()
            {
                bytes += block.body().len();
                part.push(block);
            }
            self.unwritten.push_back(Arc::new(LostBlocksFile::of_blocks(part, self.is_key_value)));
        }
    }
}

/// Reads blocks up to [`KEPT_BYTES_MAX`]. A damaged block is left out.
fn read_blocks(heights: RangeInclusive<Height>, log: &Log<impl Disk>) -> Vec<Block> {
    let heights = (heights.start().get()..=heights.end().get()).map(Height::new);
    collect_bounded(heights.filter_map(|height| log.block(height).ok()))
}

fn collect_bounded(blocks: impl Iterator<Item = Block>) -> Vec<Block> {
    let mut collected = Vec::new();
    let mut bytes = 0;
    for block in blocks {
        bytes += block.body().len();
        collected.push(block);
        if bytes >= KEPT_BYTES_MAX {
            break;
        }
    }
    collected
}

/// Returns the highest block of the head's view that a quorum had before any of them voted for a later view. Every
/// later certificate includes one of those votes, so no correct election can replace that block.
fn highest_on_quorum(log: &Log<impl Disk>, records: &PeerRecords, consensus: &impl ConsensusView) -> Option<Rank> {
    let head = consensus.chain().head();
    let me = consensus.me();
    // A leader has its blocks before it votes again, unless it crashed before its sync and has fetched them back.
    let has_voted_since = log.watermark().voted > head.view;
    let had_head_before = head.view.leader == me && !log.was_head_late();
    if has_voted_since && !had_head_before {
        return None;
    }

    // Find how far each member has followed the head's view without voting for a later one.
    let mut heights: Vec<(Slot, Height)> = vec![(me, head.height)];
    for (slot, replica) in consensus.config().members().filter(|(slot, _)| *slot != me) {
        let Some(record) = records.get(replica) else { continue };
        let Watermark { rank: (view, height), voted } = record.observed;
        if view == head.view && voted <= view {
            heights.push((slot, height.min(head.height)));
        }
    }

    let is_on_quorum = |least: &Height| {
        let holders = heights.iter().filter(|(_, height)| height >= least).map(|(slot, _)| *slot);
        consensus.is_quorum(&holders.collect())
    };
    let highest = heights.iter().map(|(_, height)| *height).filter(is_on_quorum).max()?;
    Some((head.view, highest))
}
