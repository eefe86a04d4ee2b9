//! The limit on client connections.
//!
//! A connection that arrives at the limit gets a spare permit, on which it can make admin calls and health checks. It
//! becomes a regular connection if one has closed by the time of its first other call.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use lockstep_wire::{ConnectionLimitSource, ConnectionsStatus};
use prometheus_client::metrics::counter::Counter;
use tokio::sync::Semaphore;

use crate::client_limits::ClientLimits;
use crate::listen::{ConnectionPermit, PermitPool};

/// The shortest interval between two warnings.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The regular connections of the client port. Their permits are pinned, unless they come from [`Self::pool`].
pub struct ConnectionLimit {
    limit: usize,
    source: ConnectionLimitSource,
    semaphore: Arc<Semaphore>,
    refusals: Mutex<Refusals>,
    metric: Counter,
}

#[derive(Default)]
struct Refusals {
    count: u64,
    last: Option<Instant>,
    logged: Option<Instant>,
}

impl ConnectionLimit {
    /// Creates the limit. `metric` counts the connections that arrive while it is reached.
    pub fn new(client_limits: &ClientLimits, metric: Counter) -> Self {
        ConnectionLimit::of(client_limits.client_connections, client_limits.limit_source, metric)
    }

    /// Creates a limit that depends on no resource, and has no metric.
    pub fn fixed(limit: usize) -> Self {
        ConnectionLimit::of(limit, ConnectionLimitSource::MaxConnections, Counter::default())
    }

    fn of(limit: usize, source: ConnectionLimitSource, metric: Counter) -> Self {
        let limit = limit.min(Semaphore::MAX_PERMITS);
        ConnectionLimit {
            limit,
            source,
            semaphore: Arc::new(Semaphore::new(limit)),
            refusals: Mutex::default(),
            metric,
        }
    }

    /// Returns all permits under the limit, for a port that displaces connections instead of calling [`Self::admit`].
    pub fn pool(&self) -> PermitPool {
        PermitPool::with_semaphore(Arc::clone(&self.semaphore), self.metric.clone())
    }

    /// Returns a permit for a new connection, or records that the limit is reached.
    pub fn admit(&self) -> Option<Arc<ConnectionPermit>> {
        let Ok(acquired) = Arc::clone(&self.semaphore).try_acquire_owned() else {
            self.record_refusal();
            return None;
        };
        let permit = ConnectionPermit::new(acquired);
        permit.pin();
        Some(permit)
    }

    /// Makes a connection a regular one if the limit allows it. Returns whether it is one.
    pub fn promote(&self, permit: &ConnectionPermit) -> bool {
        if !permit.is_pinned()
            && let Ok(acquired) = Arc::clone(&self.semaphore).try_acquire_owned()
        {
            permit.replace(acquired);
            permit.pin();
        }
        permit.is_pinned()
    }

    /// Returns the maximum number of regular connections.
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Returns the number of regular connections.
    pub fn open(&self) -> usize {
        self.limit - self.semaphore.available_permits()
    }

    /// Returns whether a further connection would exceed the limit.
    pub fn is_reached(&self) -> bool {
        self.open() == self.limit
    }

    /// Returns whether more than half of the connections are in use.
    pub fn is_crowded(&self) -> bool {
        self.open() > self.limit / 2
    }

    /// Explains the limit to a client.
    pub fn refusal(&self) -> String {
        format!("this replica is at its connection limit of {}; try another replica, or reuse connections", self.limit)
    }

    /// Describes the connections for the replica's status.
    pub fn status(&self) -> ConnectionsStatus {
        let refusals = self.refusals.lock().unwrap_or_else(PoisonError::into_inner);
        let mut status = ConnectionsStatus::default();
        status.open = self.open() as u64;
        status.limit = self.limit as u64;
        status.limit_source = self.source;
        status.refused = refusals.count;
        status.last_refused = refusals.last.map(|last| last.elapsed());
        status
    }

    fn record_refusal(&self) {
        self.metric.inc();
        let mut refusals = self.refusals.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        refusals.count += 1;
        refusals.last = Some(now);
        if refusals.logged.is_some_and(|logged| now - logged < LOG_INTERVAL) {
            return;
        }
        refusals.logged = Some(now);
        let setting = match self.source {
            ConnectionLimitSource::OpenFiles => "the hard limit on open files",
            ConnectionLimitSource::Memory => "the memory limit",
            _ => "--max-connections",
        };
        tracing::warn!(
            limit = self.limit,
            refused = refusals.count,
            "reached the limit of client connections; reduce the connections, or raise {setting}"
        );
    }
}
