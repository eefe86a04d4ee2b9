//! Gives the host the agreed snapshots and the committed blocks, for backups.

use lockstep_consensus::Moment;
use lockstep_types::{Block, Digest, Height};
use lockstep_wal::Disk;

use super::Engine;
use crate::consensus::ConsensusView;
use crate::log::ReadError;
use crate::snapshot_files::SnapshotError;
use crate::snapshots::{BackupRefusal, SnapshotPin};

/// Consecutive committed blocks, and the bounds of the log.
#[derive(Debug)]
pub struct CommittedBlocks {
    /// About a megabyte of blocks. Empty if the log does not have the first one.
    pub blocks: Vec<Block>,
    /// The height up to which the log is compacted.
    pub base: Height,
    /// The last committed height.
    pub committed: Height,
}

impl<D: Disk> Engine<D> {
    /// Pins the newest agreed snapshot. The first poll after the pin is dropped releases its chunks.
    ///
    /// # Errors
    /// That snapshot is below `min_height`, the state is suspect, or there are too many pins.
    pub fn pin_snapshot(&mut self, min_height: Height) -> Result<SnapshotPin, BackupRefusal> {
        self.snapshots.pin(min_height, false, self.divergence.health())
    }

    /// Pins the oldest agreed snapshot that is not below `min_height`.
    ///
    /// # Errors
    /// As for [`Self::pin_snapshot`].
    pub fn pin_oldest_snapshot(&mut self, min_height: Height) -> Result<SnapshotPin, BackupRefusal> {
        self.snapshots.pin(min_height, true, self.divergence.health())
    }

    /// Reports an error of [`SnapshotPin::read`], so that the chunk is repaired.
    pub fn on_pinned_read_failed(&mut self, chunk: Digest, error: &SnapshotError) {
        self.snapshots.on_pinned_read_failed(chunk, error);
    }

    /// Keeps the blocks above `height` for a reader, unless the log gets too long or the disk tight.
    pub fn hold_blocks(&mut self, now: Moment, reader: u64, height: Height, seconds: u64) {
        self.snapshots.holds.set(now, reader, height, seconds);
    }

    /// Reads the next committed blocks above `after`. The inner error means that the state is suspect.
    ///
    /// # Errors
    /// The log cannot be read. The process must stop.
    pub fn committed_blocks(
        &mut self,
        now: Moment,
        after: Height,
    ) -> Result<Result<CommittedBlocks, BackupRefusal>, ReadError> {
        if self.divergence.is_halted() {
            return Ok(Err(BackupRefusal::Diverged));
        }
        let committed = self.model.committed().height;
        let is_retained = (self.model.log_base()..committed).contains(&after);
        let blocks = if is_retained { self.read_blocks(now, after, committed)? } else { Vec::new() };
        Ok(Ok(CommittedBlocks { blocks, base: self.model.log_base(), committed }))
    }
}
