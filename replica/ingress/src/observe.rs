//! What callers may learn about the replica: its health, its status, its members and its metrics.
//!
//! - The replica is *live* while the core loop has run within the last ten seconds. That never depends on the consensus
//!   state, because a lost quorum must not cause restarts.
//! - It is *ready* while the engine reports ready (a caught-up voter with a recent leader and a working disk), the core
//!   loop has run within the last two seconds, its certificate is valid, and the process is not shutting down.
//! - It is *serving* while it is ready and no restore holds clients back. The restore itself needs ready replicas.

use std::sync::Arc;
use std::time::Duration;

use lockstep_etcd::Head;
use lockstep_replica_net::budget::Budget;
use lockstep_replica_net::client_limits::ClientLimits;
use lockstep_types::{ReplicaId, Slot};
use lockstep_wire::{ConnectionsStatus, Refusal, StatusReport, v1};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tonic::Status;

use crate::Ingress;
use crate::access::Access;
use crate::errors::RefusalLabel;
use crate::replica::{Overview, Stage, Summary};
use crate::restoring::{is_restoring, restore_status};

/// The replica is not ready if the core loop has not run for this long. A healthy loop runs at least ten times per
/// second.
const READY_TIMEOUT: Duration = Duration::from_secs(2);
/// The replica is not live if the core loop has not run for this long.
const LIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for querying the file system or the state. A stalled disk or thread must not block the other metrics.
pub const SAMPLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The metrics that the ingress keeps up to date.
pub struct ClientMetrics {
    /// The open streams of requests or frames.
    pub streams: Gauge,
    /// The open streams of events.
    pub watchers: Gauge,
    /// The open connections without TLS.
    pub plaintext_connections: Gauge,
    /// The connections that arrived while a limit was reached.
    pub refused_connections: Counter,
}

/// What the clients hold at one moment.
pub struct ClientLoad {
    /// Their connections.
    pub connections: ConnectionsStatus,
    /// Their streams of events.
    pub watchers: u64,
    /// The bytes of their requests that wait for the core thread.
    pub queued_bytes: usize,
    /// Their memory.
    pub budget: Arc<Budget>,
    /// The limits on all of these.
    pub limits: ClientLimits,
}

/// What the ingress and the front ends measure for a scrape.
pub struct Scrape<'a> {
    /// The result of [`Ingress::is_ready`].
    pub is_ready: bool,
    /// What the clients hold.
    pub load: ClientLoad,
    /// Set if the service has the etcd machine.
    pub etcd: Option<EtcdScrape<'a>>,
}

/// What etcd's API contributes to a scrape.
pub struct EtcdScrape<'a> {
    /// The release of etcd whose API is served.
    pub version: &'static str,
    /// The id of this replica.
    pub replica: ReplicaId,
    /// Returns etcd's id of a replica.
    pub member_id: fn(ReplicaId) -> u64,
    /// Adds the metrics of etcd's methods to a registry.
    pub register_calls: Box<dyn Fn(&mut Registry) + Send + 'a>,
    /// `None` while the state is not readable.
    pub sample: Option<EtcdSample>,
    /// The number of keys, if they have been counted in time.
    pub keys: Option<u64>,
    /// The writes that arrived while the replica could not submit them.
    pub held_writes: u64,
}

impl EtcdScrape<'_> {
    /// Returns the label that stands for a member.
    pub fn label_of(&self, replica: ReplicaId) -> String {
        format!("{:x}", (self.member_id)(replica))
    }
}

/// The state of the store and of this replica's watches at one moment.
pub struct EtcdSample {
    /// The revisions of the store.
    pub head: Head,
    /// The leases in the store.
    pub leases: u32,
    /// The open watches.
    pub watches: usize,
    /// The streams that carry them.
    pub watch_streams: usize,
    /// The revisions by which the slowest watch is behind.
    pub watch_lag: i64,
}

impl Ingress {
    /// Returns whether the replica should receive requests.
    pub fn is_ready(&self) -> bool {
        self.obstacle().is_none() && self.running().is_some_and(|running| running.published.summary.borrow().is_ready)
    }

    /// Returns whether the replica is ready, and passes requests to its state machine.
    pub fn is_serving(&self) -> bool {
        self.is_ready() && self.running().is_some_and(|running| !is_restoring(self, running))
    }

    /// Returns why the process is not ready, whatever its engine reports. The text completes "this replica".
    pub fn obstacle(&self) -> Option<&'static str> {
        if self.stage() > Stage::Up {
            Some("is shutting down")
        } else if self.replica.core_idle() >= READY_TIMEOUT {
            Some("has an unresponsive core thread")
        } else if self.replica.has_expired_certificate() {
            Some("has an expired certificate")
        } else {
            None
        }
    }

    /// Returns false if the core loop hangs, so that a restart could help.
    pub fn is_live(&self) -> bool {
        self.replica.core_idle() < LIVE_TIMEOUT
    }

    /// Returns the last published summary, and as much as the caller may see of why the replica is not serving.
    pub fn readiness(&self, access: &Access) -> Result<(Summary, Option<String>), Refusal> {
        let (summary, reason) = self.replica.readiness(access.reads_all_keys()).ok_or_else(|| self.not_started())?;
        let is_restoring = self.running().is_some_and(|running| is_restoring(self, running));
        let reason = match self.obstacle() {
            Some(obstacle) => Some(obstacle.to_owned()),
            None if reason.is_some() => reason,
            None if is_restoring => Some("refuses requests until the service has been restored".to_owned()),
            None => None,
        };
        Ok((summary, reason))
    }

    /// Asks the core thread for its progress and its members.
    pub async fn overview(&self) -> Result<Overview, Status> {
        self.replica.overview().await
    }

    /// Returns as much of the full status as the caller may see, whether or not the engine is running.
    pub async fn report(&self, access: &Access) -> StatusReport {
        let load = self.load();
        let mut report = self.replica.report(&load, access.reads_all_keys()).await;
        access.redact_machine(&mut report);
        report.connections = Some(load.connections);
        report.restore = restore_status(self);
        report
    }

    /// Returns the status of another member, as far as this caller may see it.
    pub async fn report_of(&self, member: Slot, access: &Access) -> Result<StatusReport, Status> {
        let mut report = self.replica.report_of(member).await?;
        access.redact_machine(&mut report);
        Ok(report)
    }

    /// Returns the client addresses of the members.
    pub fn locate(&self) -> v1::LocateResponse {
        self.replica.locate()
    }

    /// Encodes the metrics without sampling any.
    pub fn metrics_page(&self) -> String {
        self.replica.metrics(None)
    }

    /// Samples and encodes the metrics. `etcd` samples those of etcd's API meanwhile.
    pub async fn scrape<'a>(&self, etcd: impl Future<Output = Option<EtcdScrape<'a>>>) -> String {
        let ((), etcd) = tokio::join!(self.replica.sample(), etcd);
        self.replica.metrics(Some(Scrape { is_ready: self.is_ready(), load: self.load(), etcd }))
    }

    /// Counts a call or a connection for which the client port had no memory.
    pub fn count_overload(&self) {
        self.replica.count_refusal(RefusalLabel::Overloaded);
    }

    /// Counts a caller that was denied.
    pub fn count_denial(&self) {
        self.replica.count_refusal(RefusalLabel::PermissionDenied);
    }

    fn load(&self) -> ClientLoad {
        ClientLoad {
            connections: self.capacity.connections.status(),
            watchers: self.limits.event_streams.saturating_sub(self.watchers.available_permits()) as u64,
            queued_bytes: self.queue.queued_bytes(),
            budget: Arc::clone(&self.capacity.budget),
            limits: self.limits,
        }
    }
}
