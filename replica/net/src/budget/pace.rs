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
pub struct Pace {
    account: Account,
    bytes_min: usize,
    /// The time of the next check, and the connection's bytes at the previous one.
    next: (Instant, usize),
    /// The timeouts that have passed, and the connection's bytes at the last one.
    timeouts: (usize, usize),
}

impl Pace {
    /// Starts to follow the message that has this charge.
    pub fn of(message: &Charge) -> Self {
        let account = message.account.clone();
        let next = next_check(&account);
        Pace { next, timeouts: (0, next.1), account, bytes_min: (message.bytes() / PARTS).max(1) }
    }

    /// Records bytes that have arrived.
    #[inline]
    pub fn count(&self, bytes: usize) {
        self.account.0.arrivals.fetch_add(bytes, Relaxed);
    }

    /// Returns whether a message that has timed out gets another period. Messages that share a slow connection all end
    /// late, so it does if the connection is fast enough to finish those that have their turn.
    pub fn extend(&mut self) -> bool {
        let (count, before) = self.timeouts;
        self.timeouts = (count + 1, self.account.0.arrivals.load(Relaxed));
        let needed = (self.account.held(Pool::Messages) / TIMEOUTS_MAX).max(self.bytes_min * PARTS);
        count + 1 < TIMEOUTS_MAX && self.timeouts.1.wrapping_sub(before) > needed
    }

    /// Waits for the next part of the message, unless the connection is too slow and in the way.
    pub async fn receive<T>(&mut self, mut part: impl Future<Output = T> + Unpin) -> Result<T, Exhausted> {
        loop {
            if let Ok(part) = timeout_at(self.next.0, &mut part).await {
                return Ok(part);
            }
            let (_, before) = std::mem::replace(&mut self.next, next_check(&self.account));
            if self.next.1.wrapping_sub(before) < self.bytes_min && self.account.is_in_the_way_of(Pool::Messages) {
                return Err(Exhausted);
            }
        }
    }
}

fn next_check(account: &Account) -> (Instant, usize) {
    (Instant::now() + STALL_TIMEOUT, account.0.arrivals.load(Relaxed))
}
