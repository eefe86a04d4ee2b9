//! A task of reads, as the engine and the task's thread share it.
//!
//! A task answers many reads in one instance, which is much cheaper than an instance for each. A slow query must not
//! delay the others, so the engine looks at a task that takes long. It collects the answers so far, and takes back
//! reads for other tasks.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lockstep_consensus::Moment;
use lockstep_types::{CodeLimits, Height};

use crate::client::{Answer, Operation, Token};
use crate::output::NEVER;

/// Microseconds between two looks at a running task.
const CHECK_INTERVAL: u64 = 1_000;
/// Reads beside blocks need a second instance and a second stack. They take turns with the blocks instead, unless the
/// memory limit is at least this size.
pub const OVERLAP_BYTES_MIN: u64 = 512 << 20;
/// The same limit as a multiple of an instance's memory limit.
const OVERLAP_INSTANCES_MIN: u64 = 8;

/// Returns the number of tasks of reads that a memory limit allows beside one of blocks. The quota leaves room for only
/// one, so further ones must fit beside what the state holds and the third of the memory that is for clients.
pub(super) fn tasks_max(memory_bytes: u64, held_bytes: u64, instance_memory_bytes: u64) -> usize {
    if memory_bytes < OVERLAP_BYTES_MIN.max(OVERLAP_INSTANCES_MIN * instance_memory_bytes) {
        return 0;
    }
    let without_clients = memory_bytes - memory_bytes / 3;
    let spare_bytes = without_clients.saturating_sub(CodeLimits::PROCESS_BYTES + held_bytes);
    let calls = spare_bytes / CodeLimits::call_bytes(instance_memory_bytes);
    // One of the calls belongs to the task of blocks.
    calls.saturating_sub(1).max(1) as usize
}

/// A read whose read index is applied.
pub(crate) type ReadyRead = (Token, Operation);

/// What a task has done with some of its reads.
#[derive(Debug)]
pub(crate) struct Answers {
    /// The height of the state that it reads.
    pub height: Height,
    pub answered: Vec<(Token, Answer)>,
    pub unanswered: Vec<Token>,
}

/// The reads of a task. A clone shares them.
#[derive(Clone, Debug)]
pub(super) struct Batch(Arc<Mutex<Progress>>);

#[derive(Debug)]
pub(super) struct Progress {
    pub waiting: VecDeque<ReadyRead>,
    /// The number of reads that the task has taken from `waiting`.
    pub started: usize,
    pub answered: Vec<(Token, Answer)>,
}

impl Batch {
    pub fn lock(&self) -> MutexGuard<'_, Progress> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The engine's side of a task, from its start until its last answers are taken.
#[derive(Debug)]
pub(super) struct Reading {
    height: Height,
    batch: Batch,
    /// Whether the state that it reads has been replaced, perhaps because it was wrong.
    pub is_stale: bool,
    is_done: bool,
    began_at: Moment,
    check_at: Moment,
    /// [`Progress::started`] at the last look.
    started: usize,
}

impl Reading {
    pub fn new(now: Moment, height: Height, reads: Vec<ReadyRead>) -> (Reading, Batch) {
        // A single read delays no other, so there is nothing to look for before it ends.
        let check_at = if reads.len() > 1 { now.plus(CHECK_INTERVAL) } else { NEVER };
        let progress = Progress { answered: Vec::with_capacity(reads.len()), waiting: reads.into(), started: 0 };
        let batch = Batch(Arc::new(Mutex::new(progress)));
        let reading = Reading {
            height,
            batch: batch.clone(),
            is_stale: false,
            is_done: false,
            began_at: now,
            check_at,
            started: 0,
        };
        (reading, batch)
    }

    /// Notes the end of a task, if it is this one.
    pub fn finish(&mut self, now: Moment, batch: &Batch) {
        if Arc::ptr_eq(&self.batch.0, &batch.0) {
            self.is_done = true;
            self.check_at = now;
        }
    }

    pub fn is_done(&self) -> bool {
        self.is_done
    }

    /// Returns when to call [`Self::check`].
    pub fn deadline(&self) -> Moment {
        self.check_at
    }

    /// Takes the answers so far. It also takes the waiting reads if the task has ended or is still in the same query,
    /// and half of them if a thread is idle. Reads of a doubtful state count as unanswered.
    pub fn check(&mut self, now: Moment, has_idle_thread: bool, is_trusted: bool) -> Answers {
        let Progress { waiting, started, answered } = &mut *self.batch.lock();
        let has_begun = *started > 0;
        let is_in_same_query = *started == self.started;
        self.started = *started;

        let left_to_task = if self.is_done {
            0
        } else if !has_begun {
            // The thread has not begun, so another one would be no faster.
            waiting.len()
        } else if is_in_same_query {
            0
        } else if has_idle_thread {
            waiting.len().div_ceil(2)
        } else {
            waiting.len()
        };
        let mut unanswered: Vec<Token> = waiting.drain(left_to_task..).map(|(token, _)| token).collect();

        self.check_at = if waiting.is_empty() {
            NEVER
        } else if has_begun {
            now.plus(CHECK_INTERVAL)
        } else {
            // The pauses double while the task waits for its thread.
            now.plus(now.since(self.began_at).max(CHECK_INTERVAL))
        };

        if self.is_stale || !is_trusted {
            unanswered.splice(..0, answered.drain(..).map(|(token, _)| token));
        }
        Answers { height: self.height, answered: std::mem::take(answered), unanswered }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn further_tasks_get_only_the_memory_that_the_state_leaves() {
        let tasks = |memory: u64, held: u64, instance: u64| tasks_max(memory << 20, held << 20, instance << 20);
        assert_eq!([511, 512, 1024, 2048].map(|memory| tasks(memory, 0, 64)), [0, 1, 2, 5]);
        assert_eq!([400, 1300, 4000].map(|held| tasks(2048, held, 64)), [3, 1, 1]);
        assert_eq!([256, 257].map(|instance| tasks(2048, 0, instance)), [1, 0]);
    }
}
