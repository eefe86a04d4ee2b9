//! The runtime's side of the ingress. Whatever a front end can learn from the process or do to it is implemented here.
//!
//! | Module | Subject |
//! |---|---|
//! | [`warnings`] | The limits that are near |
//! | [`leadership`], [`members`] | Leadership transfers and membership changes |
//! | [`operations`] | Bootstrap, code and backups |

mod leadership;
mod members;
mod operations;
mod warnings;

use std::sync::Arc;
use std::time::Duration;

use lockstep_engine::SessionState;
use lockstep_proof::History;
use lockstep_replica_ingress::errors::RefusalLabel;
use lockstep_replica_ingress::observe::{ClientLoad, ClientMetrics, SAMPLE_TIMEOUT, Scrape};
use lockstep_replica_ingress::queue::{ClientQueue, CoreStopped};
use lockstep_replica_ingress::replica::{self, Inspection, Overview, Replica, Summary};
use lockstep_replica_ingress::settings::{EtcdSettings, Settings};
use lockstep_replica_ingress::token::AdminToken;
use lockstep_replica_ingress::{Ingress, Link};
use lockstep_replica_net::client_limits::ClientLimits;
use lockstep_replica_net::threads::blocking;
use lockstep_telemetry::signed;
use lockstep_types::{SessionId, Slot};
use lockstep_wire::convert::id_bytes;
use lockstep_wire::v1::submit_response::Hint;
use lockstep_wire::{Leader, StatusReport, v1};
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::Status;

use crate::core::{Control, summary};
use crate::metrics::{QueuedBytes, Volume};
use crate::peers::{fetch_report, serve_prepare};
use crate::process::{Process, Running};
use crate::status;

/// Creates the ingress of a process.
pub(crate) fn ingress(process: &Arc<Process>, queue: ClientQueue, token: AdminToken, limits: ClientLimits) -> Ingress {
    let args = &process.args;
    let identity = &process.startup_identity;
    let metrics = &process.metrics;
    let settings = Settings {
        replica: identity.replica,
        fault_model: args.fault_model,
        stored_machine: identity.genesis.as_ref().and_then(|genesis| genesis.machine.parse().ok()),
        is_retired: identity.retired.is_some(),
        has_tls: process.tls.is_some(),
        await_restore: args.await_restore,
        max_stream_requests: args.max_stream_requests,
        etcd: EtcdSettings {
            progress_interval: args.etcd_progress_interval,
            compaction: args.etcd_compaction,
            max_txn_ops: args.etcd_max_txn_ops,
            token_ttl: args.etcd_token_ttl,
            common_name_users: args.etcd_common_name_users,
        },
    };
    let metrics = ClientMetrics {
        streams: metrics.client_streams.clone(),
        watchers: metrics.machine.watchers.clone(),
        plaintext_connections: metrics.tls.plaintext_clients.clone(),
        refused_connections: metrics.client_connections_refused.clone(),
    };
    let replica = Box::new(Host { process: Arc::clone(process) });
    let link = Link { replica, queue, stage: process.stage.subscribe(), clock: process.clock, token };
    Ingress::new(link, settings, limits, metrics)
}

/// The process, as the ingress sees it.
struct Host {
    process: Arc<Process>,
}

impl Host {
    fn require_running(&self) -> Result<&Running, Status> {
        let not_running = || Status::unavailable(format!("{}; ask the leader", self.process.not_running_reason()));
        self.process.running().ok_or_else(not_running)
    }
}

#[tonic::async_trait]
impl Replica for Host {
    fn running(&self) -> Option<&replica::Running> {
        self.process.running().map(|running| &running.shared)
    }

    fn not_running_reason(&self) -> &'static str {
        self.process.not_running_reason()
    }

    async fn started(&self) {
        // The sender lives as long as the process.
        let _ = self.process.started.subscribe().wait_for(|started| *started).await;
    }

    fn core_idle(&self) -> Duration {
        let Some(running) = self.process.running() else { return Duration::ZERO };
        let micros = self.process.clock.now().since(running.core.last_iteration());
        Duration::from_micros(micros)
    }

    fn has_expired_certificate(&self) -> bool {
        self.process.tls.as_ref().is_some_and(|tls| tls.locks_clients_out())
    }

    fn inspect(&self, inspection: Inspection) {
        if let Some(running) = self.process.running() {
            // The caller notices that its inspection was dropped.
            let _ = running.core.control.send(Control::Inspect(inspection));
        }
    }

    async fn session(&self, session: SessionId) -> Result<SessionState, CoreStopped> {
        self.process.running().ok_or(CoreStopped)?.core.session(session).await
    }

    fn leader(&self) -> Option<Leader> {
        self.process.leader()
    }

    fn locate(&self) -> v1::LocateResponse {
        let Some(running) = self.process.running() else { return v1::LocateResponse::default() };
        let config = running.peers.config();
        let located = |slot: &Slot| running.peers.locate(*slot).map(v1::LeaderHint::from);
        v1::LocateResponse {
            service_id: id_bytes(running.peers.service().as_bytes()),
            leader: self.leader().map(v1::LeaderHint::from),
            voters: config.voters().keys().filter_map(located).collect(),
            standbys: config.standbys().keys().filter_map(located).collect(),
        }
    }

    async fn transfer_leadership(&self, target: &[u8]) -> Result<v1::HandOverResponse, Status> {
        leadership::transfer(&self.process, self.require_running()?, target).await
    }

    async fn change_members(&self, request: v1::ChangeMembersRequest) -> Result<v1::ChangeMembersResponse, Status> {
        members::change(self.require_running()?, request).await
    }

    fn history(&self) -> Option<watch::Receiver<Arc<History>>> {
        Some(self.process.running()?.peers.byzantine()?.watch_history())
    }

    fn has_lost_key(&self) -> bool {
        self.process.running().is_some_and(|running| running.peers.has_lost_key())
    }

    fn prepare_code(&self, request: v1::PrepareCodeRequest) -> Result<v1::PrepareCodeResponse, Status> {
        serve_prepare(&self.process, request)
    }

    fn readiness(&self, shows_keys: bool) -> Option<(Summary, Option<String>)> {
        let status = status::redacted(self.process.last_status()?, shows_keys);
        Some((summary(&status), status.not_ready))
    }

    async fn overview(&self) -> Result<Overview, Status> {
        Ok(status::overview(&self.process, self.require_running()?).await)
    }

    async fn report(&self, load: &ClientLoad, shows_keys: bool) -> StatusReport {
        let mut report = status::of_process(&self.process, shows_keys).await;
        report.warnings = warnings::current(&self.process, load);
        report
    }

    async fn report_of(&self, member: Slot) -> Result<StatusReport, Status> {
        fetch_report(&self.process, self.require_running()?, member).await
    }

    fn count_refusal(&self, label: RefusalLabel) {
        self.process.metrics.observe_refusal(label);
    }

    fn count_hint(&self, hint: Hint) {
        self.process.metrics.observe_hint(hint);
    }

    async fn sample(&self) {
        let dir = self.process.args.data_dir.clone();
        if let Ok(Some(volume)) = timeout(SAMPLE_TIMEOUT, blocking(move || Volume::of(&dir))).await {
            self.process.metrics.observe_volume(volume);
        }
        if let Some(running) = self.process.running()
            && let Some(status) = running.core.published.outbox_status()
        {
            self.process.metrics.outbox.observe(&status);
        }
    }

    fn metrics(&self, scrape: Option<Scrape<'_>>) -> String {
        let metrics = &self.process.metrics;
        let Some(Scrape { is_ready, load, etcd }) = scrape else { return metrics.page() };

        let peers = self.process.running().map_or(0, |running| running.core.queued_bytes());
        metrics.observe_at_scrape(is_ready, QueuedBytes { clients: load.queued_bytes, peers });
        metrics.client_connections.set(signed(load.connections.open));
        metrics.client_connections_limit.set(signed(load.connections.limit));
        metrics.client_memory.set(signed(load.budget.total_used() as u64));
        metrics.usage.observe_warnings(&warnings::current(&self.process, &load));

        let Some(etcd) = etcd else { return metrics.page() };
        if let Some(sample) = &etcd.sample {
            metrics.etcd.observe(sample);
        }
        metrics.page_with_etcd(&etcd, self.process.last_status().as_ref())
    }
}
