//! What the subscriptions of one client may take from those of all others.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use lockstep_replica_net::budget::{Account, Charge, Pool};
use lockstep_wire::Refusal;
use lockstep_wire::v1::refusal::Reason;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::gateway::not_executed;

/// The memory of a visitor's subscriptions on one replica, over all its connections.
const VISITOR_BYTES: usize = 4 << 20;
/// The streams of a visitor on one replica. Behind most proxies, each takes a connection.
const VISITOR_STREAMS: usize = 32;
/// The live queries of a visitor that run at a time. No rate limits them, because writes cause them.
const VISITOR_TURNS: usize = 2;
/// The same for one stream of any other caller.
const STREAM_TURNS: usize = 32;
/// The message of the refusal that another replica would repeat.
pub(super) const BEYOND_SHARE: &str =
    "the subscriptions of this client and their results take more than 4 MiB; subscribe to less";

/// An amount of memory, and its limit.
#[derive(Debug)]
pub(super) struct Quota {
    used: AtomicUsize,
    max: usize,
}

impl Quota {
    pub fn new(max: usize) -> Self {
        Quota { used: 0.into(), max }
    }

    fn allows(&self, before: usize, after: usize) -> bool {
        after <= before || self.used.load(Relaxed) + (after - before) <= self.max
    }
}

/// The share of one client.
#[derive(Debug)]
pub struct Share {
    own: Quota,
    /// The memory of all visitors, who must leave some for the watches of the service's own clients.
    common: Option<Arc<Quota>>,
    streams: Arc<Semaphore>,
    pub(super) turns: Semaphore,
}

impl Share {
    pub(super) fn of_visitor(common: &Arc<Quota>) -> Arc<Self> {
        let (streams, turns) = (Semaphore::new(VISITOR_STREAMS).into(), Semaphore::new(VISITOR_TURNS));
        Arc::new(Share { own: Quota::new(VISITOR_BYTES), common: Some(Arc::clone(common)), streams, turns })
    }

    /// Returns the share of one stream whose caller is no visitor. Only its connection's account bounds its memory.
    pub fn of_stream() -> Arc<Self> {
        let (streams, turns) = (Semaphore::new(1).into(), Semaphore::new(STREAM_TURNS));
        Arc::new(Share { own: Quota::new(usize::MAX), common: None, streams, turns })
    }

    pub(super) fn open_stream(&self) -> Result<OwnedSemaphorePermit, Refusal> {
        let refusal = || format!("this client has {VISITOR_STREAMS} streams; put several subscriptions on each");
        Arc::clone(&self.streams).try_acquire_owned().map_err(|_| not_executed(Reason::Overloaded, refusal()))
    }

    fn count(&self, before: usize, after: usize) {
        for quota in std::iter::once(&self.own).chain(self.common.as_deref()) {
            quota.used.fetch_add(after.wrapping_sub(before), Relaxed);
        }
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
        let problem = if !self.share.own.allows(before, bytes) {
            BEYOND_SHARE
        } else if self.share.common.iter().all(|it| it.allows(before, bytes)) && resize(&mut self.charge) {
            self.share.count(before, bytes);
            return Ok(());
        } else {
            "there is no memory for further subscriptions here; try another replica"
        };
        Err(not_executed(Reason::Overloaded, problem.to_owned()))
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.share.count(self.charge.bytes(), 0);
    }
}
