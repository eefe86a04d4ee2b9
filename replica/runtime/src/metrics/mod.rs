//! The replica's Prometheus metrics.
//!
//! The series of a counter with known labels are exported at zero from the start, so that Prometheus sees the first
//! event as an increase.

mod byzantine;
mod compatible;
mod corruption;
mod etcd;
mod links;
mod machine;
mod outbox;
pub(crate) mod routes;
mod usage;

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use lockstep_consensus::{Reject, RoleName};
use lockstep_engine::{Answer, Operation, Refusal, StateDoubt, Status};
use lockstep_replica_ingress::errors::RefusalLabel;
use lockstep_replica_net::transport::TlsMetrics;
use lockstep_telemetry::{metrics, seconds, signed, unexported};
use lockstep_types::{Height, Outcome, ReplicaId, ServiceId, Slot, View};
use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue, text};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

pub(crate) use compatible::PeerTraffic;

use byzantine::ByzantineMetrics;
use corruption::LastFinding;
use etcd::EtcdMetrics;
use links::LinkMetrics;
use machine::MachineMetrics;
use usage::UsageMetrics;

metrics! {
    /// All metrics of one replica.
    pub(crate) struct Metrics {
        /// Always 1 once the engine has started. Logs and `lockstep status` name a replica by its slot
        info: Family<InfoLabels, Gauge> = "replica_info",
        /// Round of the current view; it increases with each new leader
        view_round: Gauge = "view_round",
        /// 1 if this replica is the leader
        is_leader: Gauge = "is_leader",
        /// 1 for the current role of this replica, 0 for the other roles
        role: Family<RoleLabel, Gauge> = "role",
        /// 1 if this replica is caught up, has a leader and can serve requests
        ready: Gauge = "ready",
        /// Height of the highest block in the log
        head: Gauge = "head_height",
        /// Height of the highest block known to be committed
        committed: Gauge = "committed_height",
        /// Height of the highest applied block
        applied: Gauge = "applied_height",
        /// Blocks in the leader's log that this replica has not applied
        lag: Gauge = "lag_blocks",
        /// View changes observed by this replica
        view_changes: Counter = "view_changes",
        /// 1 if this replica is the leader or has heard from the leader recently
        leader_known: Gauge = "leader_known",
        /// Leader changes observed by this replica
        leader_changes: Counter = "leader_changes",
        /// Voters in this replica's latest configuration, running or not
        voters: Gauge = "voters",
        /// Non-voting members in this replica's latest configuration, running or not
        standbys: Gauge = "standbys",
        /// Voters that responded to the leader recently, including the leader; 0 on other replicas
        voters_connected: Gauge = "voters_connected",
        /// Connected voters that can fail without losing the quorum; 0 on replicas other than the leader
        failures_tolerated: Gauge = "failures_tolerated",
        /// Open client sessions
        sessions: Gauge = "sessions",
        /// Bytes of replies cached in sessions for retried requests
        reply_bytes: Gauge = "session_reply_bytes",
        /// Keys in the state machine's store
        keys: Gauge = "keys",
        /// Client requests in flight on this replica
        open_requests: Gauge = "open_requests",
        /// Requests executed by the state machine since the process started, including log replay
        executed: Counter = "executed",
        /// Retried requests answered from the session table without being executed again
        answered_from_table: Counter = "answered_from_table",
        /// Sessions evicted because the session table was full
        evictions: Counter = "session_evictions",
        /// Client requests received by this replica, by kind
        requests: Family<KindLabel, Counter> = "requests",
        /// Client requests refused by this replica, by reason
        refusals: Family<ReasonLabel, Counter> = "refusals",
        /// Time from receiving a command to answering it, including commit and execution
        commit_seconds: Histogram = "commit_seconds" => seconds(),
        /// Time from receiving a linearizable read to answering it
        read_seconds: Histogram = "read_seconds" => seconds(),
        /// Bytes of client requests and peer messages queued for the core thread
        core_queued: Family<FromLabel, Gauge> = "core_queued_bytes",
        /// Bytes of blocks waiting to be written to the log
        queued_bytes: Gauge = "queued_bytes",
        /// Commands made durable by one log sync
        pub requests_per_sync: Histogram = "requests_per_sync" => Histogram::new(exponential_buckets(1.0, 2.0, 14)),
        /// Time to write and sync one log batch
        pub wal_sync_seconds: Histogram = "wal_sync_seconds" => seconds(),
        /// Bytes written to the log
        pub wal_bytes: Counter = "wal_bytes",
        /// Size of the log segments in use, including their preallocated space
        log_bytes: Gauge = "log_bytes",
        /// Starts that found the log damaged and had to fetch the missing blocks from peers
        log_repairs: Counter = "log_repairs",
        /// Files in the data directory that were found damaged, missing or unreadable, including repaired ones
        damaged_files: Counter = "damaged_files",
        /// Starts that dropped an incomplete write from the end of the log, as is normal after a crash
        pub torn_writes: Counter = "torn_writes",
        /// Size of the file system that holds the data directory
        volume_size: Gauge = "volume_size_bytes",
        /// Free space on the file system that holds the data directory
        volume_available: Gauge = "volume_available_bytes",
        /// Peers to which this replica has an outgoing stream
        pub peers_connected: Gauge = "peers_connected",
        /// Messages sent to peers
        pub peer_sent: Counter = "peer_messages_sent",
        /// Messages dropped because the send queue of a connected peer was full
        pub peer_dropped: Counter = "peer_messages_dropped",
        /// Peer messages that consensus rejected, by reason; a few are normal after a leader or membership change
        peer_rejected: Family<ReasonLabel, Counter> = "peer_messages_rejected",
        /// Incoming peer streams and connections that were refused
        pub peer_refused: Counter = "peer_streams_refused",
        /// Open client connections
        pub client_connections: Gauge = "client_connections",
        /// Limit of client connections, from --max-connections and the limits on memory and open files
        pub client_connections_limit: Gauge = "client_connections_limit",
        /// Memory held for open calls, incoming requests and unread responses
        pub client_memory: Gauge = "client_memory_bytes",
        /// Client and metrics connections that arrived while the connection limit was reached
        pub client_connections_refused: Counter = "client_connections_refused",
        /// Open client request streams
        pub client_streams: Gauge = "client_streams",
        /// Height of the newest snapshot on disk, or 0 if there is none
        snapshot_height: Gauge = "snapshot_height",
        /// Height of the newest snapshot known to be identical on a quorum, or 0 if none is known since startup
        snapshot_agreed_height: Gauge = "snapshot_agreed_height",
        /// Height up to which the log is compacted, or 0 if the log is complete
        log_begins_above: Gauge = "log_begins_above_height",
        /// 1 while this replica is fetching a snapshot from peers
        snapshot_fetching: Gauge = "snapshot_fetching",
        /// 1 if the last attempt to write or fetch a snapshot failed; the log and `lockstep status` show the error
        snapshot_error: Gauge = "snapshot_trouble",
        /// Snapshots written
        snapshots_taken: Counter = "snapshots_taken",
        /// Snapshots skipped because of a disk error or because the previous snapshot was still being written
        snapshots_skipped: Counter = "snapshots_left_out",
        /// Snapshots fetched from peers and installed
        snapshots_installed: Counter = "snapshots_installed",
        /// Failed attempts to fetch and install a snapshot from peers
        snapshot_install_failures: Counter = "snapshots_install_failures",
        /// Snapshot chunks and manifests sent to peers
        snapshot_chunks_served: Counter = "snapshot_chunks_served",
        /// 1 while the state is unreadable or differs from a quorum's; it applies nothing and serves no reads
        fenced: Gauge = "fenced",
        /// 1 while a peer's state differs and neither side has a quorum; this replica applies and answers nothing
        state_suspect: Gauge = "state_in_doubt",
        /// Times a peer's state differed while no quorum was known to agree with this replica
        divergences: Counter = "divergences",
        /// Times this replica was fenced because its state differed from a quorum's
        fences: Counter = "fences",
        /// Times the state was rebuilt because it diverged or was unreadable
        rebuilds: Counter = "state_rebuilds",
    }
    with {
        pub machine: MachineMetrics = MachineMetrics::new,
        pub outbox: outbox::OutboxMetrics = outbox::OutboxMetrics::register,
        pub routes: routes::RouteMetrics = routes::RouteMetrics::register,
        pub usage: UsageMetrics = UsageMetrics::register,
        pub etcd: EtcdMetrics = EtcdMetrics::register,
        pub tls: TlsMetrics = TlsMetrics::new,
        pub byzantine: ByzantineMetrics = ByzantineMetrics::register,
        links: LinkMetrics = LinkMetrics::register,
        pub peer_traffic: PeerTraffic = unexported,
        commands_pending: Gauge = unexported,
        commands_failed: Counter = unexported,
        last: LastObserved = unexported,
        last_finding: LastFinding = unexported,
        registry: Registry = unexported,
    }
}

/// The engine's values at the last status update, from which counter increments are computed.
#[derive(Debug, Default)]
struct LastObserved {
    /// The view and the last known leader. `None` before the first update.
    view: Mutex<Option<(View, Option<Slot>)>>,
    executed: AtomicU64,
    answered_from_table: AtomicU64,
    evictions: AtomicU64,
    snapshots_taken: AtomicU64,
    snapshots_skipped: AtomicU64,
    snapshots_installed: AtomicU64,
    snapshot_install_failures: AtomicU64,
    snapshot_chunks_served: AtomicU64,
    divergences: AtomicU64,
    fences: AtomicU64,
    rebuilds: AtomicU64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RoleLabel {
    role: RoleValue,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct RoleValue(RoleName);

impl EncodeLabelValue for RoleValue {
    fn encode(&self, encoder: &mut prometheus_client::encoding::LabelValueEncoder<'_>) -> Result<(), std::fmt::Error> {
        let name = match self.0 {
            RoleName::Follower => "follower",
            RoleName::Candidate => "candidate",
            RoleName::Leader => "leader",
        };
        EncodeLabelValue::encode(&name, encoder)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct KindLabel {
    kind: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReasonLabel {
    reason: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct InfoLabels {
    service_id: String,
    slot: String,
    replica: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct FromLabel {
    from: &'static str,
}

/// The prefix of all metric names except the standard `process_*` ones.
const PREFIX: &str = "lockstep";
const COMMAND: &str = "command";
const READ: &str = "read";

/// The kind of a client request. Commands go through the log; reads do not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
    Command,
    Read,
}

impl RequestKind {
    pub fn of(operation: &Operation) -> Self {
        match operation {
            Operation::Command(_) => RequestKind::Command,
            Operation::Read(_)
            | Operation::ReadAs(_)
            | Operation::Trace(_)
            | Operation::Inspect(_)
            | Operation::Barrier => RequestKind::Read,
        }
    }
}

impl Metrics {
    pub fn new() -> Self {
        let mut registry = Registry::default();
        lockstep_telemetry::register(&mut registry, PREFIX, env!("CARGO_PKG_VERSION"));
        let mut metrics = Self::register(registry.sub_registry_with_prefix(PREFIX));
        metrics.registry = registry;
        metrics.usage.observe_warnings(&[]);
        // Creating a series exports it at zero.
        for label in RefusalLabel::ALL {
            drop(metrics.refusals.get_or_create(&ReasonLabel { reason: label.name() }));
        }
        for &reason in Reject::REASONS {
            drop(metrics.peer_rejected.get_or_create(&ReasonLabel { reason }));
        }
        for kind in [COMMAND, READ] {
            drop(metrics.requests.get_or_create(&KindLabel { kind }));
        }
        metrics
    }

    /// Exports the replica's identity once the engine has started.
    pub fn set_identity(&self, service: ServiceId, slot: Slot, replica: ReplicaId) {
        let labels =
            InfoLabels { service_id: service.to_string(), slot: slot.to_string(), replica: replica.to_string() };
        self.info.get_or_create(&labels).set(1);
    }

    /// Updates the metrics that derive from the engine's status.
    pub fn observe_status(&self, status: &Status) {
        self.view_round.set(signed(status.view.round));
        self.is_leader.set(i64::from(status.role == RoleName::Leader));
        for role in [RoleName::Follower, RoleName::Candidate, RoleName::Leader] {
            self.role.get_or_create(&RoleLabel { role: RoleValue(role) }).set(i64::from(status.role == role));
        }
        self.head.set(signed(status.head.get()));
        self.committed.set(signed(status.committed.get()));
        self.applied.set(signed(status.applied.get()));
        self.lag.set(signed(status.leader_head.map_or(0, |head| head.above(status.applied))));

        self.observe_membership(status);
        self.usage.observe_status(status);
        self.byzantine.observe_status(status);
        self.links.observe_status(status);
        self.peer_traffic.observe_status(status);

        self.sessions.set(signed(status.machine.sessions as u64));
        self.reply_bytes.set(signed(status.machine.reply_bytes));
        self.keys.set(signed(status.machine.keys as u64));
        self.open_requests.set(signed(status.requests as u64));
        self.queued_bytes.set(signed(status.queued_bytes as u64));
        self.log_bytes.set(signed(status.log_bytes));

        // The engine reports totals, and a counter can only be increased.
        let advance = |counter: &Counter, last: &AtomicU64, total: u64| {
            let previous = last.swap(total, Ordering::Relaxed);
            counter.inc_by(total.saturating_sub(previous));
        };
        advance(&self.executed, &self.last.executed, status.machine.executed);
        advance(&self.answered_from_table, &self.last.answered_from_table, status.machine.answered_from_table);
        advance(&self.evictions, &self.last.evictions, status.machine.evictions);

        let snapshots = &status.snapshots;
        let last = &self.last;
        self.snapshot_height.set(signed(snapshots.newest.map_or(0, Height::get)));
        self.snapshot_agreed_height.set(signed(snapshots.agreed.map_or(0, Height::get)));
        self.log_begins_above.set(signed(snapshots.log_begins_above.get()));
        self.snapshot_fetching.set(i64::from(snapshots.fetching.is_some()));
        self.snapshot_error.set(i64::from(snapshots.last_error.is_some()));
        let counters = &snapshots.counters;
        advance(&self.snapshots_taken, &last.snapshots_taken, counters.taken);
        advance(&self.snapshots_skipped, &last.snapshots_skipped, counters.skipped);
        advance(&self.snapshots_installed, &last.snapshots_installed, counters.installed);
        advance(&self.snapshot_install_failures, &last.snapshot_install_failures, counters.not_installed);
        advance(&self.snapshot_chunks_served, &last.snapshot_chunks_served, counters.served);

        let state = status.divergence.as_ref().map_or(StateDoubt::Over, |divergence| divergence.state);
        self.fenced.set(i64::from(matches!(state, StateDoubt::Fenced | StateDoubt::FencedAgain)));
        self.state_suspect.set(i64::from(matches!(state, StateDoubt::Open | StateDoubt::OpenAgain)));
        advance(&self.divergences, &last.divergences, status.divergences.halts);
        advance(&self.fences, &last.fences, status.divergences.fences);
        advance(&self.rebuilds, &last.rebuilds, status.divergences.rebuilds);
    }

    fn observe_membership(&self, status: &Status) {
        let leads = status.role == RoleName::Leader;
        self.leader_known.set(i64::from(status.leader.is_some()));
        let voters = status.membership.newest.voters().len();
        self.voters.set(signed(voters as u64));
        self.standbys.set(signed(status.membership.newest.standbys().len() as u64));

        // The leader is not marked as connected to itself, so count it separately.
        let others = status.members.iter().filter(|member| member.votes && member.slot != status.slot);
        let connected = if leads { 1 + others.filter(|member| member.connected).count() } else { 0 };
        self.voters_connected.set(signed(connected as u64));
        let spare = connected.saturating_sub(status.membership.newest.quorum());
        self.failures_tolerated.set(signed(spare as u64));

        let mut last = self.last.view.lock().unwrap_or_else(PoisonError::into_inner);
        let (view_before, leader_before) = last.unwrap_or((status.view, None));
        if view_before != status.view {
            self.view_changes.inc();
        }
        // Remember the last leader while there is none, so that its return does not count as a change.
        if leader_before.is_some() && status.leader.is_some() && leader_before != status.leader {
            self.leader_changes.inc();
        }
        *last = Some((status.view, status.leader.or(leader_before)));
    }

    /// Updates the metrics that are sampled at scrape time.
    pub fn observe_at_scrape(&self, ready: bool, queued: QueuedBytes) {
        // Readiness is not taken from the status, because a stalled core thread would leave it at 1.
        self.ready.set(i64::from(ready));
        for (from, bytes) in [("clients", queued.clients), ("peers", queued.peers)] {
            self.core_queued.get_or_create(&FromLabel { from }).set(signed(bytes as u64));
        }
    }

    /// Records the size and the free space of the volume.
    pub fn observe_volume(&self, volume: Volume) {
        self.volume_size.set(signed(volume.size));
        self.volume_available.set(signed(volume.available));
    }

    /// Counts a refused request.
    pub fn observe_refusal(&self, label: RefusalLabel) {
        self.refusals.get_or_create(&ReasonLabel { reason: label.name() }).inc();
    }

    /// Counts a peer message that consensus rejected.
    pub fn observe_rejection(&self, reject: &Reject) {
        self.peer_rejected.get_or_create(&ReasonLabel { reason: reject.reason() }).inc();
    }

    /// Counts requests that reached the engine. Each command is pending until [`Metrics::observe_answer`].
    pub fn observe_arrivals(&self, commands: u64, reads: u64) {
        self.commands_pending.inc_by(signed(commands));
        for (kind, count) in [(COMMAND, commands), (READ, reads)] {
            if count > 0 {
                self.requests.get_or_create(&KindLabel { kind }).inc_by(count);
            }
        }
    }

    /// Records the latency of an answered request, or counts its refusal.
    pub fn observe_answer(&self, kind: RequestKind, answer: &Answer, took: Duration) {
        if let Answer::Outcome(Outcome::Failed { failure }) = answer {
            self.machine.observe_failure(failure.code);
        }
        if kind == RequestKind::Command {
            self.commands_pending.dec();
            if matches!(answer, Answer::Refused(_)) {
                self.commands_failed.inc();
            }
        }
        match (answer, kind) {
            (Answer::Refused(refusal), _) => {
                let label = match refusal {
                    Refusal::Overloaded => RefusalLabel::Overloaded,
                    Refusal::NoLeader { .. } => RefusalLabel::NoLeader,
                    Refusal::LeaderLost => RefusalLabel::LeaderLost,
                    Refusal::Fenced => RefusalLabel::Fenced,
                    Refusal::Rebuilding => RefusalLabel::NotStarted,
                    Refusal::Deadline { .. } => RefusalLabel::Deadline,
                };
                self.observe_refusal(label);
            }
            (Answer::Outcome(_) | Answer::Read(_), RequestKind::Command) => {
                self.commit_seconds.observe(took.as_secs_f64())
            }
            (Answer::Outcome(_) | Answer::Read(_), RequestKind::Read) => self.read_seconds.observe(took.as_secs_f64()),
        }
    }

    #[cfg(test)]
    pub fn commands_pending(&self) -> i64 {
        self.commands_pending.get()
    }

    /// Encodes all metrics in the OpenMetrics text format.
    pub fn page(&self) -> String {
        self.page_with(&Registry::default())
    }

    fn page_with(&self, more: &Registry) -> String {
        let mut page = String::with_capacity(16 << 10);
        let written = text::encode_registry(&mut page, &self.registry).and_then(|()| text::encode(&mut page, more));
        written.expect("writing to a string cannot fail");
        page
    }
}

/// The bytes queued for the core thread.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct QueuedBytes {
    pub clients: usize,
    pub peers: usize,
}

/// The size and free space of the file system that holds the data directory, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Volume {
    pub size: u64,
    pub available: u64,
}

impl Volume {
    /// Queries the file system that contains `path`. Returns `None` on error.
    pub fn of(path: &Path) -> Option<Volume> {
        let system = rustix::fs::statvfs(path).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(system.f_frsize);
        Some(Volume { size: bytes(system.f_blocks), available: bytes(system.f_bavail) })
    }
}

#[cfg(test)]
mod tests {
    use lockstep_types::outbox::{Destination, OutboxStatus};

    use super::*;

    #[test]
    fn page_reflects_observations() {
        let metrics = Metrics::new();
        metrics.observe_arrivals(3, 1);
        metrics.observe_answer(RequestKind::Command, &Answer::Refused(Refusal::Overloaded), Duration::ZERO);
        metrics.requests_per_sync.observe(3.0);
        metrics.observe_at_scrape(false, QueuedBytes { clients: 5, peers: 0 });
        metrics.observe_volume(Volume { size: 1 << 30, available: 1 << 20 });
        let page = metrics.page();
        for line in [
            "lockstep_requests_per_sync_sum 3.0",
            "lockstep_requests_total{kind=\"command\"} 3",
            "lockstep_refusals_total{reason=\"overloaded\"} 1",
            "lockstep_core_queued_bytes{from=\"clients\"} 5",
            "lockstep_volume_size_bytes 1073741824",
            "lockstep_volume_available_bytes 1048576",
        ] {
            assert!(page.contains(line), "{line:?} is missing in\n{page}");
        }
    }

    #[test]
    fn refusal_series_exist_before_their_first_use() {
        let page = Metrics::new().page();
        for reason in ["leader_lost", "invalid_frame", "unauthorized", "unavailable"] {
            let line = format!("lockstep_refusals_total{{reason=\"{reason}\"}} 0");
            assert!(page.contains(&line), "{line} is missing");
        }
    }

    /// The alerts, the dashboard and promtool are checked against the golden file.
    #[test]
    fn page_matches_golden_file() {
        let metrics = Metrics::new();
        metrics.set_identity(ServiceId::from_bytes([1; 16]), Slot::new(1), ReplicaId::from_bytes([2; 16]));
        for role in [RoleName::Follower, RoleName::Candidate, RoleName::Leader] {
            metrics.role.get_or_create(&RoleLabel { role: RoleValue(role) }).set(0);
        }
        metrics.observe_at_scrape(false, QueuedBytes::default());
        metrics.byzantine.observe_fault(Slot::new(2), lockstep_bft::Fault::BadSignature);
        let mut outbox = OutboxStatus::default();
        outbox.declaration.destinations.push(Destination::new("payments", false));
        metrics.outbox.observe(&outbox);
        lockstep_telemetry::assert_matches_golden(&metrics.page(), "replica");
    }

    #[test]
    fn volume_reports_size_and_free_space() {
        let dir = tempfile::tempdir().expect("create a directory");
        let volume = Volume::of(dir.path()).expect("query the file system");
        assert!(volume.size > 0 && volume.available <= volume.size, "{volume:?}");
        assert_eq!(Volume::of(&dir.path().join("gone")), None);
    }
}
