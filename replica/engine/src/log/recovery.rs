//! Log recovery: how a replica with a corrupt log rejoins safely. See `docs/internals/protocol.md#log-recovery`.
//!
//! A replica cannot simply truncate its log at the damage and carry on. It may have acknowledged the lost blocks as
//! part of a commit quorum. If it then voted with its shorter log, a leader could be elected without a committed block
//! (counterexample "corrupt-tail", counterexample "vote-after-log-loss"). Recovery therefore has four steps:
//!
//! 1. The replica saves the metadata of its last batch in the file `owed`. This is the *recovery target*: the hard
//!    state and the highest rank that the log ever held. If both copies of that metadata are lost, the round
//!    reservation ([`Rounds`]) supplies an upper bound instead.
//! 2. It truncates the log at the damage. The dropped segments are quarantined.
//! 3. It starts with the saved hard state and catches up like any lagging follower. Until its log reaches the target
//!    rank, it does not vote ([`Recovered::set_recovery_target`](lockstep_consensus::Recovered::owes)). A view change
//!    that needs its vote waits until it has the blocks again.
//! 4. Once the log has reached the target and a batch repeats the hard state, the replica removes the quarantined
//!    segments and the file.
//!
//! A crash at any step is safe, because the file also records a truncation in progress.
//!
//! Recovery starts only if the other voters formed a quorum without this replica when it wrote its last batch.
//! Otherwise the log may be the only copy of committed blocks, so the replica leaves it untouched and stops.

use std::io;

use bytes::Bytes;
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::limits::FORMAT_VERSION;
use lockstep_types::{DecodeError, FaultModel};
use lockstep_wal::{Disk, OpenError, WalId, last_metadata, remove_quarantined, truncate_at};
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
         from before a log corruption; give this replica an empty directory so that it joins as a new replica"
    )]
    Damaged {
        /// A description of the corruption.
        reason: String,
    },
}

/// The recovery target, as stored in [`FILE`].
#[derive(Clone, Debug)]
pub struct RecoveryTarget {
    /// The encoded metadata of the corrupt log's last batch.
    metadata: Bytes,
    /// The segment and offset of the truncation in progress. `None` once the truncated log has been opened.
    truncation: Option<(u64, u64)>,
}

impl RecoveryTarget {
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
        let truncation = (reader.u64("segment")?, reader.u64("offset")?);
        reader.finish(FILE)?;
        Ok(RecoveryTarget { metadata, truncation: (truncation.0 > 0).then_some(truncation) })
    }

    fn store(&self, disk: &impl Disk) -> Result<(), RecoveryError> {
        let mut out = Writer::default();
        let (segment, offset) = self.truncation.unwrap_or_default();
        out.u16(FORMAT_VERSION).bytes(&self.metadata).u64(segment).u64(offset);
        let bytes = out.finish();
        let written = match sealed::overwrite(disk, FILE, bytes.clone()) {
            // Being able to start matters more than the segments that an earlier attempt quarantined.
            Err(error) if error.kind() == io::ErrorKind::StorageFull && remove_quarantined(disk).unwrap_or(false) => {
                sealed::overwrite(disk, FILE, bytes)
            }
            written => written,
        };
        written.map_err(|source| RecoveryError::Disk { action: "write", file: FILE, source })
    }

    /// Decodes the saved metadata and rollback detection state.
    pub(super) fn metadata(&self) -> Result<(BatchMetadata, PeerRecords), DecodeError> {
        BatchMetadata::decode(self.metadata.clone())
    }

    /// Loads the ballots that were saved before the truncation, in the Byzantine model.
    pub(super) fn tail(&self, disk: &impl Disk) -> Option<Tail> {
        Tail::load(disk, &self.metadata)
    }

    /// Carries out the recorded truncation, if any. An earlier start may have been interrupted in it.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn resume_truncation(&self, disk: &impl Disk, id: &WalId) -> Result<(), LogError> {
        self.truncation
            .map_or(Ok(()), |(segment, offset)| truncate_at(disk, id, segment, offset).map_err(OpenError::from))?;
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

/// Starts recovery from `error`, the reason why the log did not open: saves the recovery target, then truncates the log
/// at the damage. `existing` is the target of a recovery that is already in progress.
///
/// # Errors
/// Returns `error` itself if it is not about damage, if the log may be the only copy, if the latest hard state cannot
/// be bounded, or if an earlier truncation did not remove the damage. Also fails on an I/O error.
pub fn begin_recovery(
    disk: &impl Disk,
    id: &WalId,
    model: FaultModel,
    error: LogError,
    existing: Option<RecoveryTarget>,
) -> Result<RecoveryTarget, LogError> {
    let at = match error {
        LogError::Wal(OpenError::Corrupt { segment, offset, .. }) => (segment, offset),
        // The log has no usable base, so all of it is dropped.
        LogError::Gone { .. } | LogError::MissingPrefix { .. } | LogError::Gap { .. } => (1, 0),
        _ => return Err(error),
    };
    let was_truncating = existing.as_ref().map(RecoveryTarget::is_truncating);
    let metadata = match existing {
        // The log has more damage below the last truncation point. The saved target still applies.
        Some(RecoveryTarget { metadata, truncation: Some(before) }) if at < before => metadata,
        Some(RecoveryTarget { truncation: Some(_), .. }) => return Err(error),
        existing => match last_metadata(disk, id).map_err(OpenError::from)? {
            // Every batch written during a recovery covers its target. If the last batch does not, it is older.
            Some(last) => existing.map(|target| target.metadata).filter(|saved| !covers(&last, saved)).unwrap_or(last),
            None => {
                let read_failed = |source| RecoveryError::Disk { action: "read", file: reservation::FILE, source };
                match Rounds::load(disk).map_err(read_failed)? {
                    Some(reservation) => reservation.to_metadata(),
                    None => return Err(error),
                }
            }
        },
    };
    if !BatchMetadata::decode(metadata.clone()).is_ok_and(|(metadata, _)| metadata.dispensable) {
        return Err(error);
    }
    if model == FaultModel::Byzantine && was_truncating != Some(true) {
        // A log that is still being recovered may never have held the latest ballots.
        let save = |()| if was_truncating.is_none() { Tail::save(disk, id, &metadata) } else { Ok(()) };
        let saved = sealed::remove(disk, tail::FILE).and_then(save);
        saved.map_err(|source| RecoveryError::Disk { action: "write", file: tail::FILE, source })?;
    }
    let target = RecoveryTarget { metadata, truncation: Some(at) };
    target.store(disk)?;
    target.resume_truncation(disk, id)?;
    Ok(target)
}

/// Returns true if the encoded metadata `last` covers `saved`. Also returns true if either cannot be decoded, which
/// makes the start fail later.
fn covers(last: &Bytes, saved: &Bytes) -> bool {
    match (BatchMetadata::decode(last.clone()), BatchMetadata::decode(saved.clone())) {
        (Ok((last, _)), Ok((saved, _))) => last.covers(saved),
        (Ok(_) | Err(_), _) => true,
    }
}
