//! Reads the chunks of the snapshots in the background, after a start and after one of them has cost the state.
//!
//! The log is not compacted meanwhile, because it is the only way back to a state if the snapshots are damaged. Leaving
//! this to the scrubber would not do for a replica that restarts often, which never completes a pass.
//!
//! A start must not cost as much as the state, so it verifies only a *sample* of a large one. Digests are random, so
//! the chunks that follow some digest are a fair sample, and show whether the disk has lost many. Each start begins at
//! another digest.

use lockstep_types::{Digest, Height};

use super::Snapshots;
use crate::jobs::Job;
use crate::output::OutputBuffer;
use crate::snapshot_files::SnapshotError;

/// The chunks of a sample, which have about 1 GiB.
const SAMPLE_CHUNKS: usize = 2048;
/// The bytes and the chunks after which a job ends. The limits bound the delay for other jobs and for consensus.
const JOB_BYTES: u32 = 1 << 20;
const JOB_CHUNKS: usize = 1024;
/// The size that is assumed for a chunk which no manifest lists.
const UNLISTED_BYTES: u32 = JOB_BYTES / 4;

/// A verification in progress.
#[derive(Debug)]
pub(super) struct Verification {
    /// The place in a round through the chunks, and the most that may follow.
    origin: Digest,
    last: Option<Digest>,
    chunks_left: usize,
    /// The height of a snapshot that the start has read.
    loaded: Option<Height>,
    /// The chunks of a lost manifest. A fetch of its snapshot reuses them, and would need one attempt for each that is
    /// damaged.
    unlisted: Vec<Digest>,
    has_job: bool,
}

impl Snapshots {
    /// Returns whether chunks that may be damaged are still being read.
    pub fn is_verifying(&self) -> bool {
        self.verification.is_some()
    }

    /// Starts to verify the sample above `origin`. `loaded` is the height of a snapshot that the start has read.
    pub fn verify_sample(&mut self, origin: Digest, loaded: Option<Height>, out: &mut OutputBuffer) {
        self.start_verification(origin, SAMPLE_CHUNKS, loaded, out);
    }

    /// Verifies all chunks, because one has cost the replica its state. Damage often comes in clusters, and each
    /// attempt to load a snapshot would find only the first.
    pub fn verify_all(&mut self, out: &mut OutputBuffer) {
        match &mut self.verification {
            Some(running) => {
                running.chunks_left = usize::MAX;
                running.loaded = None;
            }
            None => self.start_verification(Digest::default(), usize::MAX, None, out),
        }
    }

    fn start_verification(&mut self, origin: Digest, chunks: usize, loaded: Option<Height>, out: &mut OutputBuffer) {
        let unlisted = self.catalog.unlisted_chunks();
        self.verification =
            Some(Verification { origin, last: None, chunks_left: chunks, loaded, unlisted, has_job: false });
        self.continue_verification(out);
    }

    /// Handles the result of a job.
    pub fn on_verified(&mut self, damaged: &[SnapshotError]) {
        for error in damaged {
            if error.damaged_chunk().is_some_and(|chunk| self.catalog.keeps_chunk(chunk)) {
                self.record_damage(error);
            } else if let Some(damage) = error.damage() {
                // The snapshot has been dropped, so there is nothing to repair. The disk has still lost data.
                self.unreported.push(damage);
            }
        }
        self.verification.as_mut().expect("a verification outlasts its job").has_job = false;
    }

    /// Starts the next job, if the last one has ended. Jobs run in order, so no sweep removes its chunks first.
    #[inline]
    pub fn continue_verification(&mut self, out: &mut OutputBuffer) {
        let Some(mut verification) = self.verification.take_if(|verification| !verification.has_job) else { return };
        let mut chunks = Vec::new();
        let mut bytes = 0;
        let mut has_ended = false;
        for _ in 0..JOB_CHUNKS {
            let Some(chunk) = self.next_to_verify(&mut verification) else {
                has_ended = true;
                break;
            };
            if self.catalog.keeps_chunk(chunk) && !self.was_loaded(chunk, &verification) {
                bytes += self.catalog.chunk_bytes(chunk).unwrap_or(UNLISTED_BYTES).min(JOB_BYTES);
                chunks.push(chunk);
            }
            if bytes >= JOB_BYTES {
                break;
            }
        }

        if !has_ended || !chunks.is_empty() {
            self.verification = Some(Verification { has_job: true, ..verification });
            out.start_job(Job::Verify(chunks));
        }
    }

    fn next_to_verify(&self, verification: &mut Verification) -> Option<Digest> {
        if let Some(chunk) = verification.unlisted.pop() {
            return Some(chunk);
        }
        verification.chunks_left = verification.chunks_left.checked_sub(1)?;
        let next = self.catalog.next_in_round(verification.origin, verification.last)?;
        verification.last = Some(next);
        Some(next)
    }

    fn was_loaded(&self, chunk: Digest, verification: &Verification) -> bool {
        self.catalog.with_chunks().any(|snapshot| Some(snapshot.height()) == verification.loaded && snapshot.has(chunk))
    }
}
