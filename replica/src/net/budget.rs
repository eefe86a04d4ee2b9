//! Accounting of the memory that connections hold for their requests.
//!
//! Everything whose size a client controls holds a [`Charge`] on its connection's [`Account`]. An account has a small
//! allowance of its own, so that probes and small requests work whatever other clients do. Anything more comes from the
//! [`Budget`] that all connections share.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tonic::Status;

/// The bytes that a connection can use even if the shared budget is spent.
const ALLOWANCE_BYTES: usize = 32 << 10;
/// A charge above this size must leave a quarter of the shared budget to smaller ones.
const LARGE_BYTES: usize = 256 << 10;

/// A number of bytes with a limit.
#[derive(Debug)]
pub(crate) struct Budget {
    used: AtomicUsize,
    limit: usize,
}

impl Budget {
    pub fn new(limit: usize) -> Self {
        Budget { used: AtomicUsize::new(0), limit }
    }

    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    pub fn is_half_used(&self) -> bool {
        self.used() >= self.limit / 2
    }

    /// Takes `bytes`, unless that would fill more than this many eighths of the budget.
    fn take(&self, bytes: usize, eighths: usize) -> bool {
        let fits = |used: usize| used.checked_add(bytes).filter(|used| *used <= self.limit / 8 * eighths);
        self.used.fetch_update(Ordering::Relaxed, Ordering::Relaxed, fits).is_ok()
    }

    fn release(&self, bytes: usize) {
        if bytes > 0 {
            self.used.fetch_sub(bytes, Ordering::Relaxed);
        }
    }
}

/// The memory of one connection. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Account(Arc<Budgets>);

#[derive(Debug)]
struct Budgets {
    own: Budget,
    shared: Arc<Budget>,
}

impl Account {
    pub fn new(shared: &Arc<Budget>) -> Self {
        Account(Arc::new(Budgets { own: Budget::new(ALLOWANCE_BYTES), shared: Arc::clone(shared) }))
    }

    /// Returns a number that no other open connection has.
    pub fn id(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }

    /// Returns a charge of no bytes.
    pub fn empty_charge(&self) -> Charge {
        Charge { account: self.clone(), own: 0, shared: 0 }
    }

    pub fn charge(&self, bytes: usize) -> Result<Charge, Exhausted> {
        let mut charge = self.empty_charge();
        charge.resize(bytes)?;
        Ok(charge)
    }
}

/// Bytes that count against an account until this value is dropped.
#[derive(Debug)]
pub(crate) struct Charge {
    account: Account,
    own: usize,
    shared: usize,
}

impl Charge {
    pub fn bytes(&self) -> usize {
        self.own + self.shared
    }

    /// Changes the charge to `bytes`. Shrinking always succeeds, and a failure changes nothing.
    pub fn resize(&mut self, bytes: usize) -> Result<(), Exhausted> {
        let Budgets { own, shared } = &*self.account.0;
        if let Some(less) = self.bytes().checked_sub(bytes) {
            let from_shared = less.min(self.shared);
            shared.release(from_shared);
            own.release(less - from_shared);
            (self.own, self.shared) = (self.own - (less - from_shared), self.shared - from_shared);
            return Ok(());
        }
        let more = bytes - self.bytes();
        if own.take(more, 8) {
            self.own += more;
        } else if shared.take(more, if bytes > LARGE_BYTES { 6 } else { 7 }) {
            self.shared += more;
        } else {
            return Err(Exhausted);
        }
        Ok(())
    }

    /// Raises the charge to at least `bytes`, for memory that is already allocated. The last eighth of the shared
    /// budget is reserved for this, because a failure costs the whole connection.
    pub fn raise_to(&mut self, bytes: usize) -> Result<(), Exhausted> {
        let more = bytes.saturating_sub(self.bytes());
        if more > 0 && !self.account.0.shared.take(more, 8) {
            return Err(Exhausted);
        }
        self.shared += more;
        Ok(())
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.account.0.own.release(self.own);
        self.account.0.shared.release(self.shared);
    }
}

/// The budget has no room for a charge.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Exhausted;

impl Exhausted {
    pub const MESSAGE: &str = "this replica's memory for requests is full; retry with backoff";
}

impl From<Exhausted> for Status {
    fn from(Exhausted: Exhausted) -> Self {
        Status::resource_exhausted(Exhausted::MESSAGE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EIGHTH: usize = LARGE_BYTES;

    #[test]
    fn large_charges_leave_room_for_small_ones() {
        let shared = Arc::new(Budget::new(8 * EIGHTH));
        let (greedy, modest) = (Account::new(&shared), Account::new(&shared));
        let mut large = greedy.charge(6 * EIGHTH).unwrap();
        assert_eq!(large.resize(7 * EIGHTH), Err(Exhausted));
        let medium = greedy.charge(EIGHTH).unwrap();
        assert!(greedy.charge(EIGHTH).is_err());
        let mut allocated = greedy.empty_charge();
        assert_eq!((allocated.raise_to(EIGHTH), allocated.raise_to(EIGHTH + 1)), (Ok(()), Err(Exhausted)));

        let small = modest.charge(ALLOWANCE_BYTES).expect("the allowance is independent of the shared budget");
        assert!(modest.charge(1).is_err());
        drop((large, medium, allocated, small));
        assert_eq!((shared.used(), modest.0.own.used()), (0, 0));
    }

    #[test]
    fn shrinking_returns_shared_bytes_first() {
        let shared = Arc::new(Budget::new(8 * EIGHTH));
        let account = Account::new(&shared);
        let mut charge = account.charge(100).unwrap();
        charge.resize(100 + EIGHTH).unwrap();
        charge.resize(40).unwrap();
        assert_eq!((charge.bytes(), shared.used(), account.0.own.used()), (40, 0, 40));
    }
}
