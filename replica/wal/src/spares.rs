//! Spare segments: files that are allocated or recycled before the writer needs them.

use std::collections::BTreeSet;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use crate::error::{CommitError, IoFailure};
use crate::format::segment_name;
use crate::truncate::allocate;
use crate::{Disk, SPARES};

/// The pool of spare segments, shared by the writer and the allocators of one log.
pub(crate) struct Spares<D> {
    disk: Arc<D>,
    /// The size of a new segment.
    segment_bytes: u64,
    state: Mutex<State>,
    /// Notified when an allocation or a deletion has ended.
    allocated: Condvar,
}

struct State {
    /// The segment that the writer is using.
    active: u64,
    /// The higher segments that exist at their full size.
    ready: BTreeSet<u64>,
    /// The number of spares up to which compacted segments are recycled.
    limit: usize,
    /// True while a thread is zero-filling segment `active + 1`, which reserves that number. Files are renamed only
    /// while the lock is held.
    allocating: bool,
    /// The spare that is being deleted, whose number must not be used meanwhile.
    deleting: Option<u64>,
    /// The message of the first failure. Once it is set, every operation fails.
    poison: Option<String>,
}

impl State {
    fn check_poison(&self) -> Result<(), CommitError> {
        match &self.poison {
            None => Ok(()),
            Some(cause) => Err(CommitError::Poisoned { cause: cause.clone() }),
        }
    }
}

impl<D: Disk> Spares<D> {
    pub fn new(disk: Arc<D>, segment_bytes: u64, active: u64, ready: BTreeSet<u64>) -> Arc<Self> {
        let state = State { active, ready, limit: SPARES, allocating: false, deleting: None, poison: None };
        Arc::new(Spares { disk, segment_bytes, state: Mutex::new(state), allocated: Condvar::new() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn check_poison(&self) -> Result<(), CommitError> {
        self.state().check_poison()
    }

    /// Makes all later operations fail, and returns `failure` as a [`CommitError`].
    pub fn poison(&self, failure: IoFailure) -> CommitError {
        self.state().poison.get_or_insert_with(|| failure.to_string());
        failure.into()
    }

    /// Returns true if the next segment neither exists nor is being allocated.
    pub fn needs_spare(&self) -> bool {
        let state = self.state();
        !state.allocating && !state.ready.contains(&(state.active + 1))
    }

    /// Ensures that the next segment exists. Waits if another thread is allocating it.
    ///
    /// Any failure except a full disk poisons the log.
    pub fn make_next(&self) -> Result<(), CommitError> {
        let is_busy = |state: &mut State| state.allocating || state.deleting == Some(state.active + 1);
        let mut state = self.allocated.wait_while(self.state(), is_busy).unwrap_or_else(PoisonError::into_inner);
        state.check_poison()?;
        let next = state.active + 1;
        if state.ready.contains(&next) {
            return Ok(());
        }
        if let Some(other) = state.ready.first().copied() {
            // A segment was recycled under a higher number during an allocation that then failed or was interrupted.
            let renamed = self.rename(other, next);
            if renamed.is_ok() {
                state.ready.remove(&other);
                state.ready.insert(next);
            }
            drop(state);
            return renamed.map_err(|failure| self.failed(failure));
        }

        // Zero-filling is slow, so it runs without the lock.
        state.allocating = true;
        drop(state);
        let name = segment_name(next);
        let result = allocate(&*self.disk, &name, self.segment_bytes);
        let mut state = self.state();
        state.allocating = false;
        if result.is_ok() {
            state.ready.insert(next);
        }
        drop(state);
        let result = result.map_err(|failure| self.failed(failure));
        self.allocated.notify_all();
        result
    }

    /// Poisons the log, unless the disk is only full.
    fn failed(&self, failure: IoFailure) -> CommitError {
        if failure.is_no_space() { failure.into() } else { self.poison(failure) }
    }

    fn rename(&self, from: u64, to: u64) -> Result<(), IoFailure> {
        let from = segment_name(from);
        self.disk.rename(&from, &segment_name(to)).map_err(IoFailure::of("rename", &from))
    }

    /// Makes the next segment the active one. It must be ready.
    pub fn take_next(&self) {
        let mut state = self.state();
        let next = state.active + 1;
        assert!(state.ready.remove(&next), "segment {next} was started before it was allocated");
        state.active = next;
    }

    /// Turns a compacted segment into a spare, if it has the right size and the pool is not full. Returns true if it
    /// did.
    pub fn recycle(&self, segment: u64) -> Result<bool, IoFailure> {
        let name = segment_name(segment);
        let len = self.disk.len(&name).map_err(IoFailure::of("read the size of", &name))?;
        let mut state = self.state();
        // An allocation in progress counts as a spare, and has taken the number after the active segment.
        let allocations = if state.allocating { 1 } else { 0 };
        let reserved = state.active + allocations as u64;
        let is_full = state.deleting.is_some() || state.ready.len() + allocations >= state.limit;
        if len != self.segment_bytes || is_full {
            return Ok(false);
        }
        let highest = state.ready.last().map_or(reserved, |last| reserved.max(*last));
        let number = highest + 1;
        self.rename(segment, number)?;
        state.ready.insert(number);
        Ok(true)
    }
}

/// Allocates the next segment on a separate thread while the [`crate::Writer`] commits. Created by
/// [`crate::Writer::allocator`].
///
/// An allocated segment that is not used before the process stops is used after the next start. The allocator keeps the
/// disk open until it is dropped.
pub struct Allocator<D> {
    pub(crate) spares: Arc<Spares<D>>,
}

impl<D: Disk> Allocator<D> {
    /// Returns the active segment and the number of spare segments.
    pub fn spares(&self) -> (u64, u64) {
        let state = self.spares.state();
        (state.active, state.ready.len() as u64)
    }

    /// Sets the number of spares to keep, which is at least [`SPARES`], and deletes one of those beyond it. Returns
    /// true if it did. Commits do not wait for the deletion.
    ///
    /// # Errors
    /// The file could not be deleted. That poisons the writer.
    pub fn keep_spares(&self, limit: usize) -> Result<bool, CommitError> {
        let mut state = self.spares.state();
        state.limit = limit.max(SPARES);
        if state.ready.len() <= state.limit || state.deleting.is_some() {
            return Ok(false);
        }
        state.deleting = state.ready.pop_last();
        let name = segment_name(state.deleting.expect("there are more spares than the limit"));
        drop(state);
        let removed = self.spares.disk.remove(&name).map_err(IoFailure::of("remove", &name));
        let removed = removed.map_err(|failure| self.spares.poison(failure));
        self.spares.state().deleting = None;
        self.spares.allocated.notify_all();
        removed.map(|()| true)
    }

    /// Returns the size of a new segment.
    pub fn segment_bytes(&self) -> u64 {
        self.spares.segment_bytes
    }

    /// Zero-fills the next segment unless it exists. This takes as long as writing a whole segment.
    ///
    /// # Errors
    /// The call may be retried if the disk is full, because no commit depends on the segment yet. Any other failure
    /// also poisons the writer.
    pub fn make_next(&self) -> Result<(), CommitError> {
        self.spares.make_next()
    }
}
