//! Reads this replica's state.
//!
//! A small read runs on the core thread, between two blocks. A large one runs in another thread on a frozen copy of the
//! store. Copies are made only on demand, because a write to a shared part of the store must first duplicate that part.

use std::sync::Arc;
use std::time::Duration;

use lockstep_etcd::limits::EXAMINED_MAX;
use lockstep_etcd::{Budget, Error, Head, View};
use lockstep_machine::Executor;
use lockstep_types::Height;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tonic::Status;

use super::{Call, EtcdApi, refusal_status};
use crate::threads::blocking;

/// The reads that may wait for the core thread. They have its highest priority, so their number bounds its delay.
const INLINE_READS_MAX: usize = 64;
/// The large reads that run at a time.
const LARGE_READS_MAX: usize = 2;

/// The number of times that a large read may pass over the whole store. A transaction can hold thousands of ranges.
const PASSES_MAX: u64 = 4;

/// The permits for reads.
pub(super) struct Readers {
    inline: Semaphore,
    large: Arc<Semaphore>,
}

impl Default for Readers {
    fn default() -> Self {
        Readers { inline: Semaphore::new(INLINE_READS_MAX), large: Arc::new(Semaphore::new(LARGE_READS_MAX)) }
    }
}

impl EtcdApi {
    /// Runs `read` on the core thread. It must not take more than about a millisecond.
    pub(super) async fn inspect<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Executor) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let _permit = self.readers.inline.acquire().await;
        let result = self.running()?.core.inspect(read).await.map_err(|_| Error::Stopped)?;
        result.ok_or_else(|| Status::unavailable("lockstep: this replica is rebuilding its state; try another replica"))
    }

    /// Returns the revisions of this replica's state.
    pub(super) async fn head(&self) -> Result<Head, Status> {
        self.inspect(|state| View::Live(state.store()).head()).await
    }

    /// Runs `read` with a small budget, and again with a large one if that is not enough.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        read: impl Fn(View<'_>, &mut Budget) -> Result<T, Error> + Send + 'static,
    ) -> Result<Result<T, Error>, Status> {
        let inline = move |state: &Executor| (read(View::Live(state.store()), &mut { Budget::INLINE }), read);
        match self.inspect(inline).await? {
            (Err(Error::ResponseTooLarge), read) => self.read_large(read).await,
            (result, _) => Ok(result),
        }
    }

    /// Runs `read` on a frozen copy. Its budget is the unused part of the replica's memory for responses.
    pub(super) async fn read_large<T: Send + 'static>(
        &self,
        read: impl FnOnce(View<'_>, &mut Budget) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let permit = Arc::clone(&self.readers.large).acquire_owned().await;
        let (store, size) = self.inspect(|state| (state.store().freeze(), state.store().len() as u64)).await?;
        let entries = EXAMINED_MAX + PASSES_MAX * size;
        let bytes = self.ingress.limits.response_bytes.saturating_sub(self.ingress.response_budget.used());
        Ok(blocking(move || {
            // The thread keeps the permit even if the call is cancelled.
            let _permit = permit;
            read(View::Frozen(&store), &mut Budget { entries, bytes })
        })
        .await)
    }

    /// Waits until this replica has applied a block. Returns false if that takes too long.
    pub(super) async fn applied(&self, height: Height, within: Duration) -> bool {
        let Some(applied) = self.ingress.process.running().map(|running| &running.core.applied) else { return false };
        if *applied.borrow() >= height {
            return true;
        }
        timeout(within, applied.clone().wait_for(|applied| *applied >= height)).await.is_ok_and(|seen| seen.is_ok())
    }
}

impl Call {
    /// Waits until this replica has applied everything that was committed before the call.
    pub(super) async fn barrier(&self) -> Result<(), Status> {
        self.api.ingress.barrier(self.timeout).await.map(drop).map_err(refusal_status)
    }
}
