//! The life cycle of a replica process, and the state that its services share.
//!
//! Startup validates the options, binds the ports, opens the data directory and loads the identity. It then starts the
//! servers, and only after that opens the log, so that probes and status calls work while a long log is loading. A
//! replica without a genesis stays live but not ready until an admin call provides one.
//!
//! On SIGTERM or SIGINT the process goes through the [`Stage`]s in order: it transfers leadership, drains its clients
//! and stops.

use std::future::Future;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lockstep_engine::{Engine, EngineOptions, Identity, IdentityError, Status};
use lockstep_machine::KeyValueWithFaults;
use lockstep_proof::Signer;
use lockstep_types::{Genesis, Slot};
use lockstep_wal::FileDisk;
use lockstep_wasm::WasmMachine;
use lockstep_wire::v1::refusal::Reason;
use lockstep_wire::{Leader, Refusal};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, Semaphore, mpsc, watch};
use tokio::time::timeout;

use crate::admin::AdminToken;
use crate::args::Args;
use crate::budget::Budget;
use crate::client_limits::{ClientLimits, raise_file_limit};
use crate::client_port::ConnectionLimit;
use crate::clients::FrameVerifier;
use crate::clock::Clock;
use crate::core::{self, Conduct, Control, CoreHandle, CoreParts, ExitOnPanic, ResponseBudget, Threads};
use crate::data_dir;
use crate::disk_probe::{self, DiskProbe};
use crate::error::RunError;
use crate::key::{self, OwnKey};
use crate::metrics::Metrics;
use crate::peers::{Addresses, Peers};
use crate::servers::Servers;
use crate::signals::{Signals, exit_with_parent};
use crate::transport::{Tls, Transport};
use crate::{listen, machine, shutdown};

/// The interval at which a leadership transfer checks for connected peers.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The state that all services of the process share.
pub(crate) struct Process {
    pub args: Args,
    pub clock: Clock,
    pub metrics: Arc<Metrics>,
    pub client_address: String,
    pub token: AdminToken,
    pub disk: Arc<FileDisk>,
    pub disk_probe: DiskProbe,
    pub key: OwnKey,
    pub tls: Option<Arc<Tls>>,
    /// The transport of peer connections.
    pub transport: Transport,
    /// The current identity. It is locked while the replica adopts a genesis or starts its engine.
    identity: Mutex<Identity>,
    /// The identity at startup. Its replica id and boot count never change.
    pub startup_identity: Identity,
    running: OnceLock<Running>,
    /// Becomes true once `running` is set.
    pub started: watch::Sender<bool>,
    pub stage: watch::Sender<Stage>,
    fatal: mpsc::Sender<RunError>,
    /// The runtime of the core thread.
    pub core_runtime: Handle,
    /// Receives the reason if this replica must retire.
    retiring: mpsc::UnboundedSender<String>,
    /// The clients' share of memory and file descriptors.
    pub client_limits: ClientLimits,
    pub connections: ConnectionLimit,
    /// The budget for open calls and for the requests that they are receiving.
    pub request_budget: Arc<Budget>,
    /// The global budget for unread responses.
    pub response_budget: ResponseBudget,
    /// The permit to receive an upload of code. There is only one, because an upload is held in memory.
    pub uploads: Arc<Semaphore>,
    /// The permit to read blocks for a client.
    pub block_reads: Semaphore,
    /// The permits for event streams.
    pub watchers: Arc<Semaphore>,
    /// The unused bytes for etcd's watches and their streams.
    pub watch_bytes: Arc<Semaphore>,
}

/// The parts of a replica that exist once it has a genesis and has opened its log.
pub(crate) struct Running {
    pub core: CoreHandle,
    pub peers: Arc<Peers>,
    pub genesis: Genesis,
    /// The host of uploaded code, unless the service runs a built-in machine.
    pub wasm: Option<WasmMachine>,
    /// Set in the Byzantine model.
    pub frame_verifier: Option<FrameVerifier>,
    /// Set once no import can hold clients back any more. It saves each request a look at the machine's view.
    pub is_past_restore: AtomicBool,
    threads: std::sync::Mutex<Option<Threads>>,
}

/// The progress of shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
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

/// Starts the replica and runs it until a signal or a fatal error.
pub(crate) async fn run(args: Args) -> Result<(), RunError> {
    args.check()?;
    exit_with_parent(&args)?;
    let mut signals = Signals::new()?;
    let client_limits = ClientLimits::divide(&args, lockstep_wasm::memory_limit(), raise_file_limit());
    let token = AdminToken::of(&args)?;
    let metrics = Arc::new(Metrics::new());
    let tls = Tls::start(&args, &metrics.tls)?;
    let clients = listen::bind("clients", args.client_listen, "--client-listen").await?;
    let core_runtime = core::runtime().map_err(system("start a thread"))?;
    // A socket is tied to the runtime that opened it, so the core thread must open the peer port.
    let peers = core_runtime.spawn(listen::bind("peers", args.peer_listen, "--peer-listen"));
    let peers = peers.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))?;
    let metrics_listener = listen::bind("metrics", args.metrics_listen, "--metrics-listen").await?;

    let (dir, fault_model) = (args.data_dir.clone(), args.fault_model);
    let (disk, key, startup_identity) = blocking(move || key::open(&dir, fault_model)).await?;

    let bound = clients.local_addr().map_err(system("read the address of the client port"))?;
    tracing::info!(
        replica = %startup_identity.replica,
        boot = startup_identity.boot,
        client_address = %bound,
        max_connections = client_limits.client_connections,
        data_dir = %args.data_dir.display(),
        "starting replica"
    );
    let (fatal, mut failures) = mpsc::channel(1);
    let (retiring, mut retirements) = mpsc::unbounded_channel();
    let process = Arc::new(Process {
        clock: Clock::start(),
        connections: ConnectionLimit::new(&client_limits, metrics.client_connections_refused.clone()),
        metrics,
        client_address: args.client_address(bound),
        token,
        disk,
        disk_probe: DiskProbe::default(),
        transport: Transport::new(key.get().map(Arc::as_ref), tls.clone()),
        tls,
        key,
        identity: Mutex::new(startup_identity.clone()),
        startup_identity,
        running: OnceLock::new(),
        started: watch::channel(false).0,
        stage: watch::channel(Stage::Up).0,
        fatal,
        core_runtime,
        retiring,
        client_limits,
        request_budget: Arc::new(Budget::new(client_limits.request_bytes)),
        response_budget: ResponseBudget::new(client_limits.response_bytes),
        uploads: Arc::new(Semaphore::new(1)),
        block_reads: Semaphore::new(1),
        watch_bytes: Arc::new(Semaphore::new(client_limits.watch_bytes())),
        watchers: Arc::new(Semaphore::new(args.max_watchers.into())),
        args,
    });
    let servers = Servers::start(&process, clients, peers, metrics_listener);
    if process.key.get().is_some() {
        tokio::spawn(key::destroy_when_removed(Arc::clone(&process), Arc::clone(&process.disk)));
    }

    let starting = Arc::clone(&process);
    tokio::spawn(async move {
        let identity = starting.identity.lock().await;
        if let Err(error) = identity.check_not_retired() {
            tracing::error!(%error, "replica is retired");
            return;
        }
        match &identity.genesis {
            None => tracing::info!("waiting for a genesis"),
            Some(_) if starting.key.is_destroyed() => tracing::warn!("replica was removed from its service"),
            Some(_) => starting.fail_on_error(starting.start_engine(&identity).await).await,
        }
    });

    tokio::select! {
        () = signals.next() => {
            shutdown::begin(&process, &mut signals).await;
            servers.close(&process).await;
            Ok(())
        }
        error = failures.recv() => Err(error.expect("the process holds a sender")),
        reason = retirements.recv() => {
            Err(process.record_retirement(reason.expect("the process holds a sender")).await)
        }
        never = disk_probe::run(&process) => match never {},
        () = data_dir::until_lost(&process.disk) => {
            let error = RunError::DataDirLost { path: process.args.data_dir.clone() };
            tracing::error!(%error, "lost the data directory; exiting");
            Err(error)
        }
    }
}

impl Process {
    /// Returns the running engine's handles, or `None` before the engine has started.
    pub fn running(&self) -> Option<&Running> {
        self.running.get()
    }

    /// Explains to a caller why [`Self::running`] is `None`.
    pub fn not_running_reason(&self) -> &'static str {
        match (&self.startup_identity.retired, &self.startup_identity.genesis) {
            _ if self.key.is_destroyed() => "this replica was permanently removed from its service",
            (Some(_), _) => "this replica is retired because its data was rolled back",
            (None, Some(_)) => "this replica is starting and still loading its data",
            (None, None) => "this replica has no genesis yet",
        }
    }

    /// Returns the current stage of shutdown.
    pub fn stage(&self) -> Stage {
        *self.stage.borrow()
    }

    /// Returns a future that completes when shutdown reaches `stage`.
    pub fn reached(&self, stage: Stage) -> impl Future<Output = ()> + Send + 'static {
        let mut stages = self.stage.subscribe();
        async move {
            // The sender lives as long as the process.
            let _ = stages.wait_for(|now| *now >= stage).await;
        }
    }

    /// Returns a future that completes when shutdown reaches [`Stage::Stopped`].
    pub fn stopped(&self) -> impl Future<Output = ()> + Send + 'static {
        self.reached(Stage::Stopped)
    }

    /// Returns the engine's last published status, or `None` before the engine has started.
    pub fn last_status(&self) -> Option<Status> {
        self.running().map(|running| running.core.status.borrow().clone())
    }

    /// Returns the current leader, if this replica knows one.
    pub fn leader(&self) -> Option<Leader> {
        let running = self.running()?;
        let leader = running.core.status.borrow().leader?;
        running.peers.locate(leader)
    }

    /// Returns whether clients hold so much memory that those who waste it should lose it.
    pub fn is_short_of_client_memory(&self) -> bool {
        self.request_budget.is_half_used() || self.response_budget.is_half_used()
    }

    /// Builds and counts a refusal for a request that never reached the engine, and therefore no log.
    pub fn refuse(&self, reason: Reason, message: String) -> Refusal {
        self.metrics.observe_refusal(reason_label(reason));
        Refusal { reason, message, never_proposed: true, leader: self.leader() }
    }

    /// Adopts a genesis that lists this replica as a voter, and starts the engine. Returns false if the replica already
    /// had this genesis.
    pub async fn adopt(self: &Arc<Self>, genesis: Genesis) -> Result<bool, IdentityError> {
        self.become_member(move |identity, disk| identity.adopt(genesis, disk)).await
    }

    /// Joins a service in the given slot, and starts the engine. Returns false if the replica had already joined.
    pub async fn join(self: &Arc<Self>, genesis: Genesis, slot: Slot) -> Result<bool, IdentityError> {
        self.become_member(move |identity, disk| identity.join(genesis, slot, disk)).await
    }

    /// Updates the identity and starts the engine.
    ///
    /// The work runs in its own task and completes even if the caller is cancelled. Otherwise a dropped admin call
    /// could leave an identity that belongs to a service and an engine that nothing can reach.
    async fn become_member(
        self: &Arc<Self>,
        update: impl FnOnce(&mut Identity, &FileDisk) -> Result<bool, IdentityError> + Send + 'static,
    ) -> Result<bool, IdentityError> {
        let process = Arc::clone(self);
        let task = tokio::spawn(async move {
            let mut identity = process.identity.lock().await;
            let disk = Arc::clone(&process.disk);
            let mut next = identity.clone();
            let (result, next) = blocking(move || (update(&mut next, &disk), next)).await;
            *identity = next;
            let created = result?;
            if process.running().is_none() && !process.key.is_destroyed() {
                process.fail_on_error(process.start_engine(&identity).await).await;
            }
            Ok(created)
        });
        match task.await {
            Ok(result) => result,
            Err(error) => std::panic::resume_unwind(error.into_panic()),
        }
    }

    /// Returns the stored genesis, even while the log is still loading.
    pub async fn genesis(&self) -> Option<Genesis> {
        match self.running() {
            Some(running) => Some(running.genesis.clone()),
            // The identity is locked while the log loads. Fall back to the copy from startup.
            None => match self.identity.try_lock() {
                Ok(identity) => identity.genesis.clone(),
                Err(_) => self.startup_identity.genesis.clone(),
            },
        }
    }

    /// Opens the log, then starts the core loop and the worker threads. The caller holds the identity lock.
    async fn start_engine(&self, identity: &Identity) -> Result<(), RunError> {
        let no_member = lockstep_engine::StartError::NotMember { replica: identity.replica };
        let (Some(genesis), Some(slot)) = (identity.genesis.clone(), identity.slot) else {
            return Err(no_member.into());
        };
        let peer = self.args.advertise_peer.clone().unwrap_or_default();
        let addresses = Addresses { client: self.client_address.clone(), peer };
        let segment_bytes = crate::resources::segment_bytes(self.args.segment_bytes, self.disk.size().ok());
        let wal = lockstep_wal::Options { segment_bytes };
        let snapshots = self.args.snapshots();
        let (machine, wasm) = machine::create(&genesis)?;
        let (runs_inline, machine) = (machine.runs_inline(), Some(machine));
        let (consensus, signer) = (self.args.consensus(), self.key.get().map(|key| Arc::clone(key) as Arc<dyn Signer>));
        // etcd's clients wait for the state of the replica that they are connected to.
        let announces_commits = genesis.machine == Genesis::ETCD;
        let options =
            EngineOptions { consensus, wal, snapshots, machine, signer, announces_commits, ..EngineOptions::default() };
        let (disk, copy, clock) = (Arc::clone(&self.disk), identity.clone(), self.clock);
        let (metrics, max_queued_bytes) = (Arc::clone(&self.metrics), self.args.max_queued_bytes);
        let (retire, own_genesis, runtime) = (self.retiring.clone(), genesis.clone(), self.core_runtime.clone());
        let (client_limits, response_budget) = (self.client_limits, self.response_budget.clone());
        let conduct = Conduct::of(self, identity)?;
        let (peers, core, threads) = blocking(move || {
            let _guard = ExitOnPanic;
            KeyValueWithFaults::name_this_process(slot.to_string());
            let engine = Engine::start(Arc::clone(&disk), &copy, options, clock.now())?;
            disk.started();
            let status = engine.status(clock.now());
            tracing::info!(service = %own_genesis.service, slot = %status.slot, head = %status.head, "opened the log");
            if let Some(torn) = engine.torn_tail() {
                tracing::info!(detail = %torn, "truncated a torn write at the end of the log");
            }
            if engine.is_recovering() {
                metrics.observe_damaged_log();
                tracing::warn!("the log was damaged; not voting until the missing blocks are fetched from peers");
            }
            if let Some(error) = &status.snapshots.last_error {
                tracing::warn!(%error, "snapshot or storage operation failed");
            }
            if let Some(divergence) = &status.divergence {
                core::log_divergence(divergence);
            }
            let me = (copy.replica, slot, engine.boot_report());
            let first = own_genesis.configuration();
            let peers = Peers::new(own_genesis.service, me, first, addresses, Arc::clone(&metrics));
            let peers = Arc::new(peers.with_history(engine.history()));
            peers.raise_level(status.feature_level);
            let others = Arc::clone(&peers);
            let parts = CoreParts {
                engine,
                conduct,
                runs_inline,
                disk,
                clock,
                peers: others,
                metrics,
                max_queued_bytes,
                client_limits,
                response_budget,
                retire,
            };
            let (core, threads) = core::start(parts, &runtime).map_err(system("start a thread"))?;
            Ok::<_, RunError>((peers, core, threads))
        })
        .await?;
        let threads = std::sync::Mutex::new(Some(threads));
        let frame_verifier =
            peers.byzantine().map(|it| FrameVerifier::start(genesis.service, Arc::clone(&it.verifier)));
        let frame_verifier = frame_verifier.transpose().map_err(system("start a thread"))?;
        self.metrics.set_identity(genesis.service, slot, identity.replica);
        // The identity lock prevents a concurrent start, so this cannot fail.
        let _ = self.running.set(Running {
            core,
            peers,
            genesis,
            wasm,
            frame_verifier,
            is_past_restore: false.into(),
            threads,
        });
        self.started.send_replace(true);
        Ok(())
    }

    /// Makes the process exit if the engine failed to start.
    async fn fail_on_error(&self, started: Result<(), RunError>) {
        if let Err(error) = started {
            let _ = self.fatal.send(error).await;
        }
    }

    /// Retires this replica because a peer detected that its data was rolled back. The process then exits.
    pub fn retire(&self, reason: String) {
        // The receiver is gone only if the process is already exiting.
        let _ = self.retiring.send(reason);
    }

    /// Records the retirement in the identity, so that later starts report it. Returns the error to exit with.
    async fn record_retirement(&self, reason: String) -> RunError {
        let mut identity = self.identity.lock().await;
        let (mut next, disk) = (identity.clone(), Arc::clone(&self.disk));
        let recorded = blocking(move || next.retire(reason, &*disk).map(|()| next)).await;
        match recorded {
            Ok(retired) => {
                *identity = retired;
                identity.check_not_retired().expect_err("the identity was just retired").into()
            }
            Err(error) => error.into(),
        }
    }

    /// Stops the core loop and waits for the worker threads.
    pub fn stop_threads(&self) {
        let Some(running) = self.running() else { return };
        // The loop may have stopped already.
        let _ = running.core.control.send(Control::Stop);
        let threads = running.threads.lock().unwrap_or_else(std::sync::PoisonError::into_inner).take();
        if let Some(threads) = threads {
            threads.join();
        }
    }
}

/// Returns the metric label for a refusal reason.
pub(crate) fn reason_label(reason: Reason) -> &'static str {
    match reason {
        Reason::Unspecified => "unspecified",
        Reason::NoLeader => "no_leader",
        Reason::LeaderLost => "leader_lost",
        Reason::Overloaded => "overloaded",
        Reason::Deadline => "deadline",
        Reason::WrongService => "wrong_service",
        Reason::NotStarted => "not_started",
        Reason::Stopping => "stopping",
        Reason::Fenced => "fenced",
    }
}

/// Requests a leadership transfer until another replica leads, and returns that replica's slot. It retries because an
/// attempt can come before the target is ready.
pub(crate) async fn hand_over(running: &Running, target: Option<Slot>) -> Slot {
    const RETRY_INTERVAL: Duration = Duration::from_millis(500);
    let own_slot = running.peers.slot();
    let mut status = running.core.status.clone();
    loop {
        // If the core loop has stopped, the process is exiting anyway.
        let _ = running.core.control.send(Control::HandOver(target));
        let other = status.wait_for(|status| status.leader.is_some_and(|leader| leader != own_slot));
        if let Ok(Ok(status)) = timeout(RETRY_INTERVAL, other).await
            && let Some(leader) = status.leader
        {
            return leader;
        }
    }
}

/// Returns a function that wraps an I/O error as a failure of `action`.
pub(crate) fn system(action: &'static str) -> impl Fn(std::io::Error) -> RunError {
    move |source| RunError::System { action, source }
}

/// Runs blocking work on the blocking thread pool, and propagates its panic.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}
