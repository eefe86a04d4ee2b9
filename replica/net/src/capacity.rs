//! The connections and the memory that a server has for its clients.

use std::sync::Arc;
use std::time::Duration;

use crate::budget::{Account, Budget, Pool};
use crate::connection_limit::ConnectionLimit;

/// The time for which a client may read and answer nothing, as in etcd.
const SILENCE_MAX: Duration = Duration::from_secs(7200);
/// The same while other clients need its connection or its memory.
const CONTESTED_SILENCE_MAX: Duration = Duration::from_secs(20);

/// What the clients of one or more ports share.
pub struct Capacity {
    /// The limit on their connections.
    pub connections: ConnectionLimit,
    /// Their memory.
    pub budget: Arc<Budget>,
    /// The calls and streams of one connection.
    pub streams: u32,
}

impl Capacity {
    /// Returns whether to close the connection of a client that has not read or answered for some time. A client that
    /// is merely paused keeps its connection and its watches, unless others need what it holds.
    pub fn gives_up_on(&self, account: &Account, silence: Duration) -> bool {
        if silence >= SILENCE_MAX || account.holds_scarce_memory_of(Pool::Responses) {
            return true;
        }
        if silence < CONTESTED_SILENCE_MAX {
            return false;
        }
        self.connections.is_reached() || account.holds_scarce_memory() || account.holds_scarce_memory_of(Pool::Watches)
    }
}
