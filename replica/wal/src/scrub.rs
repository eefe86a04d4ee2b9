//! Scrubbing: rereads a segment in small steps while the log is in use, to find latent corruption.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use crate::error::{Fault, OpenError};
use crate::format::{DATA_AT, SegmentHeader};
use crate::recover::{RecentBatch, Scan, ScanPosition, Segment, inspect_segment};
use crate::{BatchSeq, Disk, RecoveredRecord, WalId};

/// An incremental check of one segment.
pub struct SegmentCheck {
    /// Contains only the segment being checked, in the form that [`Scan`] expects.
    segments: BTreeMap<u64, Segment>,
    header: SegmentHeader,
    position: ScanPosition,
    recent: VecDeque<RecentBatch>,
    /// In the active segment, the offset up to which the batches were durable when the check began.
    durable_end: Option<u64>,
}

impl SegmentCheck {
    /// Starts to check a full segment. Verifies the header and the seal, and drops the segment's cache so that later
    /// reads reach the device.
    ///
    /// # Errors
    /// Fails if the segment is corrupt or unreadable.
    pub fn begin<D: Disk>(disk: &D, id: &WalId, segment: u64) -> Result<Self, OpenError> {
        Self::begin_until(disk, id, segment, None)
    }

    /// Like [`SegmentCheck::begin`], but also for the segment that is being written. Its batches must be durable up to
    /// the offset `durable_end`, and only those are checked.
    ///
    /// # Errors
    /// Fails if the segment is corrupt or unreadable.
    pub fn begin_until<D: Disk>(
        disk: &D,
        id: &WalId,
        segment: u64,
        durable_end: Option<u64>,
    ) -> Result<Self, OpenError> {
        let found = inspect_segment(disk, id, segment)?;
        let corrupt = |fault| OpenError::Corrupt { segment, offset: 0, sequence: BatchSeq(0), fault };
        let header = found.header.ok_or_else(|| corrupt(Fault::SegmentHeader))?;
        if durable_end.is_none() && found.trailer.seal.is_none() {
            // Without a seal, the loss of the last batches could go unnoticed.
            return Err(corrupt(Fault::Contradiction("the segment is full but has no seal")));
        }
        let position = ScanPosition { next: header.first, previous: header.previous, offset: DATA_AT };
        let segments = BTreeMap::from([(segment, found)]);
        Ok(SegmentCheck { segments, header, position, recent: VecDeque::new(), durable_end })
    }

    /// Verifies about `bytes` more bytes, and visits their records. Returns true at the end of the segment.
    ///
    /// # Errors
    /// Fails if the data is corrupt or unreadable.
    pub fn advance<D: Disk>(
        &mut self,
        disk: &D,
        id: &WalId,
        bytes: u64,
        visit: &mut dyn FnMut(RecoveredRecord),
    ) -> Result<bool, OpenError> {
        let recent = std::mem::take(&mut self.recent);
        let mut scan = Scan { disk, id, segments: &self.segments, recent, found: Vec::new(), mismatches: Vec::new() };
        let until = self.position.offset + bytes;
        while self.position.offset < until {
            if self.durable_end.is_some_and(|end| self.position.offset >= end) {
                return Ok(true);
            }
            if !scan.advance(&self.header, &mut self.position, visit)? {
                let ScanPosition { next, previous, offset } = &self.position;
                if self.durable_end.is_some() {
                    let segment = self.header.segment;
                    let offset = *offset;
                    let sequence = *next;
                    let fault = Fault::Contradiction("a batch that was synced is no longer valid");
                    return Err(OpenError::Corrupt { segment, offset, sequence, fault });
                }
                scan.check_chain_end(&self.segments[&self.header.segment], *next, previous, *offset)?;
                return Ok(true);
            }
        }
        self.recent = scan.recent;
        Ok(false)
    }

    /// Returns the number of the segment.
    pub fn segment(&self) -> u64 {
        self.header.segment
    }

    /// Returns the digest of the last verified batch, which covers all records of this log up to there.
    pub fn digest(&self) -> &[u8; 32] {
        &self.position.previous
    }

    /// Returns the number of bytes verified so far.
    pub fn bytes(&self) -> u64 {
        self.position.offset
    }
}

impl fmt::Debug for SegmentCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "segment {} up to byte {}", self.header.segment, self.position.offset)
    }
}
