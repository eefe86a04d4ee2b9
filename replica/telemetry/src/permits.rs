//! Connection limits under which a new connection displaces an old one.
//!
//! Probes, admin calls and peers must get through even while idle connections fill their port. A full [`PermitPool`]
//! therefore closes its oldest connection that is not pinned.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Context;
use std::time::Duration;

use futures::task::AtomicWaker;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// The time that a new connection waits for a displaced one to close.
const DISPLACE_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection's place under a limit.
#[derive(Debug)]
pub struct ConnectionPermit {
    permit: Mutex<Option<OwnedSemaphorePermit>>,
    pinned: AtomicBool,
    ended: AtomicBool,
    connection: AtomicWaker,
}

impl ConnectionPermit {
    /// Wraps a permit of the limit's semaphore.
    pub fn new(permit: OwnedSemaphorePermit) -> Arc<Self> {
        Arc::new(ConnectionPermit {
            permit: Mutex::new(Some(permit)),
            pinned: AtomicBool::new(false),
            ended: AtomicBool::new(false),
            connection: AtomicWaker::new(),
        })
    }

    /// Protects the connection from being displaced.
    pub fn pin(&self) {
        self.pinned.store(true, Ordering::Relaxed);
    }

    /// Returns whether a new connection cannot displace this one.
    pub fn is_pinned(&self) -> bool {
        self.pinned.load(Ordering::Relaxed)
    }

    /// Returns whether the connection has closed or was displaced.
    pub fn has_ended(&self) -> bool {
        self.ended.load(Ordering::Relaxed)
    }

    /// Moves the connection under another limit, and frees its place under the previous one.
    pub fn replace(&self, permit: OwnedSemaphorePermit) {
        *self.permit.lock().unwrap_or_else(PoisonError::into_inner) = Some(permit);
    }

    /// Frees the place of a connection that has closed.
    pub fn release(&self) {
        self.ended.store(true, Ordering::Relaxed);
        *self.permit.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Returns whether the connection must close. If not, the task is woken when it must.
    pub fn is_displaced(&self, cx: &Context<'_>) -> bool {
        if !self.is_pinned() {
            self.connection.register(cx.waker());
        }
        self.ended.load(Ordering::Relaxed)
    }
}

/// A fixed number of permits.
pub struct PermitPool {
    semaphore: Arc<Semaphore>,
    /// The permits that may be displaced, oldest first.
    taken: VecDeque<Arc<ConnectionPermit>>,
    /// Counts the connections that were closed because of the limit.
    closed: Counter,
}

impl PermitPool {
    /// Creates `count` permits. `closed` counts the connections that are closed for lack of one.
    pub fn new(count: usize, closed: Counter) -> Self {
        PermitPool::with_semaphore(Arc::new(Semaphore::new(count)), closed)
    }

    /// Like [`Self::new`], with the caller's semaphore, so that the caller can see how many permits are free.
    pub fn with_semaphore(semaphore: Arc<Semaphore>, closed: Counter) -> Self {
        PermitPool { semaphore, taken: VecDeque::new(), closed }
    }

    /// Returns a permit for a new connection, or `None` if all permits are pinned.
    pub async fn take(&mut self) -> Option<Arc<ConnectionPermit>> {
        self.taken.retain(|permit| !permit.is_pinned() && !permit.has_ended());
        if self.semaphore.available_permits() == 0 {
            // One connection is closed in any case: the oldest one, or the new one if none can be displaced.
            self.closed.inc();
            let oldest = self.taken.pop_front()?;
            oldest.ended.store(true, Ordering::Relaxed);
            oldest.connection.wake();
        }

        // A displaced connection returns its permit only when it has closed.
        let acquire = Arc::clone(&self.semaphore).acquire_owned();
        let Ok(Ok(acquired)) = timeout(DISPLACE_TIMEOUT, acquire).await else { return None };
        let permit = ConnectionPermit::new(acquired);
        self.taken.push_back(Arc::clone(&permit));
        Some(permit)
    }
}
