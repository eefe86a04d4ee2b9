//! Log recovery: how a replica that has lost blocks rejoins safely. See `docs/internals/protocol.md#log-recovery`.
//!
//! A replica cannot simply carry on with the chain below the damage. It may have acknowledged the lost blocks as part
//! of a commit quorum. If it then voted with its shorter chain, a leader could be elected without a committed block
//! (counterexample "corrupt-tail", counterexample "vote-after-log-loss"). Recovery therefore has three steps:
//!
//! 1. The replica saves the metadata of its last batch in the file `owed`. This is the *recovery target*: the hard
//!    state, and the head that the log had.
//! 2. It starts with that hard state, and [fetches the lost blocks](crate::block_repair). Meanwhile it also catches up
//!    like any lagging follower. Until its chain reaches the target's rank, it does not vote
//!    ([`Recovered::set_recovery_target`](lockstep_consensus::Recovered::set_recovery_target)).
//! 3. Once the log has reached the target and a batch repeats the hard state, the replica removes the file.
//!
//! If the *end* of the log is lost, so are both copies of that metadata. The round reservation ([`Rounds`]) then
//! supplies an upper bound for the target, and the replica truncates the log after its last valid batch. The dropped
//! segments are quarantined until step 3. A crash at any point is safe, because the file also records a truncation in
//! progress.
//!
//! Only a new view ends a recovery from a lost end. That recovery therefore starts only if the other voters formed a
//! quorum without this replica when it wrote its last batch. Otherwise the replica keeps its data and stops.

use std::io;

use bytes::Bytes;
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::limits::FORMAT_VERSION;
use lockstep_types::{BlockRef, DecodeError};
use lockstep_wal::{Disk, OpenError, WalId, remove_quarantined, truncate_at};
use thiserror::Error;

use super::LogError;
use super::metadata::BatchMetadata;
use super::reservation::{self, Rounds};
use super::tail::{self, Tail};
use crate::rollback::PeerRecords;
use crate::sealed::{self, Sealed};

/// The name of the file that holds the recovery target.
pub const FILE: &str = "owed";

/// A failure to read or write the recovery target or the round reservation. The replica must not start.
#[derive(Debug, Error)]
pub enum RecoveryError {
    /// A disk operation failed.
    #[error(
        "failed to {action} file {file} in the data directory: {source}; check the volume, then restart the replica"
    )]
    Disk {
        /// The operation that failed.
        action: &'static str,
        /// The name of the file.
        file: &'static str,
        /// The I/O error.
        source: io::Error,
    },
    /// The file and its copy are corrupt.
    #[error(
        "file {FILE} in the data directory is damaged: {reason}; it recorded this replica's votes and acknowledgements \
         from before a log corruption; if the others form a quorum, \
         give this replica an empty directory so that it joins as a new replica"
    )]
    Damaged {
        /// A description of the corruption.
        reason: String,
    },
}

/// The recovery target, as stored in [`FILE`].
#[derive(Clone, Debug)]
pub struct RecoveryTarget {
    /// The encoded metadata of the damaged log's last batch, or a bound for it.
    metadata: Bytes,
    /// The segment and offset of the truncation in progress. `None` once the truncated log has been opened.
    truncation: Option<(u64, u64)>,
}

/// What a damaged log has left of a Byzantine voter's latest ballots.
pub(super) enum Ballots {
    /// The service has the crash model.
    None,
    Intact(Tail),
    Lost,
}

impl RecoveryTarget {
    /// Stores a new target for a log whose end is intact. It replaces any earlier one.
    pub(super) fn begin(disk: &impl Disk, metadata: Bytes, ballots: &Ballots) -> Result<Self, RecoveryError> {
        remove_ballots(disk)?;
        if let Ballots::Intact(tail) = ballots {
            let saved = tail.save(disk, &metadata);
            saved.map_err(|source| RecoveryError::Disk { action: "write", file: tail::FILE, source })?;
        }
        let target = RecoveryTarget { metadata, truncation: None };
        target.store(disk)?;
        Ok(target)
    }

    /// Keeps this target for a log that may have been damaged again.
    pub(super) fn continue_with(self, disk: &impl Disk, ballots: &Ballots) -> Result<Self, RecoveryError> {
        // The voter may have signed more ballots since it saved them.
        if matches!(ballots, Ballots::Lost) {
            remove_ballots(disk)?;
        }
        Ok(self)
    }

    /// Loads the recovery target. Returns `None` if the replica is not recovering.
    ///
    /// # Errors
    /// Fails on an I/O error or if the file is corrupt.
    pub fn load(disk: &impl Disk) -> Result<Option<Self>, RecoveryError> {
        let damaged = |reason: &str| RecoveryError::Damaged { reason: reason.to_owned() };
        match sealed::load(disk, FILE).map_err(|source| RecoveryError::Disk { action: "read", file: FILE, source })? {
            Sealed::Missing => Ok(None),
            Sealed::Damaged(reason) => Err(damaged(reason)),
            Sealed::Intact(bytes) => {
                Self::decode(Bytes::from(bytes)).map(Some).map_err(|error| damaged(&error.to_string()))
            }
        }
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let found = reader.u16("version")?;
        if found > FORMAT_VERSION {
            return Err(DecodeError::NewerVersion { what: FILE, found, known: FORMAT_VERSION });
        }
        let metadata = reader.bytes("batch metadata")?;
        let segment = reader.u64("segment")?;
        let offset = reader.u64("offset")?;
        reader.finish(FILE)?;
        // Segments are numbered from 1, so zero encodes `None`.
        let truncation = (segment > 0).then_some((segment, offset));
        Ok(RecoveryTarget { metadata, truncation })
    }

    fn store(&self, disk: &impl Disk) -> Result<(), RecoveryError> {
        let mut out = Writer::default();
        let (segment, offset) = self.truncation.unwrap_or_default();
        out.u16(FORMAT_VERSION).bytes(&self.metadata).u64(segment).u64(offset);
        let bytes = out.finish();
        let mut written = sealed::overwrite(disk, FILE, bytes.clone());
        let is_full = written.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull);
        // Being able to start matters more than the segments that an earlier attempt quarantined.
        if is_full && remove_quarantined(disk).unwrap_or(false) {
            written = sealed::overwrite(disk, FILE, bytes);
        }
        written.map_err(|source| RecoveryError::Disk { action: "write", file: FILE, source })
    }

    /// Decodes the saved metadata and rollback detection state.
    pub(super) fn metadata(&self) -> Result<(BatchMetadata, PeerRecords), DecodeError> {
        BatchMetadata::decode(self.metadata.clone())
    }

    /// Returns whether the target is the head that the log had, and not only a bound on what it may have held.
    pub(crate) fn names_head(&self) -> bool {
        let Ok((saved, _)) = self.metadata() else { return false };
        let head = saved.head.unwrap_or(BlockRef::GENESIS);
        head.rank() == saved.highest
    }

    /// Loads the ballots that were saved with the target, in the Byzantine model.
    pub(super) fn tail(&self, disk: &impl Disk) -> Option<Tail> {
        Tail::load(disk, &self.metadata)
    }

    /// Carries out the recorded truncation, if any. An earlier start may have been interrupted in it.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn resume_truncation(&self, disk: &impl Disk, id: &WalId) -> Result<(), LogError> {
        if let Some((segment, offset)) = self.truncation {
            truncate_at(disk, id, segment, offset).map_err(OpenError::from)?;
        }
        Ok(())
    }

    /// Returns true if a truncation is in progress. The directory may then hold no log at all.
    pub fn is_truncating(&self) -> bool {
        self.truncation.is_some()
    }

    /// Records that the truncated log has been opened.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn finish_truncation(self, disk: &impl Disk) -> Result<(), RecoveryError> {
        // Write even if the file is already up to date, because its copy may not be.
        RecoveryTarget { truncation: None, ..self }.store(disk)
    }

    /// Removes quarantined segments left by an earlier recovery. A new recovery would mistake them for its own.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn clear_quarantine(disk: &impl Disk) -> Result<(), RecoveryError> {
        let done = remove_quarantined(disk).and_then(|_| sealed::remove(disk, tail::FILE));
        done.map_err(|source| RecoveryError::Disk {
            action: "remove the quarantined segments that belong to",
            file: FILE,
            source,
        })
    }

    /// Ends recovery by removing the quarantined segments and then the file. The next start resumes an interrupted
    /// cleanup.
    pub fn finish(disk: &impl Disk) -> io::Result<()> {
        remove_quarantined(disk)?;
        sealed::remove(disk, FILE)?;
        // A target that outlived the saved ballots would silence the voter.
        sealed::remove(disk, tail::FILE)
    }
}

fn remove_ballots(disk: &impl Disk) -> Result<(), RecoveryError> {
    sealed::remove(disk, tail::FILE).map_err(|source| RecoveryError::Disk {
        action: "remove",
        file: tail::FILE,
        source,
    })
}

/// Starts to recover from `error`, which says that the end of the log is lost: saves the recovery target, then
/// truncates the log after its last valid batch. `existing` is the target of a recovery that is already in progress.
///
/// # Errors
/// Returns `error` itself if it is not about damage, if the log may be the only copy, if the latest hard state cannot
/// be bounded, or if an earlier truncation did not remove the damage. Also fails on an I/O error.
pub fn recover_lost_end(
    disk: &impl Disk,
    id: &WalId,
    error: LogError,
    existing: Option<RecoveryTarget>,
) -> Result<RecoveryTarget, LogError> {
    let at = match error {
        LogError::Wal(OpenError::Corrupt { segment, offset, .. }) => (segment, offset),
        LogError::Gone { .. } => (1, 0),
        _ => return Err(error),
    };
    let metadata = match existing {
        // The log must be truncated further than before. The saved target still applies.
        Some(RecoveryTarget { metadata, truncation: Some(before) }) if at < before => metadata,
        // The truncation has not removed the damage, and another one at this place would not either.
        Some(RecoveryTarget { truncation: Some(_), .. }) => return Err(error),
        // The lost end may hold votes and blocks above any earlier target. Only the reserved rounds bound them.
        Some(RecoveryTarget { truncation: None, .. }) | None => {
            let read_failed = |source| RecoveryError::Disk { action: "read", file: reservation::FILE, source };
            let Some(reservation) = Rounds::load(disk).map_err(read_failed)? else { return Err(error) };
            reservation.to_metadata()
        }
    };

    // Only a new view ends this recovery, and the others must be able to elect its leader without this replica.
    let was_dispensable = BatchMetadata::decode(metadata.clone()).is_ok_and(|(saved, _)| saved.dispensable);
    if !was_dispensable {
        return Err(error);
    }

    remove_ballots(disk)?;
    let target = RecoveryTarget { metadata, truncation: Some(at) };
    target.store(disk)?;
    target.resume_truncation(disk, id)?;
    Ok(target)
}
