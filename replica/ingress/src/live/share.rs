//! What the subscriptions of one client may take from those of all others.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use lockstep_replica_net::budget::{Account, Charge, Pool};
use lockstep_wire::Refusal;
use lockstep_wire::v1::refusal::Reason;
use tokio::sync::Semaphore;

use crate::gateway::not_executed;

/// The memory of a visitor's subscriptions on one replica, over all its connections.
const VISITOR_BYTES: usize = 4 << 20;
/// The live queries of a visitor that run at a time. No rate limits them, because writes cause them.
const VISITOR_TURNS: usize = 2;
/// The same for one stream of any other caller.
const STREAM_TURNS: usize = 32;

/// The share of one client.
#[derive(Debug)]
pub struct Share {
    bytes: AtomicUsize,
    bytes_max: usize,
    pub(super) turns: Semaphore,
}

impl Share {
    /// Returns the share of a user, or of the guests at one address.
    pub fn of_visitor() -> Arc<Self> {
        Arc::new(Share { bytes: 0.into(), bytes_max: VISITOR_BYTES, turns: Semaphore::new(VISITOR_TURNS) })
    }

    /// Returns the share of another caller's stream. Only the account of its connection bounds its memory.
    pub fn of_stream() -> Arc<Self> {
        Arc::new(Share { bytes: 0.into(), bytes_max: usize::MAX, turns: Semaphore::new(STREAM_TURNS) })
    }
}

/// Memory that counts against a share and an account until it is dropped.
pub(super) struct Held {
    pub share: Arc<Share>,
    charge: Charge,
}

impl Held {
    pub fn new(share: &Arc<Share>, account: &Account, bytes: usize) -> Result<Self, Refusal> {
        let mut held = Held { share: Arc::clone(share), charge: account.empty_charge(Pool::Watches) };
        let admitted = held.change(bytes, |charge| charge.resize_in_turn(bytes).is_ok());
        admitted.map(|()| held)
    }

    /// Returns more memory of the same client.
    pub fn another(&self, bytes: usize) -> Result<Self, Refusal> {
        Held::new(&self.share, self.charge.account(), bytes)
    }

    pub fn resize(&mut self, bytes: usize) -> Result<(), Refusal> {
        self.change(bytes, |charge| charge.resize(bytes).is_ok())
    }

    fn change(&mut self, bytes: usize, resize: impl FnOnce(&mut Charge) -> bool) -> Result<(), Refusal> {
        let before = self.charge.bytes();
        let problem = if self.share.bytes.load(Relaxed) - before + bytes > self.share.bytes_max {
            "the subscriptions of this client and their results take more than 4 MiB; subscribe to less"
        } else if resize(&mut self.charge) {
            self.share.bytes.fetch_add(bytes.wrapping_sub(before), Relaxed);
            return Ok(());
        } else {
            "there is no memory for further subscriptions here; try another replica"
        };
        Err(not_executed(Reason::Overloaded, problem.to_owned()))
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.share.bytes.fetch_sub(self.charge.bytes(), Relaxed);
    }
}
