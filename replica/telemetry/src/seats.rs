//! Connection limits under which a new connection displaces an old one.
//!
//! Probes, admin calls and peers must get through even while idle connections fill their port. A full [`Seats`]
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
pub struct Seat {
    permit: Mutex<Option<OwnedSemaphorePermit>>,
    pinned: AtomicBool,
    ended: AtomicBool,
    connection: AtomicWaker,
}

impl Seat {
    /// Creates a seat that holds this permit.
    pub fn new(permit: OwnedSemaphorePermit) -> Arc<Self> {
        Arc::new(Seat {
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

    /// Replaces the permit. `None` frees the seat.
    pub fn hold(&self, permit: Option<OwnedSemaphorePermit>) {
        if permit.is_none() {
            self.ended.store(true, Ordering::Relaxed);
        }
        *self.permit.lock().unwrap_or_else(PoisonError::into_inner) = permit;
    }

    /// Returns whether the connection must close. If not, the task is woken when it must.
    pub fn is_displaced(&self, cx: &Context<'_>) -> bool {
        if !self.is_pinned() {
            self.connection.register(cx.waker());
        }
        self.ended.load(Ordering::Relaxed)
    }
}

/// A fixed number of seats.
pub struct Seats {
    permits: Arc<Semaphore>,
    /// The seats that may be displaced, oldest first.
    taken: VecDeque<Arc<Seat>>,
    /// Counts the connections that were closed because of the limit.
    closed: Counter,
}

impl Seats {
    /// Creates `count` seats. `closed` counts the connections that are closed for lack of one.
    pub fn new(count: usize, closed: Counter) -> Self {
        Seats::of(Arc::new(Semaphore::new(count)), closed)
    }

    /// The same with a seat for each permit, so that the caller can see how many are free.
    pub fn of(permits: Arc<Semaphore>, closed: Counter) -> Self {
        Seats { permits, taken: VecDeque::new(), closed }
    }

    /// Returns a seat for a new connection, or `None` if all seats are pinned.
    pub async fn take(&mut self) -> Option<Arc<Seat>> {
        self.taken.retain(|seat| !seat.is_pinned() && !seat.has_ended());
        if self.permits.available_permits() == 0 {
            // One connection is closed in any case: the oldest one, or the new one if none can be displaced.
            self.closed.inc();
            let oldest = self.taken.pop_front()?;
            oldest.ended.store(true, Ordering::Relaxed);
            oldest.connection.wake();
        }

        // A displaced connection returns its permit only when it has closed.
        let acquire = Arc::clone(&self.permits).acquire_owned();
        let Ok(Ok(permit)) = timeout(DISPLACE_TIMEOUT, acquire).await else { return None };
        let seat = Seat::new(permit);
        self.taken.push_back(Arc::clone(&seat));
        Some(seat)
    }
}
