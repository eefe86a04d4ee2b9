//! Keeps blocks out of the log while the local disk has no space for them.
//!
//! Each voter goes by its own disk alone, so there is no report to falsify. Without space it proposes no frames,
//! expects none, and leaves a proposal waiting until the round times out. A block therefore needs a quorum that has
//! space, and a leader that alone has none is replaced. A block that only asks for a snapshot always fits, because it
//! frees the log.

use std::fmt::Debug;
use std::sync::Arc;

use lockstep_proof::{Body, Frame};

use crate::Replica;
use crate::proposer::SNAPSHOT_PAUSE;

/// The padding of the three syncs that a height takes.
const HEIGHT_OVERHEAD: u64 = 3 * 4096;
/// The growth of the log, in full blocks, that justifies another snapshot at once.
const SNAPSHOT_BLOCKS: u64 = 2;

/// How long a frame stays admitted while a disk fills up. The last class stays longest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameClass {
    /// Any other frame.
    Large,
    /// A frame that takes little space, such as a read.
    Small,
    /// A frame that may help to free space.
    Freeing,
}

/// Classifies frames, which needs knowledge of the state machine.
pub trait Classifier: Debug + Send + Sync {
    /// Returns the class of a frame.
    fn classify(&self, frame: &Frame) -> FrameClass;
}

/// The host's measurement of its disk.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogSpace {
    /// The bytes by which each [`FrameClass`] may extend the log, in ascending order.
    pub bytes: [u64; 3],
    /// The shortage has lasted, so frames that do not fit are refused. Otherwise they wait.
    pub is_low: bool,
    /// A new snapshot would free space that the replica needs.
    pub wants_snapshot: bool,
    /// A snapshot is being written.
    pub is_writing_snapshot: bool,
}

/// What is left of the last measurement. Without one, everything fits.
#[derive(Debug)]
pub(crate) struct Space {
    left: LogSpace,
    classifier: Option<Arc<dyn Classifier>>,
    /// The size of the blocks since the last snapshot marker.
    since_marker: u64,
}

impl Default for Space {
    fn default() -> Self {
        Space { left: LogSpace { bytes: [u64::MAX; 3], ..LogSpace::default() }, classifier: None, since_marker: 0 }
    }
}

impl Space {
    /// Deducts a queued record from the space that is left.
    pub fn on_queued(&mut self, bytes: usize, ends_height: bool) {
        let padding = if ends_height { HEIGHT_OVERHEAD } else { 0 };
        let bytes = bytes as u64 + padding;
        self.left.bytes = self.left.bytes.map(|left| left.saturating_sub(bytes));
    }

    pub fn on_decided(&mut self, body: &Body) {
        if body.snapshot {
            self.since_marker = 0;
            self.left.wants_snapshot = false;
        } else {
            let frame_bytes: u64 = body.frames.iter().map(|frame| frame.as_bytes().len() as u64).sum();
            self.since_marker += HEIGHT_OVERHEAD + frame_bytes;
        }
    }

    /// Returns true if there is space left for frames of a class.
    pub fn takes(&self, class: FrameClass) -> bool {
        self.left.bytes[class as usize] > 0
    }

    /// Returns true if no frame fits.
    pub fn is_exhausted(&self) -> bool {
        !self.takes(FrameClass::Freeing)
    }

    fn takes_frame(&self, frame: &Frame) -> bool {
        // While large frames fit, all do, and the class does not matter.
        if self.takes(FrameClass::Large) {
            return true;
        }
        let Some(classifier) = &self.classifier else { return false };
        self.takes(classifier.classify(frame))
    }

    pub fn refuses(&self, frame: &Frame) -> bool {
        self.left.is_low && !self.takes_frame(frame)
    }

    /// Returns true if a proposed block fits. An empty one in a later round is the cheapest way to end the height.
    pub fn takes_block(&self, body: &Body, round: u32) -> bool {
        let has_purpose = !self.is_exhausted() || body.snapshot || round > 0;
        has_purpose && body.frames.iter().all(|frame| self.takes_frame(frame))
    }

    /// Returns true if the replica stores what a quorum has accepted, whether it fits or not. It must, to reach the
    /// next snapshot point. It pauses while it writes that snapshot, or faster voters would take the space for it.
    pub fn follows_quorum(&self) -> bool {
        self.takes(FrameClass::Large) || !self.left.is_writing_snapshot
    }
}

impl Replica {
    /// Passes in a measurement that accounts for all records that the host has taken.
    pub fn set_log_space(&mut self, space: LogSpace, classifier: Arc<dyn Classifier>) {
        self.space.left = space;
        self.space.classifier = Some(classifier);
    }

    /// Drops the frames that are refused, and handles the proposals that have waited for space.
    pub(crate) fn poll_space(&mut self) {
        if self.space.left.is_low && !self.space.takes(FrameClass::Large) {
            self.mempool.discard(|frame| self.space.refuses(frame));
        }
        if self.space.is_exhausted() {
            // The leader is not to blame for this delay.
            self.mempool.forgive(self.now);
        }
        self.retry_proposals(self.voting.round());
    }

    /// Returns true if the last snapshot marker is `pause` microseconds old, or the log has grown much since.
    pub(crate) fn allows_snapshot(&self, pause: u64) -> bool {
        let has_grown = self.space.since_marker >= SNAPSHOT_BLOCKS * self.options.block_bytes as u64;
        has_grown || self.demand.allows_snapshot(self.now, pause)
    }

    /// Returns true if this replica's next block would ask for a snapshot.
    pub(crate) fn is_snapshot_due(&self) -> bool {
        (self.demand.snapshot || self.space.left.wants_snapshot) && self.allows_snapshot(SNAPSHOT_PAUSE)
    }

    /// Returns true if writes wait for a snapshot, so that a leader that asks for none must be replaced.
    pub(crate) fn expects_snapshot(&self) -> bool {
        !self.space.takes(FrameClass::Large) && self.is_snapshot_due()
    }

    /// Returns true if no block is possible for lack of space.
    pub(crate) fn awaits_space(&self) -> bool {
        self.space.is_exhausted() && !self.is_snapshot_due()
    }

    /// Returns the size limit for the frames of this replica's next block.
    pub(crate) fn frame_budget(&self) -> usize {
        if self.space.is_exhausted() { 0 } else { self.options.block_bytes }
    }
}
