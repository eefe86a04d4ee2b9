//! Reads this replica's state.
//!
//! A small read runs on the core thread, between two blocks. A large one runs in another thread on a frozen copy of the
//! store. Copies are made only on demand, because a write to a shared part of the store must first duplicate that part.
//! A state that has outgrown the memory is always read in other threads.

use std::sync::{Arc, Weak};
use std::time::Duration;

use lockstep_etcd::{Budget, Error, Head, View};
use lockstep_machine::{Executor, FrozenStore, try_reading};
use lockstep_replica_ingress::replica::Overview;
use lockstep_replica_net::budget::SCANS_MAX;
use lockstep_replica_net::threads::blocking;
use lockstep_types::Height;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tonic::Status;

use super::leadership::is_outage;
use super::{Call, EtcdApi, refusal_status};

/// The reads that may wait for the core thread. They have its highest priority, so their number bounds its delay.
const INLINE_READS_MAX: usize = 64;
/// The large reads that run at a time. It is more than one connection may start.
const LARGE_READS_MAX: usize = SCANS_MAX + 1;
/// The watches that read the store on the core thread at a time. Their batches are not charged yet.
const WATCH_READS_MAX: usize = 4;
/// The downloads that keep a frozen copy for long. Each copy can come to hold memory that the store has freed.
const PINS_MAX: usize = 2;

/// The number of times that a large read may pass over the whole store. A transaction can hold thousands of ranges.
const PASSES_MAX: u64 = 4;
/// The entries that it may examine in addition.
const ENTRIES_MIN: u64 = 1_000_000;

/// The permits for reads.
pub(super) struct Readers {
    inline: Semaphore,
    large: Arc<Semaphore>,
    pub watches: Semaphore,
    pub pins: Arc<Semaphore>,
}

impl Default for Readers {
    fn default() -> Self {
        Readers {
            inline: Semaphore::new(INLINE_READS_MAX),
            large: Arc::new(Semaphore::new(LARGE_READS_MAX)),
            watches: Semaphore::new(WATCH_READS_MAX),
            pins: Arc::new(Semaphore::new(PINS_MAX)),
        }
    }
}

impl EtcdApi {
    /// Runs `read` on the core thread. It must not take more than about a millisecond.
    pub(super) async fn inspect<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Executor) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let _permit = self.readers.inline.acquire().await;
        self.running()?;
        let result = self.ingress.inspect(read).await.map_err(|_| Error::Stopped)?;
        result.ok_or_else(rebuilding)
    }

    pub(super) async fn freeze(&self) -> Result<Arc<FrozenStore>, Status> {
        self.inspect(|state| state.store().freeze()).await.map(Arc::new)
    }

    /// Asks the core thread for its progress and its members.
    pub(super) async fn overview(&self) -> Result<Overview, Status> {
        self.running()?;
        self.ingress.overview().await
    }

    /// Returns the revisions of this replica's state.
    pub(super) async fn head(&self) -> Result<Head, Status> {
        self.inspect(|state| View::Live(state.store()).head()).await
    }

    /// Waits until this replica has applied a block. Returns false if that takes too long.
    pub(super) async fn applied(&self, height: Height, within: Duration) -> bool {
        let Some(running) = self.ingress.running() else { return false };
        let applied = &running.published.applied;
        if *applied.borrow() >= height {
            return true;
        }
        let mut applied = applied.clone();
        let reached = applied.wait_for(|applied| *applied >= height);
        matches!(timeout(within, reached).await, Ok(Ok(_)))
    }
}

fn rebuilding() -> Status {
    Status::unavailable("lockstep: this replica is rebuilding its state; try another replica")
}

/// A read of the state. It is repeated if its response has to wait for memory.
pub(super) trait Read<T>: Fn(View<'_>, &mut Budget) -> Result<T, Error> + Clone + Send + Sync + 'static {}

impl<T, F: Fn(View<'_>, &mut Budget) -> Result<T, Error> + Clone + Send + Sync + 'static> Read<T> for F {}

/// Returns the result of a read, and the memory that it holds.
pub(super) fn measure<T, E>(
    mut budget: Budget,
    read: impl FnOnce(&mut Budget) -> Result<T, E>,
) -> (Result<T, E>, usize) {
    let free = budget.bytes;
    let result = read(&mut budget);
    let held = if result.is_ok() { free - budget.bytes } else { 0 };
    (result, held)
}

impl Call {
    /// Runs `read` with a small budget, and again with a large one if that is not enough.
    pub(super) async fn read_state<T: Send + 'static>(&self, read: impl Read<T>) -> Result<Result<T, Error>, Status> {
        match self.read_small(read.clone()).await? {
            Err(Error::ResponseTooLarge) => self.read_large(Weak::new(), read).await,
            result => Ok(result),
        }
    }

    /// Runs `read` on the core thread, and waits for room for its response.
    pub(super) async fn read_small<T: Send + 'static>(&self, read: impl Read<T>) -> Result<Result<T, Error>, Status> {
        let attempt = || {
            let read = read.clone();
            self.api.inspect(move |state| measure(Budget::INLINE, |budget| read(View::Live(state.store()), budget)))
        };
        self.account.read_in_turn(attempt).await
    }

    /// Like [`Call::scan`], and waits for room for the response.
    pub(super) async fn read_large<T: Send + 'static>(
        &self,
        pinned: Weak<FrozenStore>,
        read: impl Read<T>,
    ) -> Result<Result<T, Error>, Status> {
        let attempt = || {
            let read = read.clone();
            self.scan(pinned.upgrade(), move |view, budget| measure(*budget, |budget| read(view, budget)))
        };
        self.account.read_in_turn(attempt).await
    }

    /// Runs `read` in another thread, on the given copy of the store or on a new one.
    pub(super) async fn scan<T: Send + 'static>(
        &self,
        pinned: Option<Arc<FrozenStore>>,
        read: impl FnOnce(View<'_>, &mut Budget) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let turn = self.account.scans().acquire_owned().await;
        let permit = Arc::clone(&self.api.readers.large).acquire_owned().await;
        let store = match pinned {
            Some(store) => store,
            None => self.api.freeze().await?,
        };
        let entries = ENTRIES_MIN + PASSES_MAX * store.entries() as u64;
        let bytes = self.api.ingress.limits.response_bytes_max();
        blocking(move || {
            // The thread keeps the permits even if the call is cancelled.
            let _permits = (turn, permit);
            try_reading(|| read(View::Frozen(&store), &mut Budget { entries, bytes })).map_err(|_| rebuilding())
        })
        .await
    }

    /// Waits until this replica has applied everything that was committed before the call.
    pub(super) async fn barrier(&self) -> Result<(), Status> {
        self.api.ingress.barrier(self.timeout).await.map(drop).map_err(refusal_status)
    }

    /// Like [`Call::barrier`], but settles for this replica's state if it cannot reach a leader. Returns whether it
    /// has reached one. The state is readable, and [`EtcdApi::auth`] is at least as new.
    pub(super) async fn catch_up(&self) -> Result<bool, Status> {
        let is_current = tokio::select! {
            biased;
            () = self.api.leadership.lost() => false,
            result = self.barrier() => match result {
                Ok(()) => true,
                Err(status) if is_outage(&status) => false,
                Err(status) => return Err(status),
            },
        };
        // The inspection reads nothing. It fails unless the state is readable, and it runs after the
        // settings of that state have been published.
        self.api.inspect(move |_| is_current).await
    }
}
