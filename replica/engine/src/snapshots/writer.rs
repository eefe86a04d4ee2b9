//! Tracks the snapshot that is being written. There is at most one at a time.

use std::collections::BTreeSet;

use lockstep_consensus::Moment;
use lockstep_types::{Digest, Height};

use super::backoff::Backoff;
use super::pace::Progress;
use super::schedule::BLOCK_OVERHEAD;
use crate::jobs::SnapshotWrite;
use crate::output::NEVER;
use crate::space::Written;

/// The state of snapshot writing.
#[derive(Debug, Default)]
pub(super) struct Writer {
    current: Option<Attempt>,
    backoff: Backoff,
    taken: u64,
    skipped: u64,
}

#[derive(Debug)]
struct Attempt {
    /// The job, unless one of its steps is running.
    waiting: Option<Box<SnapshotWrite>>,
    /// The end of the pause before the next step.
    resume_at: Option<Moment>,
    progress: Progress,
    /// The size of the chunks that it has added to the disk.
    new_bytes: u64,
    /// The state has become suspect, so the result of the running job must be discarded.
    cancelled: bool,
    report: WriteReport,
}

/// Facts about the writing of one snapshot.
#[derive(Debug)]
pub(super) struct WriteReport {
    /// No snapshot point was skipped because of this write.
    pub kept_up: bool,
    /// The damaged chunks that the write knew of. Those that are part of the snapshot have been rewritten.
    pub not_reused: BTreeSet<Digest>,
}

impl Writer {
    pub fn is_busy(&self) -> bool {
        self.current.is_some()
    }

    /// Returns how far the snapshot has come, if one is being written.
    pub fn written(&self) -> Option<Written> {
        let attempt = self.current.as_ref()?;
        Some(Written { listed_bytes: attempt.progress.written, new_bytes: attempt.new_bytes })
    }

    pub fn is_cancelled(&self) -> bool {
        self.current.as_ref().is_some_and(|attempt| attempt.cancelled)
    }

    pub fn on_block(&mut self, body_bytes: usize) {
        if let Some(attempt) = &mut self.current {
            attempt.progress.logged += body_bytes as u64 + BLOCK_OVERHEAD;
        }
    }

    pub fn deadline(&self) -> Moment {
        self.current.as_ref().and_then(|attempt| attempt.resume_at).unwrap_or(NEVER)
    }

    pub fn taken(&self) -> u64 {
        self.taken
    }

    pub fn skipped(&self) -> u64 {
        self.skipped
    }

    /// Returns whether to take the snapshot point at `height`. A point that a command `requested` is exempt from the
    /// backoff.
    pub fn admit(&mut self, height: Height, requested: bool) -> bool {
        if !requested && !self.backoff.takes(height) {
            return false;
        }
        let Some(attempt) = &mut self.current else { return true };

        // The previous snapshot is still being written, so this point is skipped.
        attempt.report.kept_up = false;
        attempt.progress.is_urgent = true;
        self.backoff.increase();
        self.skipped += 1;
        false
    }

    /// Holds the write of an admitted point until [`Self::start`] releases it.
    pub fn prepare(&mut self, write: SnapshotWrite, progress: Progress, not_reused: BTreeSet<Digest>) {
        let report = WriteReport { kept_up: true, not_reused };
        self.current = Some(Attempt {
            waiting: Some(Box::new(write)),
            resume_at: None,
            progress,
            new_bytes: 0,
            cancelled: false,
            report,
        });
    }

    /// Notes a chunk that the write itself has found damaged, and writes again.
    pub fn on_chunk_rewritten(&mut self, chunk: Option<Digest>) {
        if let Some(attempt) = &mut self.current
            && let Some(chunk) = chunk
        {
            attempt.report.not_reused.insert(chunk);
        }
    }

    /// Returns whether a write cannot begin because its block is above the `durable` height.
    pub fn awaits_block(&self, durable: Height) -> bool {
        let Some(Attempt { waiting: Some(write), progress, .. }) = &self.current else { return false };
        progress.written == 0 && write.block().height > durable
    }

    /// Releases the write for its next step, from the time `not_before` on.
    ///
    /// Its block must be durable in the local log. The other replicas may have committed the block without this one,
    /// and startup rejects a snapshot that the log does not reach.
    pub fn start(
        &mut self,
        now: Moment,
        durable: Height,
        is_disk_tight: bool,
        not_before: impl FnOnce(Progress) -> Moment,
    ) -> Option<Box<SnapshotWrite>> {
        let attempt = self.current.as_mut()?;
        let write = attempt.waiting.as_ref()?;
        attempt.resume_at = None;

        let is_ready = attempt.progress.written > 0 || write.block().height <= durable;
        if !is_ready {
            return None;
        }
        let progress = Progress { is_urgent: attempt.progress.is_urgent || is_disk_tight, ..attempt.progress };
        let start_at = not_before(progress);
        if start_at > now {
            attempt.resume_at = Some(start_at);
            return None;
        }
        let mut write = attempt.waiting.take()?;
        write.set_hurried(progress.is_urgent || progress.is_behind());
        Some(write)
    }

    /// Takes the write back after a step.
    pub fn on_step(&mut self, write: Box<SnapshotWrite>) {
        let attempt = self.current.as_mut().expect("a snapshot is being written");
        attempt.progress.written += write.step_bytes();
        attempt.new_bytes = write.new_bytes();
        attempt.waiting = Some(write);
    }

    /// Ends the current write as a success.
    pub fn finish(&mut self) -> WriteReport {
        self.taken += 1;
        self.current.take().expect("a snapshot is being written").report
    }

    /// Ends the current write as a skipped point.
    pub fn abort(&mut self) {
        self.current = None;
        self.skipped += 1;
    }

    /// Cancels the current write. A running step ends it when it returns.
    pub fn cancel(&mut self) {
        match &mut self.current {
            Some(Attempt { waiting: Some(_), .. }) => self.abort(),
            Some(attempt) => attempt.cancelled = true,
            None => {}
        }
    }

    /// Halves the share of snapshot points that are taken.
    pub fn slow_down(&mut self) {
        self.backoff.increase();
    }

    /// Doubles the share of snapshot points that are taken.
    pub fn speed_up(&mut self) {
        self.backoff.decrease();
    }
}
