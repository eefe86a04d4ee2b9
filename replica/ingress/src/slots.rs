//! The requests that a client stream has in flight.
//!
//! A request occupies a slot from the time it is read until the connection has taken its response. Each slot is charged
//! to the connection's account, because it may come to hold a small response.

use std::sync::{Mutex, MutexGuard, PoisonError};

use lockstep_replica_net::budget::{Account, Charge, Exhausted, Pool, SMALL_REPLY_BYTES};
use tokio::sync::Notify;

/// The charge for one slot.
const SLOT_BYTES: usize = SMALL_REPLY_BYTES + 256;

/// The slots of one stream.
pub(super) struct Slots {
    limit: usize,
    charge: Mutex<Charge>,
    released: Notify,
}

impl Slots {
    pub fn new(limit: usize, account: &Account) -> Self {
        Slots { limit, charge: Mutex::new(account.empty_charge(Pool::Calls)), released: Notify::new() }
    }

    /// Takes up to `wanted` slots and returns their number. After 0, the caller must wait for [`Self::released`].
    ///
    /// # Errors
    /// The account has no room, and the stream has no request in flight that would free some.
    pub fn take(&self, wanted: usize) -> Result<usize, Exhausted> {
        let mut charge = self.lock();
        let used = charge.bytes() / SLOT_BYTES;
        let mut count = wanted.min(self.limit - used);
        // If the account has no room for all of them, it may have room for fewer.
        while count > 0 && charge.resize_in_turn((used + count) * SLOT_BYTES).is_err() {
            count /= 2;
        }
        if used + count > 0 {
            return Ok(count);
        }
        // No request is in flight whose release would wake the caller, so one slot may skip the pool's queue.
        charge.raise_to(SLOT_BYTES)?;
        Ok(1)
    }

    /// Takes `count` slots or none, and returns which. After false, the caller must wait for [`Self::released`].
    ///
    /// # Errors
    /// As for [`Self::take`].
    pub fn take_all(&self, count: usize) -> Result<bool, Exhausted> {
        let mut charge = self.lock();
        let used = charge.bytes() / SLOT_BYTES;
        let fits = used + count <= self.limit && charge.resize((used + count) * SLOT_BYTES).is_ok();
        if fits || used > 0 { Ok(fits) } else { Err(Exhausted) }
    }

    /// Frees `count` slots, and wakes the stream's reader.
    pub fn release(&self, count: usize) {
        if count > 0 {
            let mut charge = self.lock();
            let bytes = charge.bytes() - count * SLOT_BYTES;
            // Shrinking always succeeds.
            let _ = charge.resize(bytes);
            self.released.notify_one();
        }
    }

    /// Waits until slots may have been released.
    pub async fn released(&self) {
        self.released.notified().await;
    }

    fn lock(&self) -> MutexGuard<'_, Charge> {
        self.charge.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockstep_replica_net::budget::Budget;

    #[test]
    fn slots_are_limited_by_number_and_by_memory() {
        let slots = Slots::new(10, &Account::new(&Budget::new(|_| 1 << 20)));
        assert_eq!([slots.take(8), slots.take(8), slots.take(1)], [Ok(8), Ok(2), Ok(0)]);
        slots.release(3);
        assert_eq!(slots.take(8), Ok(3));

        let account = Account::new(&Budget::new(|_| 0));
        let (first, second) = (Slots::new(1024, &account), Slots::new(1024, &account));
        assert_eq!([first.take(22), first.take(1), second.take(1)], [Ok(22), Ok(0), Err(Exhausted)]);
    }
}
