//! A message has its memory before it arrives, so a slow sender could keep others waiting at no cost. While its
//! connection is in the way, it must send about fast enough to finish the message within the timeout for receiving.

use std::sync::atomic::Ordering::Relaxed;

use tokio::time::{Instant, timeout_at};

use super::{Account, Charge, Exhausted, Pool, STALL_TIMEOUT};

/// The part of the message's size that must arrive in each [`STALL_TIMEOUT`]. Any message of the connection counts,
/// because the client chooses their order.
const PARTS: usize = 16;
/// The timeouts that a message may take while its connection sends many at once.
const TIMEOUTS_MAX: usize = 4;

/// The progress of a connection while one of its messages arrives.
pub struct ReceiveRate {
    account: Account,
    /// The bytes that must arrive between two checks.
    bytes_min: usize,
    /// The time of the next check.
    check_at: Instant,
    /// The bytes that the connection had received at the previous check.
    arrived_at_check: usize,
    /// The number of timeouts that have passed.
    timeouts: usize,
    /// The bytes that the connection had received at the last timeout.
    arrived_at_timeout: usize,
}

impl ReceiveRate {
    /// Starts to follow the message that has this charge.
    pub fn of(message: &Charge) -> Self {
        let account = message.account.clone();
        let check_at = Instant::now() + STALL_TIMEOUT;
        let arrived = account.0.arrivals.load(Relaxed);
        ReceiveRate {
            account,
            bytes_min: (message.bytes() / PARTS).max(1),
            check_at,
            arrived_at_check: arrived,
            timeouts: 0,
            arrived_at_timeout: arrived,
        }
    }

    /// Records bytes that have arrived.
    #[inline]
    pub fn count(&self, bytes: usize) {
        self.account.0.arrivals.fetch_add(bytes, Relaxed);
    }

    /// Returns whether a message that has timed out gets another period. Messages that share a slow connection all end
    /// late, so it does if the connection is fast enough to finish those that have their turn.
    pub fn extend(&mut self) -> bool {
        let arrived = self.account.0.arrivals.load(Relaxed);
        let progress = arrived.wrapping_sub(self.arrived_at_timeout);
        self.arrived_at_timeout = arrived;
        self.timeouts += 1;

        let message_bytes = self.bytes_min * PARTS;
        let needed = (self.account.held(Pool::Messages) / TIMEOUTS_MAX).max(message_bytes);
        self.timeouts < TIMEOUTS_MAX && progress > needed
    }

    /// Waits for the next part of the message, unless the connection is too slow and in the way.
    pub async fn receive<T>(&mut self, mut part: impl Future<Output = T> + Unpin) -> Result<T, Exhausted> {
        loop {
            if let Ok(part) = timeout_at(self.check_at, &mut part).await {
                return Ok(part);
            }
            self.check_at = Instant::now() + STALL_TIMEOUT;
            let arrived = self.account.0.arrivals.load(Relaxed);
            let progress = arrived.wrapping_sub(self.arrived_at_check);
            self.arrived_at_check = arrived;
            if progress < self.bytes_min && self.account.holds_scarce_memory_of(Pool::Messages) {
                return Err(Exhausted);
            }
        }
    }
}
