//! The replica's Prometheus metrics. [`names`] registers their names and help texts, and [`serve`] serves them in the
//! OpenMetrics text format.

mod byzantine;
mod corruption;
mod etcd;
mod machine;
mod names;
mod serve;
mod tls;
mod usage;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use lockstep_consensus::{Reject, RoleName};
use lockstep_engine::{Answer, Operation, Refusal, StateDoubt, Status};
use lockstep_types::{Height, Outcome, ReplicaId, ServiceId, Slot, View};
use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue, text};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

pub(crate) use etcd::EtcdSample;
pub(crate) use serve::{QueuedBytes, routes};
pub(crate) use tls::{TlsMetrics, unix_seconds};

use byzantine::ByzantineMetrics;
use corruption::LastFinding;
use etcd::EtcdMetrics;
use machine::MachineMetrics;
use serve::Volume;
use usage::UsageMetrics;

/// All metrics of one replica.
#[derive(Debug)]
pub(crate) struct Metrics {
    registry: Registry,
    info: Family<InfoLabels, Gauge>,
    view_round: Gauge,
    is_leader: Gauge,
    role: Family<RoleLabel, Gauge>,
    ready: Gauge,
    head: Gauge,
    committed: Gauge,
    applied: Gauge,
    lag: Gauge,
    view_changes: Counter,
    leader_known: Gauge,
    leader_changes: Counter,
    voters: Gauge,
    standbys: Gauge,
    voters_connected: Gauge,
    failures_tolerated: Gauge,
    core_queued: Family<FromLabel, Gauge>,
    log_bytes: Gauge,
    volume_size: Gauge,
    volume_available: Gauge,
    sessions: Gauge,
    reply_bytes: Gauge,
    keys: Gauge,
    open_requests: Gauge,
    queued_bytes: Gauge,
    executed: Counter,
    answered_from_table: Counter,
    evictions: Counter,
    snapshot_height: Gauge,
    snapshot_agreed_height: Gauge,
    log_begins_above: Gauge,
    snapshot_fetching: Gauge,
    snapshot_error: Gauge,
    snapshots_taken: Counter,
    snapshots_skipped: Counter,
    snapshots_installed: Counter,
    snapshot_install_failures: Counter,
    snapshot_chunks_served: Counter,
    fenced: Gauge,
    state_suspect: Gauge,
    divergences: Counter,
    fences: Counter,
    rebuilds: Counter,
    /// The engine's values at the last status update, from which counter increments are computed.
    last: LastObserved,
    requests: Family<KindLabel, Counter>,
    refusals: Family<ReasonLabel, Counter>,
    commit_seconds: Histogram,
    read_seconds: Histogram,
    pub requests_per_sync: Histogram,
    pub wal_sync_seconds: Histogram,
    pub wal_bytes: Counter,
    log_repairs: Counter,
    damaged_files: Counter,
    last_finding: LastFinding,
    pub peers_connected: Gauge,
    pub peer_sent: Counter,
    pub peer_dropped: Counter,
    peer_rejected: Family<ReasonLabel, Counter>,
    pub peer_refused: Counter,
    client_connections: Gauge,
    client_connections_limit: Gauge,
    client_memory: Gauge,
    pub client_connections_refused: Counter,
    pub client_streams: Gauge,
    pub machine: MachineMetrics,
    usage: UsageMetrics,
    etcd: EtcdMetrics,
    pub tls: TlsMetrics,
    pub byzantine: ByzantineMetrics,
}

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

const COMMAND: &str = "command";
const READ: &str = "read";
/// The refusal reasons that are exported from the start.
const REFUSAL_REASONS: [&str; 8] = [
    "overloaded",
    "no_leader",
    "fenced",
    "deadline",
    "not_started",
    "stopping",
    "wrong_service",
    crate::access::REFUSAL_REASON,
];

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
            Operation::Read(_) | Operation::Barrier => RequestKind::Read,
        }
    }
}

impl Metrics {
    pub fn new() -> Self {
        let seconds = || Histogram::new(exponential_buckets(0.000_05, 2.0, 18));
        let mut metrics = Metrics {
            registry: Registry::default(),
            info: Family::default(),
            view_round: Gauge::default(),
            is_leader: Gauge::default(),
            role: Family::default(),
            ready: Gauge::default(),
            head: Gauge::default(),
            committed: Gauge::default(),
            applied: Gauge::default(),
            lag: Gauge::default(),
            view_changes: Counter::default(),
            leader_known: Gauge::default(),
            leader_changes: Counter::default(),
            voters: Gauge::default(),
            standbys: Gauge::default(),
            voters_connected: Gauge::default(),
            failures_tolerated: Gauge::default(),
            core_queued: Family::default(),
            log_bytes: Gauge::default(),
            volume_size: Gauge::default(),
            volume_available: Gauge::default(),
            sessions: Gauge::default(),
            reply_bytes: Gauge::default(),
            keys: Gauge::default(),
            open_requests: Gauge::default(),
            queued_bytes: Gauge::default(),
            executed: Counter::default(),
            answered_from_table: Counter::default(),
            evictions: Counter::default(),
            snapshot_height: Gauge::default(),
            snapshot_agreed_height: Gauge::default(),
            log_begins_above: Gauge::default(),
            snapshot_fetching: Gauge::default(),
            snapshot_error: Gauge::default(),
            snapshots_taken: Counter::default(),
            snapshots_skipped: Counter::default(),
            snapshots_installed: Counter::default(),
            snapshot_install_failures: Counter::default(),
            snapshot_chunks_served: Counter::default(),
            fenced: Gauge::default(),
            state_suspect: Gauge::default(),
            divergences: Counter::default(),
            fences: Counter::default(),
            rebuilds: Counter::default(),
            last: LastObserved::default(),
            requests: Family::default(),
            refusals: Family::default(),
            commit_seconds: seconds(),
            read_seconds: seconds(),
            requests_per_sync: Histogram::new(exponential_buckets(1.0, 2.0, 14)),
            wal_sync_seconds: seconds(),
            wal_bytes: Counter::default(),
            log_repairs: Counter::default(),
            damaged_files: Counter::default(),
            last_finding: LastFinding::default(),
            peers_connected: Gauge::default(),
            peer_sent: Counter::default(),
            peer_dropped: Counter::default(),
            peer_rejected: Family::default(),
            peer_refused: Counter::default(),
            client_connections: Gauge::default(),
            client_connections_limit: Gauge::default(),
            client_memory: Gauge::default(),
            client_connections_refused: Counter::default(),
            client_streams: Gauge::default(),
            machine: MachineMetrics::new(seconds()),
            usage: UsageMetrics::default(),
            etcd: EtcdMetrics::default(),
            tls: TlsMetrics::default(),
            byzantine: ByzantineMetrics::default(),
        };
        metrics.register();
        // Export these series at zero from the start, so that Prometheus sees the first event as an increase.
        for reason in REFUSAL_REASONS {
            drop(metrics.refusals.get_or_create(&ReasonLabel { reason }));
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
        self.sessions.set(signed(status.machine.sessions as u64));
        self.reply_bytes.set(signed(status.machine.reply_bytes));
        self.keys.set(signed(status.machine.keys as u64));
        self.open_requests.set(signed(status.requests as u64));
        self.queued_bytes.set(signed(status.queued_bytes as u64));
        self.log_bytes.set(signed(status.log_bytes));
        let advance = |counter: &Counter, last: &AtomicU64, now: u64| {
            counter.inc_by(now.saturating_sub(last.swap(now, Ordering::Relaxed)));
        };
        advance(&self.executed, &self.last.executed, status.machine.executed);
        advance(&self.answered_from_table, &self.last.answered_from_table, status.machine.answered_from_table);
        advance(&self.evictions, &self.last.evictions, status.machine.evictions);
        let (snapshots, last) = (&status.snapshots, &self.last);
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
    pub fn observe_at_scrape(&self, ready: bool, queued: QueuedBytes, volume: Option<Volume>) {
        // Readiness is not taken from the status, because a stalled core thread would leave it at 1.
        self.ready.set(i64::from(ready));
        for (from, bytes) in [("clients", queued.clients), ("peers", queued.peers)] {
            self.core_queued.get_or_create(&FromLabel { from }).set(signed(bytes as u64));
        }
        if let Some(volume) = volume {
            self.volume_size.set(signed(volume.size));
            self.volume_available.set(signed(volume.available));
        }
    }

    /// Counts a refused request.
    pub fn observe_refusal(&self, reason: &'static str) {
        self.refusals.get_or_create(&ReasonLabel { reason }).inc();
    }

    /// Counts a peer message that consensus rejected.
    pub fn observe_rejection(&self, reject: &Reject) {
        self.peer_rejected.get_or_create(&ReasonLabel { reason: reject.reason() }).inc();
    }

    /// Counts requests that reached the engine.
    pub fn observe_arrivals(&self, commands: u64, reads: u64) {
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
        match (answer, kind) {
            (Answer::Refused(refusal), _) => {
                let reason = match refusal {
                    Refusal::Overloaded => "overloaded",
                    Refusal::NoLeader { .. } => "no_leader",
                    Refusal::LeaderLost => "leader_lost",
                    Refusal::Fenced => "fenced",
                    Refusal::Rebuilding => "not_started",
                    Refusal::Deadline { .. } => "deadline",
                };
                self.observe_refusal(reason);
            }
            (Answer::Outcome(_) | Answer::Read(_), RequestKind::Command) => {
                self.commit_seconds.observe(took.as_secs_f64())
            }
            (Answer::Outcome(_) | Answer::Read(_), RequestKind::Read) => self.read_seconds.observe(took.as_secs_f64()),
        }
    }

    /// Encodes all metrics in the OpenMetrics text format.
    pub fn page(&self) -> String {
        let mut page = String::with_capacity(16 << 10);
        text::encode(&mut page, &self.registry).expect("writing to a string cannot fail");
        page
    }
}

fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_reflects_observations() {
        let metrics = Metrics::new();
        metrics.observe_arrivals(3, 1);
        metrics.observe_answer(RequestKind::Command, &Answer::Refused(Refusal::Overloaded), Duration::ZERO);
        metrics.requests_per_sync.observe(3.0);
        metrics.observe_at_scrape(
            false,
            QueuedBytes { clients: 5, peers: 0 },
            Some(Volume { size: 1 << 30, available: 1 << 20 }),
        );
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

    /// The alerts, the dashboard and promtool are checked against the golden file.
    #[test]
    fn page_matches_golden_file() {
        let metrics = Metrics::new();
        metrics.set_identity(ServiceId::from_bytes([1; 16]), Slot::new(1), ReplicaId::from_bytes([2; 16]));
        for role in [RoleName::Follower, RoleName::Candidate, RoleName::Leader] {
            metrics.role.get_or_create(&RoleLabel { role: RoleValue(role) }).set(0);
        }
        metrics.observe_at_scrape(false, QueuedBytes::default(), None);
        metrics.byzantine.observe_fault(Slot::new(2), lockstep_bft::Fault::BadSignature);
        lockstep_telemetry::assert_matches_golden(&metrics.page(), "replica");
    }
}
