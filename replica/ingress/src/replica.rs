//! What the ingress needs of the replica behind it. The runtime provides it, so this crate does not need the engine.
//!
//! Requests take the [queue](crate::queue), and the state that each of them checks is [`Published`]. The asynchronous
//! methods of [`Replica`] box their futures, so they are only for rare calls.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::time::Duration;

use lockstep_consensus::{RoleName, Standing};
use lockstep_machine::operation::SessionState;
use lockstep_machine::{Executor, MachineKind, MachineView};
use lockstep_proof::{Ed25519, History};
use lockstep_types::outbox::OutboxStatus;
use lockstep_types::{FeatureLevel, Genesis, Height, ReplicaId, SessionId, Slot, View};
use lockstep_wire::v1::submit_response::Hint;
use lockstep_wire::{Leader, StatusReport, Usage, v1};
use tokio::sync::watch;
use tonic::Status;
use tonic::codegen::http::HeaderValue;

use crate::admin::Operations;
use crate::backend::service_header;
use crate::errors::RefusalLabel;
use crate::live::Changes;
use crate::observe::{ClientLoad, Scrape};
use crate::queue::CoreStopped;
use crate::verifier::FrameVerifier;

/// The replica process. The ingress keeps it private, and passes on what a caller is entitled to.
#[tonic::async_trait]
pub trait Replica: Operations {
    /// Returns the running replica, or `None` before its engine has started.
    fn running(&self) -> Option<&Running>;

    /// Explains to a caller why the engine has not started.
    fn not_running_reason(&self) -> &'static str;

    /// Waits until the engine has started.
    async fn started(&self);

    /// Returns the time since the last iteration of the core loop. It is zero before the engine has started.
    fn core_idle(&self) -> Duration;

    /// Returns whether no client can connect, because the replica's certificate or an intermediate one has expired.
    fn has_expired_certificate(&self) -> bool;

    /// Queues a read for the core thread. It is dropped unless the core loop is running.
    fn inspect(&self, inspection: Inspection);

    /// Looks up a session in the applied state.
    async fn session(&self, session: SessionId) -> Result<SessionState, CoreStopped>;

    /// Returns the current leader, if this replica knows one.
    fn leader(&self) -> Option<Leader>;

    /// Returns the client addresses of the members.
    fn locate(&self) -> v1::LocateResponse;

    /// Transfers leadership to the voter with this encoded id. An empty one lets consensus choose.
    async fn transfer_leadership(&self, target: &[u8]) -> Result<v1::HandOverResponse, Status>;

    /// Proposes a membership change in the crash model, and waits until it is settled.
    async fn change_members(&self, request: v1::ChangeMembersRequest) -> Result<v1::ChangeMembersResponse, Status>;

    /// Follows the membership changes of a running Byzantine replica. The current history counts as a change.
    fn history(&self) -> Option<watch::Receiver<Arc<History>>>;

    /// Returns whether this Byzantine replica was removed, and so cannot sign any more.
    fn has_lost_key(&self) -> bool;

    /// Makes this replica compile stored code, and returns its progress.
    fn prepare_code(&self, request: v1::PrepareCodeRequest) -> Result<v1::PrepareCodeResponse, Status>;

    /// Returns the last published summary, and the reason why the replica was not ready then. That reason names a
    /// diverged key only if `shows_keys` is set.
    fn readiness(&self, shows_keys: bool) -> Option<(Summary, Option<String>)>;

    /// Asks the core thread for its progress and its members.
    async fn overview(&self) -> Result<Overview, Status>;

    /// Returns the full status, whether or not the engine is running.
    async fn report(&self, load: &ClientLoad, shows_keys: bool) -> StatusReport;

    /// Fetches the status of another member.
    async fn report_of(&self, member: Slot) -> Result<StatusReport, Status>;

    /// Counts a refused request under this label.
    fn count_refusal(&self, label: RefusalLabel);

    /// Counts a refused frame.
    fn count_hint(&self, hint: Hint);

    /// Samples the volume and the outbox for the metrics.
    async fn sample(&self);

    /// Encodes the metrics, after it has recorded what a scrape has measured.
    fn metrics(&self, scrape: Option<Scrape<'_>>) -> String;
}

/// A short read of the state. Its argument is `None` if the replica has no state that it trusts.
pub type Inspection = Box<dyn FnOnce(Option<&Executor>) + Send>;

/// The progress of shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// The replica serves normally.
    Up,
    /// The replica reports not ready and transfers leadership, but still serves requests.
    ShuttingDown,
    /// The replica accepts no connections, ends streams and tells clients to leave. It serves calls that were already
    /// under way, because a plain gRPC client would report a refusal as an error.
    Draining,
    /// The replica refuses requests and closes all connections.
    Stopped,
}

impl Stage {
    /// Waits until shutdown has reached this stage.
    pub async fn reached(self, mut stages: watch::Receiver<Stage>) {
        // The sender lives as long as the process.
        let _ = stages.wait_for(|stage| *stage >= self).await;
    }
}

/// What is known of a replica once it has a genesis and has opened its log. It offers no way to change anything.
pub struct Running {
    /// The genesis of the service.
    pub genesis: Genesis,
    /// The state machine that the genesis names.
    pub machine: MachineKind,
    /// The state that the core thread publishes.
    pub published: Published,
    /// The id of the service, as the value of a header.
    pub(crate) service_header: HeaderValue,
    /// Set in the Byzantine model.
    pub(crate) frame_verifier: Option<FrameVerifier>,
}

impl Running {
    /// Describes a replica. With the `verifier` of a Byzantine one, it starts the thread that checks signed frames.
    pub fn new(
        genesis: Genesis,
        machine: MachineKind,
        published: Published,
        verifier: Option<Arc<Ed25519>>,
    ) -> io::Result<Self> {
        let frame_verifier = verifier.map(|verifier| FrameVerifier::start(genesis.service, verifier)).transpose()?;
        let service_header = service_header(genesis.service);
        Ok(Running { genesis, machine, published, service_header, frame_verifier })
    }

    /// Returns whether this replica knows that it was removed. Its state never changes again.
    #[inline]
    pub fn is_removed(&self) -> bool {
        self.published.essentials.is_removed.load(Ordering::Relaxed)
    }

    /// Returns the highest feature level that this replica has applied.
    #[inline]
    pub fn feature_level(&self) -> FeatureLevel {
        FeatureLevel::new(self.published.essentials.level.load(Ordering::Relaxed)).max(FeatureLevel::BASE)
    }

    /// Returns whether the service runs uploaded code.
    #[inline]
    pub fn runs_code(&self) -> bool {
        self.machine == MachineKind::Wasm
    }
}

/// The state that the core thread publishes. The channels close when its loop stops.
#[derive(Clone)]
pub struct Published {
    /// The last summary. The core loop renews it ten times per second, and at once when the leader changes.
    pub summary: watch::Receiver<Summary>,
    /// The machine's last published view, which is `None` until the replica has a state that it trusts. Only new events
    /// count as a change.
    pub views: watch::Receiver<Option<MachineView>>,
    /// The height that an [`Inspection`] sees.
    pub applied: watch::Receiver<Height>,
    /// The settings of etcd's authentication at that height.
    pub etcd_auth: watch::Receiver<lockstep_etcd::auth::Settings>,
    /// What the applied blocks have changed, for live queries.
    pub changes: Changes,
    /// What every request needs of all this.
    pub essentials: Arc<Essentials>,
}

/// The facts that every request checks, which therefore take no lock.
#[derive(Default)]
pub struct Essentials {
    is_removed: AtomicBool,
    level: AtomicU16,
}

impl Essentials {
    /// Records the standing of a summary that is about to be published.
    pub fn set_standing(&self, standing: Standing) {
        self.is_removed.store(standing == Standing::Removed, Ordering::Relaxed);
    }

    /// Records the feature level of a view that is about to be published. A lower one, as in a rebuild, is ignored.
    pub fn raise_level(&self, level: FeatureLevel) {
        self.level.fetch_max(level.get(), Ordering::Relaxed);
    }
}

impl Published {
    /// Returns the machine's last published view, unless the state is being rebuilt.
    pub fn view(&self) -> Option<MachineView> {
        // The borrow keeps a rebuild from starting or ending in between.
        let summary = self.summary.borrow();
        if summary.is_rebuilding { None } else { self.views.borrow().clone() }
    }

    /// Returns the status of the outbox in that view, if it can be read.
    pub fn outbox_status(&self) -> Option<OutboxStatus> {
        self.view().and_then(|view| lockstep_machine::try_reading(|| view.outbox_status()).ok())
    }
}

/// The part of the engine's status by which front ends decide how to serve.
#[derive(Clone, Copy, Debug)]
pub struct Summary {
    /// The slot of this replica.
    pub slot: Slot,
    /// The current view.
    pub view: View,
    /// This replica's role in that view.
    pub role: RoleName,
    /// The leader, if it is this replica or has been heard from recently.
    pub leader: Option<Slot>,
    /// This replica's own membership state.
    pub standing: Standing,
    /// The height of the last applied block.
    pub applied: Height,
    /// The feature level at that height.
    pub feature_level: FeatureLevel,
    /// Whether the engine sees no reason to turn requests away.
    pub is_ready: bool,
    /// Whether the state may be older than one that clients have seen here. Nothing may be served from it.
    pub is_rebuilding: bool,
    /// Whether the replica has had no leader for so long that it refuses the requests which need one.
    pub is_cut_off: bool,
    /// Whether it refuses linearizable reads, because its state will not be current soon.
    pub refuses_reads: bool,
    /// Whether the replica has halted because its state may be wrong.
    pub is_halted: bool,
    /// Whether it cannot execute the state machine's code.
    pub is_stalled: bool,
    /// Whether its disk does not complete writes.
    pub has_stalled_disk: bool,
    /// Whether the table of idempotency keys is full.
    pub has_full_key_table: bool,
}

/// The progress and the members of a replica, fresh from its core thread.
pub struct Overview {
    /// False if the core thread did not answer in time. The other fields are then the last published ones.
    pub is_responsive: bool,
    /// The replica's role and state.
    pub summary: Summary,
    /// The height of the last block that is known to be committed.
    pub committed: Height,
    /// The size of the state, and its quota.
    pub usage: Usage,
    /// The members of the newest configuration.
    pub members: Vec<Member>,
}

/// A member, as this replica knows it.
pub struct Member {
    /// Its slot.
    pub slot: Slot,
    /// Its identity.
    pub replica: ReplicaId,
    /// True for a voter and false for a standby.
    pub votes: bool,
    /// The address of its client port, if it has announced one.
    pub client_address: Option<String>,
    /// The address of its peer port, unless it is disconnected.
    pub peer_address: Option<String>,
}
