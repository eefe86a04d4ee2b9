//! Keeps watches from using the memory that other calls need, and stalled watches from delaying the others.
//!
//! Watches last, so they may hold only half of the memory for requests. Any stream can stall with a batch unsent, so
//! the batches shrink as the number of streams grows. A revision cannot be split, so large ones can still fill half of
//! the memory for responses. All watches then pause, and the client port ends the stalled streams.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::sleep;

use crate::ingress::Ingress;
use crate::runtime::core::ResponseBudget;

/// The memory of a stream without watches, including what the client port charges for its call.
const STREAM_BYTES: usize = 12 << 10;
/// The streams that read the store or wait for memory at a time. Each can exceed the limit by one batch.
const TURNS: usize = 4;
/// The interval at which those streams check the memory for responses.
const PAUSE: Duration = Duration::from_millis(20);

/// The memory of all watches of a replica.
pub(super) struct WatchMemory {
    /// The unused bytes for streams and watches.
    free: Arc<Semaphore>,
    /// The bytes that new streams leave for watches. Clients retry a stream that is refused, but not a watch.
    reserve_bytes: usize,
    /// Each open stream has a clone.
    streams: Arc<()>,
    /// The size of one batch of every stream together.
    batches_bytes: usize,
    responses: ResponseBudget,
    turns: Semaphore,
}

/// The memory of an open stream.
pub(super) struct Seat {
    _bytes: OwnedSemaphorePermit,
    _stream: Arc<()>,
}

impl WatchMemory {
    /// The reason for a refusal. It completes a sentence that starts with "this replica".
    pub const FULL: &str = "has no memory for more watches";

    pub fn new(ingress: &Ingress) -> Self {
        let bytes = ingress.limits.watch_bytes();
        WatchMemory {
            free: Arc::clone(&ingress.watch_bytes),
            reserve_bytes: bytes / 16,
            streams: Arc::default(),
            batches_bytes: ingress.limits.response_bytes / 8,
            responses: ingress.response_budget.clone(),
            turns: Semaphore::new(TURNS),
        }
    }

    pub fn admit_stream(&self) -> Option<Seat> {
        let _bytes = self.admit(STREAM_BYTES).filter(|_| self.free.available_permits() >= self.reserve_bytes)?;
        Some(Seat { _bytes, _stream: Arc::clone(&self.streams) })
    }

    pub fn admit(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.free).try_acquire_many_owned(u32::try_from(bytes).ok()?).ok()
    }

    /// Returns one stream's share of the memory for batches.
    pub fn batch_bytes(&self) -> usize {
        self.batches_bytes / Arc::strong_count(&self.streams)
    }

    /// Returns whether a stream may collect a batch now.
    pub fn has_room(&self) -> bool {
        !self.responses.is_half_used()
    }

    /// Waits until a stream may collect a batch that takes time. Without turns, thousands of streams could find room at
    /// once, before any of them has charged its batch.
    pub async fn turn(&self) -> Result<SemaphorePermit<'_>, AcquireError> {
        let turn = self.turns.acquire().await;
        self.until_room().await;
        turn
    }

    pub async fn until_room(&self) {
        while !self.has_room() {
            sleep(PAUSE).await;
        }
    }
}
