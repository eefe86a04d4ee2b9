//! A full segment is read again while the log is in use, a little at a time, to find what has rotted.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use crate::error::{Fault, OpenError};
use crate::format::{DATA_AT, SegmentHeader};
use crate::recover::{Kept, Scan, Segment, Step, survey_segment};
use crate::{BatchSeq, Disk, WalId};

/// How much of a segment was read and is sound. The log must go on in the next one.
pub struct SegmentCheck {
    /// That segment alone.
    segments: BTreeMap<u64, Segment>,
    header: SegmentHeader,
    step: Step,
    kept: VecDeque<Kept>,
}

impl SegmentCheck {
    /// Begins with what stands around the batches of a segment, and has the rest read from the device, not from a cache.
    ///
    /// # Errors
    /// It is damaged, or cannot be read.
    pub fn begin<D: Disk>(disk: &D, id: &WalId, segment: u64) -> Result<Self, OpenError> {
        let found = survey_segment(disk, id, segment)?;
        let faulty = |fault| OpenError::Faulty { segment, offset: 0, sequence: BatchSeq(0), fault };
        let header = found.header.ok_or_else(|| faulty(Fault::SegmentHeader))?;
        if found.trailer.seal.is_none() {
            // Without it a lost end would look like the end.
            return Err(faulty(Fault::Contradiction("the log goes on behind it, and it has no seal")));
        }
        let step = Step { next: header.first, previous: header.previous, offset: DATA_AT };
        Ok(SegmentCheck { segments: BTreeMap::from([(segment, found)]), header, step, kept: VecDeque::new() })
    }

    /// Reads on, for about so many bytes. Returns whether that was the end.
    ///
    /// # Errors
    /// What comes is damaged, or cannot be read.
    pub fn go_on<D: Disk>(&mut self, disk: &D, id: &WalId, bytes: u64) -> Result<bool, OpenError> {
        let kept = std::mem::take(&mut self.kept);
        let mut scan = Scan { disk, id, segments: &self.segments, kept, found: Vec::new(), suspects: Vec::new() };
        let until = self.step.offset + bytes;
        while self.step.offset < until {
            if !scan.advance(&self.header, &mut self.step, &mut |_| {})? {
                let Step { next, previous, offset } = &self.step;
                scan.judge_break(&self.segments[&self.header.segment], *next, previous, *offset)?;
                return Ok(true);
            }
        }
        self.kept = scan.kept;
        Ok(false)
    }

    /// Its number.
    pub fn segment(&self) -> u64 {
        self.header.segment
    }

    /// Bytes read so far.
    pub fn bytes(&self) -> u64 {
        self.step.offset
    }
}

impl fmt::Debug for SegmentCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "segment {} up to byte {}", self.header.segment, self.step.offset)
    }
}
