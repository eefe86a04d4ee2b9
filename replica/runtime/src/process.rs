//! The replica's identity, its stage of shutdown, and its engine once that runs.

use std::future::Future;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, PoisonError};
use std::time::Duration;

use lockstep_engine::{Engine, EngineOptions, Identity, IdentityError, StartError, Status};
use lockstep_machine::{KeyValueWithFaults, MachineKind, SpillOptions, VolumeSizes};
use lockstep_proof::Signer;
use lockstep_replica_ingress::clock::Clock;
use lockstep_replica_ingress::queue::ClientInlet;
use lockstep_replica_ingress::replica::{self, Stage};
use lockstep_replica_net::threads::{ExitOnPanic, blocking};
use lockstep_replica_net::transport::{Tls, Transport};
use lockstep_types::{FeatureLevel, Genesis, Slot};
use lockstep_wal::FileDisk;
use lockstep_wasm::WasmMachine;
use lockstep_wire::Leader;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::timeout;

use crate::args::Args;
use crate::core::{self, Conduct, Control, CoreHandle, CoreParts, Inspector, Threads};
use crate::disk_probe::DiskProbe;
use crate::error::{RunError, system};
use crate::key::OwnKey;
use crate::machine;
use crate::metrics::Metrics;
use crate::peers::{Addresses, Admission, Peers};
use crate::site::Site;

/// The interval at which a leadership transfer checks for connected peers.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The state that all services of the process share.
pub(crate) struct Process {
    pub args: Args,
    pub clock: Clock,
    pub metrics: Arc<Metrics>,
    /// The address to which the client port is bound.
    client_port: SocketAddr,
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
    pub site: Site,
    /// The requests of clients, until the core loop takes them.
    clients: std::sync::Mutex<Option<ClientInlet>>,
}

/// The parts of a replica that exist once it has a genesis and has opened its log.
pub(crate) struct Running {
    pub core: CoreHandle,
    pub peers: Arc<Peers>,
    /// The part that the front ends see.
    pub shared: replica::Running,
    /// The host of uploaded code, unless the service runs a built-in machine.
    pub wasm: Option<WasmMachine>,
    threads: std::sync::Mutex<Option<Threads>>,
}

/// The reasons for which the process must exit.
pub(crate) struct ExitReasons {
    pub failures: mpsc::Receiver<RunError>,
    pub retirements: mpsc::UnboundedReceiver<String>,
}

impl Process {
    /// Creates a process whose engine is not running.
    pub fn new(
        args: Args,
        client_port: SocketAddr,
        (disk, key, startup_identity): (Arc<FileDisk>, OwnKey, Identity),
        metrics: Arc<Metrics>,
        tls: Option<Arc<Tls>>,
        core_runtime: Handle,
        clients: ClientInlet,
    ) -> (Arc<Self>, ExitReasons) {
        let (fatal, failures) = mpsc::channel(1);
        let (retiring, retirements) = mpsc::unbounded_channel();
        let process = Process {
            clock: Clock::start(),
            metrics,
            client_port,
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
            site: Site::default(),
            clients: Some(clients).into(),
            args,
        };
        (Arc::new(process), ExitReasons { failures, retirements })
    }

    /// Starts the engine if the data directory already belongs to a service.
    pub async fn resume(self: Arc<Self>) {
        let identity = self.identity.lock().await;
        if let Err(error) = identity.check_not_retired() {
            tracing::error!(%error, "replica is retired");
            return;
        }
        match &identity.genesis {
            None => tracing::info!("waiting for a genesis"),
            Some(_) if self.key.is_destroyed() => tracing::warn!("replica was removed from its service"),
            Some(_) => {
                let started = self.start_engine(&identity).await;
                self.fail_on_error(started).await;
            }
        }
    }

    /// Returns the running engine's handles, or `None` before the engine has started.
    pub fn running(&self) -> Option<&Running> {
        self.running.get()
    }

    /// Explains to a caller why [`Self::running`] is `None`.
    pub fn not_running_reason(&self) -> &'static str {
        if self.key.is_destroyed() {
            return "this replica was permanently removed from its service";
        }
        match (&self.startup_identity.retired, &self.startup_identity.genesis) {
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
        stage.reached(self.stage.subscribe())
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
            debug_assert_eq!(next.replica, process.startup_identity.replica, "the replica id never changes");
            debug_assert_eq!(next.boot, process.startup_identity.boot, "the boot count changes only at startup");
            *identity = next;

            let created = result?;
            if process.running().is_none() && !process.key.is_destroyed() {
                let started = process.start_engine(&identity).await;
                process.fail_on_error(started).await;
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
            Some(running) => Some(running.shared.genesis.clone()),
            // The identity is locked while the log loads. Fall back to the copy from startup.
            None => match self.identity.try_lock() {
                Ok(identity) => identity.genesis.clone(),
                Err(_) => self.startup_identity.genesis.clone(),
            },
        }
    }

    /// Opens the log, then starts the core loop and the worker threads. The caller holds the identity lock.
    async fn start_engine(&self, identity: &Identity) -> Result<(), RunError> {
        let (Some(genesis), Some(slot)) = (identity.genesis.clone(), identity.slot) else {
            return Err(StartError::NotMember { replica: identity.replica }.into());
        };

        let segment_bytes = crate::resources::segment_bytes(self.args.segment_bytes, self.disk.size().ok());
        let wal = lockstep_wal::Options { segment_bytes };
        let snapshots = self.args.snapshots();
        let kind: MachineKind = genesis.machine.parse().map_err(StartError::from)?;

        let mut client = self.args.client_address(self.client_port);
        if client.is_empty() && kind == MachineKind::Etcd {
            client = crate::own_address::guess(&self.args, self.client_port.port());
            tracing::warn!(address = %client, "guessed the address for etcd's clients; set it with --advertise-client");
        }
        let addresses = Addresses { client, peer: self.args.advertise_peer.clone().unwrap_or_default() };
        if let (Some(tls), MachineKind::Etcd) = (&self.tls, kind) {
            tls.admit_etcd_clients(self.args.anonymous_etcd_clients());
        }

        let (machine, wasm) = machine::create(&genesis, &self.args, &self.metrics)?;
        let signer = self.key.get().map(|key| Arc::clone(key) as Arc<dyn Signer>);
        // etcd's clients wait for the state of the replica that they are connected to.
        let announces_commits = kind == MachineKind::Etcd;
        let permitted_level = self.args.compatible_with.unwrap_or(FeatureLevel::LATEST);
        let options = EngineOptions {
            consensus: self.args.consensus(),
            wal,
            snapshots,
            machine: Some(machine),
            signer,
            announces_commits,
            spill: spill_options(self.args.spill_bytes, wasm.is_some()),
            read_threads: crate::task_runner::read_threads(),
            permitted_level,
            ..EngineOptions::default()
        };

        // Without the queue, the engine has started already, or it has failed to and the process is exiting.
        let Some(clients) = self.clients.lock().unwrap_or_else(PoisonError::into_inner).take() else { return Ok(()) };
        let conduct = Conduct::of(&self.args, self.key.get(), identity)?;

        // Opening the log reads the disk, so it runs on another thread, which needs copies of these values.
        let disk = Arc::clone(&self.disk);
        let own_identity = identity.clone();
        let clock = self.clock;
        let metrics = Arc::clone(&self.metrics);
        let max_queued_bytes = self.args.max_queued_bytes;
        let retire = self.retiring.clone();
        let own_genesis = genesis.clone();
        let runtime = self.core_runtime.clone();
        let wasm_for_tasks = wasm.clone();
        let (peers, core, threads) = blocking(move || {
            let _guard = ExitOnPanic;
            KeyValueWithFaults::name_this_process(slot.to_string());
            let engine = Engine::start(Arc::clone(&disk), &own_identity, options, clock.now())?;
            disk.started();
            let status = engine.status(clock.now());
            tracing::info!(service = %own_genesis.service, slot = %status.slot, head = %status.head, "opened the log");
            report_startup_findings(&engine, &status, &metrics);

            let me = (own_identity.replica, slot, engine.boot_report());
            let first = own_genesis.configuration();
            let admission = Admission::new(own_genesis.service, engine.history());
            let peers = Peers::new(own_genesis.service, me, first, addresses, admission, Arc::clone(&metrics));
            let peers = Arc::new(peers.permitting(permitted_level));
            peers.raise_level(status.feature_level);

            let parts = CoreParts {
                engine,
                conduct,
                wasm: wasm_for_tasks,
                inspector: Inspector::new(kind == MachineKind::Etcd),
                disk,
                clock,
                peers: Arc::clone(&peers),
                metrics,
                max_queued_bytes,
                clients,
                retire,
            };
            let (core, threads) = core::start(parts, &runtime).map_err(system("start a thread"))?;
            Ok::<_, RunError>((peers, core, threads))
        })
        .await?;

        let threads = std::sync::Mutex::new(Some(threads));
        let verifier = peers.byzantine().map(|byzantine| Arc::clone(&byzantine.verifier));
        let shared =
            replica::Running::new(genesis, kind, core.published.clone(), verifier).map_err(system("start a thread"))?;
        self.metrics.set_identity(shared.genesis.service, slot, identity.replica);
        let is_first_start = self.running.set(Running { core, peers, shared, wasm, threads }).is_ok();
        assert!(is_first_start, "only the start that has taken the queue of the clients gets this far");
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
    pub async fn record_retirement(&self, reason: String) -> RunError {
        let mut identity = self.identity.lock().await;
        let mut next = identity.clone();
        let disk = Arc::clone(&self.disk);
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
        let threads = running.threads.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(threads) = threads {
            threads.join();
        }
    }
}

/// Logs and counts the damage and the other trouble that the engine has found while it opened the data directory.
fn report_startup_findings(engine: &Engine<FileDisk>, status: &Status, metrics: &Metrics) {
    if let Some(torn) = engine.torn_tail() {
        metrics.torn_writes.inc();
        tracing::warn!(detail = %torn, "truncated a torn write at the end of the log");
    }
    if engine.is_recovering() {
        metrics.observe_damaged_log();
        tracing::warn!("the log was damaged; not voting until the missing blocks are fetched from peers");
    }
    core::rollback::log_changes(&Default::default(), &status.rollback);
    if let Some(error) = &status.snapshots.last_error {
        tracing::warn!(%error, "snapshot or storage operation failed");
    }
    if let Some(divergence) = &status.divergence {
        core::log_divergence(divergence);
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
        let other_leads = status.wait_for(|status| status.leader.is_some_and(|leader| leader != own_slot));
        if let Ok(Ok(status)) = timeout(RETRY_INTERVAL, other_leads).await
            && let Some(leader) = status.leader
        {
            return leader;
        }
    }
}

/// Returns the limits above which the state is read from the volume. `for_tests` is the value of `--spill-bytes`.
fn spill_options(for_tests: Option<u32>, runs_code: bool) -> SpillOptions {
    let Some(bytes) = for_tests else {
        let stacks = if runs_code { crate::task_runner::threads_max(true) } else { 0 };
        return SpillOptions::within(lockstep_wasm::usable_memory(stacks));
    };
    let sizes = VolumeSizes { cache: bytes as usize, ..VolumeSizes::default() };
    SpillOptions { resident_bytes: 0, mirror_bytes: 0, recent_bytes: bytes.into(), sizes, memory_bytes: None }
}
