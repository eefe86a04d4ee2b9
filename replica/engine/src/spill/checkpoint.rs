//! Writes and opens the checkpoint, from which a state that has layers restarts without reading its files.
//!
//! The state is copied when it is sealed. Once the sealed trees are runs and the log has the block, that copy is the
//! next checkpoint. A seal is due after a fixed time of execution, because neither the size of the blocks nor their
//! steps tell how long a replay would wait for the disk. A mirrored state also counts its blocks, because the consensus
//! thread executes those of a built-in machine without measuring the time.
//!
//! Nothing depends on a checkpoint. The log is compacted only for snapshots, so a start can always do without it. It
//! must only never bring back a state that the replica has doubted: it is removed at a halt, ignored while there is a
//! fence, and removed before the fence is. A state that is only lost to a damaged chunk is not in doubt, and its
//! checkpoint is [kept](Checkpoints::keep_for_repair).

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use lockstep_consensus::Moment;
use lockstep_machine::{Checkpoint, ChunkSizes, Executor, FileId, Replacement, Restoring, Retired, Volume};
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::{BlockRef, Height, planted};
use lockstep_wal::Disk;

use super::{REPLAY_SLOWDOWN, RETRY, Situation};
use crate::consensus::ConsensusView;
use crate::damage::Damage;
use crate::jobs::Job;
use crate::log::{encode_reference, read_reference};
use crate::output::{NEVER, OutputBuffer};
use crate::sealed;
use crate::snapshot_files::MachineSpec;
use crate::snapshot_files::packs::file_name;
use crate::snapshots::Snapshots;

/// The name of the file in the data directory.
pub const FILE: &str = "checkpoint";

/// The blocks between two seals of a mirrored state.
const MIRRORED_BLOCKS_MAX: u64 = 4096;

/// A state that is wholly in its files, and its last block.
#[derive(Debug)]
pub struct CheckpointWrite {
    block: BlockRef,
    state: Box<Executor>,
    sizes: ChunkSizes,
    /// The bytes that must stay free on the disk.
    reserve: u64,
}

impl CheckpointWrite {
    /// Replaces the file. Returns `None` if the disk has refused an index, so that the state cannot have a checkpoint.
    pub(crate) fn run(self, disk: &impl Disk) -> io::Result<Option<Checkpoint>> {
        // Growing the buffer would hold the sessions' replies twice.
        let mut out = Writer::with_capacity(self.state.stats().reply_bytes as usize + (4 << 20));
        out.raw(&encode_reference(self.block));
        if self.state.write_checkpoint(self.sizes, &mut out).is_none() {
            remove(disk)?;
            return Ok(None);
        }
        let contents = sealed::seal(out.finish());
        if disk.free()? < self.reserve + contents.len() as u64 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        disk.replace(FILE, &contents)?;
        Ok(Some(Checkpoint::of(&self.state)))
    }
}

pub(crate) fn remove(disk: &impl Disk) -> io::Result<()> {
    sealed::remove(disk, FILE)
}

/// Returns the state of the checkpoint and its block, if all its files exist. `files` lists all but the chunks.
/// The caller must check that the log has the block.
///
/// # Errors
/// The file is damaged.
pub(crate) fn open(
    disk: &impl Disk,
    files: &BTreeSet<String>,
    snapshots: &Snapshots,
    volume: &Arc<Volume>,
) -> Result<Option<(BlockRef, Executor)>, Damage> {
    if !files.contains(FILE) {
        return Ok(None);
    }
    let Some((block, state)) = read(disk, snapshots.spec(), volume)? else { return Ok(None) };

    let exists = |file| match file {
        FileId::Chunk(chunk) => snapshots.catalog().has_loose_chunk(chunk),
        FileId::Pack(_) => files.contains(&file_name(file)),
    };
    if !volume.files_in_use().into_iter().all(exists) {
        return Ok(None);
    }
    Ok(Some((block, state)))
}

/// Returns the state of the checkpoint that this process has written or opened, and whose files it has kept.
pub(crate) fn reopen(disk: &impl Disk, spec: &MachineSpec) -> Option<Executor> {
    let (volume, _) = spec.spill.as_ref()?;
    let (_, state) = read(disk, spec, volume).ok()??;
    Some(state)
}

fn read(disk: &impl Disk, spec: &MachineSpec, volume: &Arc<Volume>) -> Result<Option<(BlockRef, Executor)>, Damage> {
    let mut reader = Reader::new(sealed::read(disk, FILE)?.into());
    let restoring = Restoring::with_machine(&spec.genesis, Arc::clone(&spec.machine), spec.chunk_sizes);
    let block = read_reference(&mut reader);
    let state = Executor::open_checkpoint(restoring, reader, volume);
    Ok(block.ok().zip(state))
}

/// Decides when to write and to remove the checkpoint.
#[derive(Debug)]
pub(crate) struct Checkpoints {
    /// The microseconds of execution between two seals.
    interval: u64,
    sizes: ChunkSizes,
    reserve: u64,
    file: File,
    /// The state as of the last seal, until it is written.
    next: Option<Box<Executor>>,
    /// The lineage of the state at the last seal, its height, and the time of execution until then.
    sealed_lineage: Option<u64>,
    sealed_height: Height,
    sealed_busy_time: u64,
    /// Whether the state has dropped files since the last checkpoint, which only that one keeps in use.
    is_outdated: bool,
    /// Whether the file stays although its state is lost.
    is_kept: bool,
    pub was_opened: bool,
}

#[derive(Debug)]
enum File {
    Absent,
    Stored(Checkpoint),
    /// A job is writing or removing it. The files of the one before stay in use meanwhile.
    Changing(Option<Checkpoint>),
    /// It may exist, and is to be removed from this time on.
    Unwanted(Moment),
}

impl Checkpoints {
    /// `opened` is the state, if it has come from the file.
    pub fn new(interval: u64, sizes: ChunkSizes, reserve: u64, exists: bool, opened: Option<&Executor>) -> Self {
        let file = match opened {
            Some(state) => File::Stored(Checkpoint::of(state)),
            None if exists => File::Unwanted(Moment::default()),
            None => File::Absent,
        };
        Checkpoints {
            interval,
            sizes,
            reserve,
            file,
            next: None,
            sealed_lineage: opened.and_then(Executor::lineage),
            sealed_height: opened.map_or(Height::ZERO, Executor::applied),
            sealed_busy_time: 0,
            is_outdated: false,
            is_kept: false,
            was_opened: opened.is_some(),
        }
    }

    pub fn deadline(&self) -> Moment {
        if let File::Unwanted(at) = self.file { at } else { NEVER }
    }

    /// Keeps the checkpoint of a state that is about to be lost, until [`Self::release`]. Returns false if it has none.
    pub fn keep_for_repair(&mut self, state: &Executor) -> bool {
        self.is_kept = match &self.file {
            File::Stored(stored) | File::Changing(Some(stored)) => stored.lineage == state.lineage(),
            File::Absent | File::Changing(None) | File::Unwanted(_) => false,
        };
        self.is_kept
    }

    /// Stops keeping the checkpoint. `reopened` is the state that has come from it, if the replica continues with that.
    pub fn release(&mut self, reopened: Option<&Executor>) {
        self.is_kept = false;
        if let Some(state) = reopened
            && let File::Stored(stored) = &mut self.file
        {
            // The file stays valid, so a second damaged chunk costs no more than the first.
            stored.lineage = state.lineage();
        }
    }

    /// Returns whether the state should be sealed for the sake of a checkpoint.
    #[inline]
    pub(super) fn is_due(&self, state: &Executor, situation: &Situation<'_, impl ConsensusView>) -> bool {
        if !state.has_complete_layers() || situation.is_halted || self.next.is_some() {
            return false;
        }
        let busy_time = situation.busy_time - self.sealed_busy_time;
        let is_replay_long = if state.is_mirrored() {
            let blocks = state.applied().above(self.sealed_height);
            busy_time * REPLAY_SLOWDOWN >= self.interval || blocks >= MIRRORED_BLOCKS_MAX
        } else {
            busy_time >= self.interval
        };
        is_replay_long || self.is_outdated || state.lineage() != self.sealed_lineage
    }

    pub(super) fn on_sealed(&mut self, state: &Executor, situation: &Situation<'_, impl ConsensusView>) {
        self.sealed_lineage = state.lineage();
        self.sealed_height = state.applied();
        self.sealed_busy_time = situation.busy_time;
        self.next = state.share_layers().map(Box::new);
    }

    /// Takes a table that a compaction of this level has written, or else a snapshot.
    pub(super) fn on_table(&mut self, level: Option<usize>, table: &Replacement, retired: &mut Retired) {
        // A run has nothing that was written after the last seal, but a snapshot may.
        if level.is_none() && !planted!("checkpoint-on-later-base") {
            self.next = None;
        }
        if let Some(next) = &mut self.next {
            next.replace_layers(table, retired);
        }
        // Level 0 replaces only memory. Any other table replaces files, which the stored checkpoint keeps in use.
        if level != Some(0) {
            self.is_outdated = true;
        }
    }

    /// Handles the end of a job. `written` is `None` if it has failed, and `Some(None)` if it has left no file.
    pub fn on_changed(&mut self, now: Moment, written: Option<Option<Checkpoint>>, out: &mut OutputBuffer) {
        let file = match written {
            Some(Some(checkpoint)) => File::Stored(checkpoint),
            Some(None) => File::Absent,
            None => File::Unwanted(now.plus(RETRY)),
        };
        let before = std::mem::replace(&mut self.file, file);
        if let File::Changing(Some(replaced)) = before {
            out.start_job(Job::Discard(Box::new(replaced)));
        }
    }

    #[inline]
    pub(super) fn poll(
        &mut self,
        now: Moment,
        state: &Executor,
        situation: &Situation<'_, impl ConsensusView>,
        out: &mut OutputBuffer,
    ) {
        if self.next.is_some() || !matches!(self.file, File::Absent) {
            self.update(now, state, situation, out);
        }
    }

    /// Starts a job that removes a checkpoint which must go, or else one that writes the next checkpoint.
    fn update(
        &mut self,
        now: Moment,
        state: &Executor,
        situation: &Situation<'_, impl ConsensusView>,
        out: &mut OutputBuffer,
    ) {
        let Situation { consensus, is_disk_tight, is_halted, .. } = *situation;
        let is_valid = |lineage: Option<u64>| lineage == state.lineage() && !is_halted;
        let has_dropped_next = self.next.take_if(|next| !is_valid(next.lineage())).is_some();
        if has_dropped_next || is_halted {
            self.is_outdated = true;
        }

        let must_go = match &self.file {
            File::Changing(_) => return,
            File::Absent => false,
            File::Stored(_) if self.is_kept => false,
            // The next one may need the very space that this one keeps.
            File::Stored(stored) => !is_valid(stored.lineage) || (is_disk_tight && self.is_outdated),
            File::Unwanted(at) => now >= *at,
        };
        if must_go {
            self.start_job(None, out);
            return;
        }

        // The log must have the state's last block on the disk, and the sealed trees must have become runs.
        let is_ready =
            |next: &mut Box<Executor>| next.applied() <= consensus.durable_height() && next.compaction(0).is_none();
        let Some(next) = self.next.take_if(is_ready) else { return };
        let Some(block) = consensus.chain().at(next.applied()) else { return };
        self.is_outdated = false;
        let write = CheckpointWrite { block, state: next, sizes: self.sizes, reserve: self.reserve };
        self.start_job(Some(Box::new(write)), out);
    }

    /// Starts the job that replaces the file, or that removes it if there is no `write`.
    fn start_job(&mut self, write: Option<Box<CheckpointWrite>>, out: &mut OutputBuffer) {
        let stored = match std::mem::replace(&mut self.file, File::Absent) {
            File::Stored(stored) => Some(stored),
            File::Absent | File::Changing(_) | File::Unwanted(_) => None,
        };
        self.file = File::Changing(stored);
        out.start_job(Job::UpdateCheckpoint(write));
    }
}
