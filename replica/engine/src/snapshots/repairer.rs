//! Schedules the repair of damaged chunks.
//!
//! A repair from the state encodes the whole state, so it is attempted only once per chunk. If the state no longer
//! contains the chunk or is suspect, the file is merely reread from time to time, in case the disk error was transient.

use std::collections::BTreeSet;

use lockstep_consensus::Moment;
use lockstep_types::Digest;

use crate::jobs::RepairOutcome;

/// Microseconds before the repair of a chunk is attempted again after its write failed.
const WRITE_RETRY: u64 = 60_000_000;

/// The way in which a repair job tries to recover chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RepairMethod {
    /// Rereads each chunk, and then looks for it in the current state.
    FromState,
    /// Only rereads each chunk.
    Reread,
}

/// The state of chunk repair.
#[derive(Debug, Default)]
pub(super) struct Repairer {
    running: bool,
    /// The chunks for which a repair from the state has been attempted.
    attempted: BTreeSet<Digest>,
    /// The attempted chunks whose write failed, and the time at which they may be attempted again.
    unwritten: Option<(Moment, BTreeSet<Digest>)>,
}

impl Repairer {
    pub fn is_running(&self) -> bool {
        self.running
    }

    /// Selects the `damaged` chunks that `method` applies to. If there are any, the caller must start a job for them.
    pub fn start(
        &mut self,
        now: Moment,
        method: RepairMethod,
        damaged: impl Iterator<Item = Digest>,
    ) -> Option<BTreeSet<Digest>> {
        if let Some((_, unwritten)) = self.unwritten.take_if(|(retry_at, _)| now >= *retry_at) {
            self.attempted.retain(|chunk| !unwritten.contains(chunk));
        }
        let applies_to = |chunk: &Digest| method == RepairMethod::Reread || !self.attempted.contains(chunk);
        let chunks: BTreeSet<Digest> = damaged.filter(applies_to).collect();
        if chunks.is_empty() {
            return None;
        }
        self.running = true;
        if method == RepairMethod::FromState {
            self.attempted.extend(&chunks);
        }
        Some(chunks)
    }

    pub fn finish(&mut self, now: Moment, outcome: &RepairOutcome) {
        self.running = false;
        self.attempted.retain(|chunk| !outcome.repaired.contains(chunk));
        if !outcome.unwritten.is_empty() {
            let (_, earlier) = self.unwritten.take().unwrap_or_default();
            let unwritten = earlier.union(&outcome.unwritten).copied().collect();
            self.unwritten = Some((now.plus(WRITE_RETRY), unwritten));
        }
    }
}
