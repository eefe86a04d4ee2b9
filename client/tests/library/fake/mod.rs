//! A fake service without replication: every "replica" is a gRPC server in front of one shared, real executor.
//!
//! Each server has its own runtime so that a test can kill it, and its own proxy so that a test can make it vanish.

mod machine;
pub mod pages;

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use lockstep_machine::Executor;
use lockstep_types::kv::{KvReply, KvRequest};
use lockstep_types::{
    Block, BlockHeader, Change, Command, Digest, Epoch, FaultModel, Genesis, Height, LogTime, NotReadyCode, Outcome,
    ReplicaId, ServiceId, Slot, View,
};
use lockstep_wire::v1::refusal::Reason;
use lockstep_wire::{
    Answer, Leader, Membership, Operation, Refusal, ReplicaStatus, Role, SnapshotsStatus, StatusReport, convert, v1,
};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::{TcpListenerStream, UnboundedReceiverStream};
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status, Streaming};

pub const TOKEN: &str = "let me in";
/// The streams that one connection may have open.
pub const STREAMS_MAX: u32 = 64;

pub fn genesis() -> Genesis {
    Genesis {
        service: ServiceId::from_bytes([5; 16]),
        fault_model: FaultModel::Crash,
        voters: (0..3).map(replica_id).collect(),
        machine: "KeyValue".to_owned(),
        sessions_max: 16,
        reply_bytes_max: 1 << 20,
        snapshot_bytes: Genesis::SNAPSHOT_BYTES,
    }
}

pub fn replica_id(index: u8) -> ReplicaId {
    ReplicaId::from_bytes([index; 16])
}

/// The state that all replicas share.
pub struct Service {
    executor: Mutex<Executor>,
    genesis: Genesis,
    pub machine: machine::Machine,
    /// The address reported as the leader's. Empty for none.
    pub leader: Mutex<String>,
    /// The addresses reported as the voters'.
    pub voters: Mutex<Vec<String>>,
    /// If false, every request is refused with NO_LEADER.
    pub has_leader: AtomicBool,
    /// The number of upcoming `Execute` commands that are executed but not answered.
    pub drop_responses: AtomicU64,
}

impl Service {
    pub fn new(genesis: Genesis) -> Arc<Self> {
        Arc::new(Service {
            executor: Mutex::new(Executor::new(&genesis).unwrap()),
            genesis,
            machine: machine::Machine::default(),
            leader: Mutex::default(),
            voters: Mutex::default(),
            has_leader: AtomicBool::new(true),
            drop_responses: AtomicU64::new(0),
        })
    }

    pub fn apply(&self, command: &Command) -> Outcome {
        let mut executor = self.executor.lock().unwrap();
        let header = BlockHeader {
            service: self.genesis.service,
            epoch: Epoch::FIRST,
            view: View::new(1, Slot::new(1)),
            height: executor.applied().next(),
            parent: Digest::ZERO,
            body: Digest::ZERO,
            log_time: LogTime::from_millis(1),
            change: None,
        };
        let block = Block::new(header, lockstep_types::block::encode_body(&[command.encode()]));
        executor.apply(block.header(), block.hash(), &[command.encode()]).outcomes.remove(0)
    }

    pub fn query(&self, body: &Bytes) -> Bytes {
        self.executor.lock().unwrap().query(body).unwrap()
    }

    pub fn sessions(&self) -> usize {
        self.executor.lock().unwrap().stats().sessions
    }

    pub fn version(&self, key: &str) -> u64 {
        let request = KvRequest::Get { key: Bytes::copy_from_slice(key.as_bytes()) };
        match KvReply::decode(self.query(&request.encode())).unwrap() {
            KvReply::Found(found) => found.version,
            reply => {
                assert_eq!(reply, KvReply::Missing);
                0
            }
        }
    }
}

/// The fault switches and counters of one replica.
#[derive(Default)]
pub struct Faults {
    /// Accepts requests and never answers them.
    pub silent: AtomicBool,
    /// Refuses every request with NO_LEADER and `never_proposed`.
    pub refuse: AtomicBool,
    /// Like `refuse`, but without `never_proposed`.
    pub refuse_ambiguously: AtomicBool,
    /// Executes each frame's requests, then breaks the stream without answering.
    pub drop_streams: AtomicBool,
    /// The time against which deadlines are checked. At 0 they are ignored, as in old releases.
    pub clock_ms: AtomicU64,
    /// The last deadline that was accepted.
    pub deadline_ms: AtomicU64,
    /// Calls that were refused for their deadline.
    pub refused_deadlines: AtomicU64,
    /// Requests received.
    pub requests: AtomicU64,
    /// Frames received.
    pub frames: AtomicU64,
    /// The pages with which a proxy replaces the next responses, last first.
    pub pages: Mutex<Vec<pages::Page>>,
    /// Long polls received. They are never answered.
    pub polls: watch::Sender<u32>,
    /// The codes with which the next calls that need the token fail.
    pub admin_refusals: Mutex<Vec<tonic::Code>>,
    /// Streams opened.
    pub streams: AtomicU64,
}

/// A server behind a proxy.
pub struct Replica {
    pub address: SocketAddr,
    pub faults: Arc<Faults>,
    frozen: watch::Sender<bool>,
    runtime: Option<Runtime>,
}

impl Replica {
    pub fn start(service: &Arc<Service>, index: u8) -> Self {
        Self::start_at(service, index, "127.0.0.1:0".parse().unwrap())
    }

    pub fn start_at(service: &Arc<Service>, index: u8, address: SocketAddr) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let faults = Arc::new(Faults::default());
        let (frozen, freeze) = watch::channel(false);
        let server = Server { service: service.clone(), faults: faults.clone(), index };
        let (ready, address_of) = std::sync::mpsc::channel();
        runtime.spawn(async move {
            let inner = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let inner_address = inner.local_addr().unwrap();
            let (reporter, health) = tonic_health::server::health_reporter();
            reporter.set_service_status("", tonic_health::ServingStatus::Serving).await;
            let server = Arc::new(server);
            let client = v1::client_server::ClientServer::from_arc(server.clone());
            let machine = v1::machine_server::MachineServer::from_arc(server.clone());
            let control = v1::control_server::ControlServer::from_arc(server.clone());
            let admin = v1::admin_server::AdminServer::from_arc(server.clone());
            let routes = tonic::service::Routes::new(client).add_service(admin).add_service(health);
            let routes = pages::proxy(routes.add_service(machine).add_service(control), &server.faults);
            let server = tonic::transport::Server::builder().max_concurrent_streams(STREAMS_MAX);
            tokio::spawn(server.serve_with_incoming(routes, TcpListenerStream::new(inner)));
            let socket = tokio::net::TcpSocket::new_v4().unwrap();
            socket.set_reuseaddr(true).unwrap();
            socket.bind(address).unwrap();
            let outer = socket.listen(64).unwrap();
            ready.send(outer.local_addr().unwrap()).unwrap();
            proxy(outer, inner_address, freeze).await;
        });
        let address = address_of.recv().unwrap();
        Replica { address, faults, frozen, runtime: Some(runtime) }
    }

    /// Simulates a power loss: nothing is answered, and no connection is closed.
    pub fn vanish(&self) {
        self.frozen.send(true).unwrap();
    }

    /// Simulates a crash: open connections are reset, and new ones are refused.
    pub fn kill(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            let shutdown = move || runtime.shutdown_timeout(Duration::from_secs(1));
            std::thread::spawn(shutdown).join().unwrap();
        }
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Forwards bytes until frozen. After that, open connections hang and new ones are never served.
async fn proxy(listener: TcpListener, to: SocketAddr, freeze: watch::Receiver<bool>) {
    loop {
        let mut freeze = freeze.clone();
        if *freeze.borrow() {
            std::future::pending::<()>().await;
        }
        tokio::select! {
            accepted = listener.accept() => {
                let (mut outer, _) = accepted.unwrap();
                tokio::spawn(async move {
                    let mut inner = TcpStream::connect(to).await.unwrap();
                    let frozen = async { freeze.wait_for(|frozen| *frozen).await.is_ok() };
                    let vanished = tokio::select! {
                        _ = copy_bidirectional(&mut outer, &mut inner) => false,
                        frozen = frozen => frozen,
                    };
                    if vanished {
                        std::future::pending::<()>().await;
                    }
                });
            }
            _ = freeze.changed() => {}
        }
    }
}

struct Server {
    service: Arc<Service>,
    faults: Arc<Faults>,
    index: u8,
}

impl Server {
    fn answer(&self, request: v1::Request) -> Option<v1::Response> {
        self.faults.requests.fetch_add(1, Ordering::Relaxed);
        if self.faults.silent.load(Ordering::Relaxed) {
            return None;
        }
        let named = convert::service_id("service_id", &request.service_id).unwrap();
        if named.is_some_and(|named| named != self.service.genesis.service) {
            return Some(convert::response(request.id, self.refusal(Reason::WrongService, "another service", true)));
        }
        let ambiguous = self.faults.refuse_ambiguously.load(Ordering::Relaxed);
        if ambiguous || self.faults.refuse.load(Ordering::Relaxed) || !self.service.has_leader.load(Ordering::Relaxed) {
            let refusal = self.refusal(Reason::NoLeader, "no leader is known", !ambiguous);
            return Some(convert::response(request.id, refusal));
        }
        let answer = match convert::operation(request.operation) {
            Ok(Operation::Command(command)) => {
                let outcome = self.service.apply(&command);
                let drop_responses = |left: u64| left.checked_sub(1);
                if matches!(command, Command::Execute { .. })
                    && self
                        .service
                        .drop_responses
                        .try_update(Ordering::Relaxed, Ordering::Relaxed, drop_responses)
                        .is_ok()
                {
                    return None;
                }
                Answer::Outcome(outcome)
            }
            Ok(Operation::Read { body }) => Answer::Outcome(Outcome::Replied { reply: self.service.query(&body) }),
            Err(error) => Answer::Invalid { reason: error.to_string() },
        };
        let answer = match answer {
            Answer::Outcome(replied @ Outcome::Replied { .. }) => Answer::Outcome(
                self.service.machine.next_failure().map_or(replied, |failure| Outcome::Failed { failure }),
            ),
            answer => answer,
        };
        Some(convert::response(request.id, answer))
    }

    fn refusal(&self, reason: Reason, message: &str, never_proposed: bool) -> Answer {
        Answer::Refused(Refusal { reason, message: message.to_owned(), never_proposed, leader: self.leader() })
    }

    fn leader(&self) -> Option<Leader> {
        let address = self.service.leader.lock().unwrap().clone();
        (!address.is_empty()).then(|| Leader { replica: replica_id(0), address })
    }
}

#[tonic::async_trait]
impl v1::client_server::Client for Server {
    type ExchangeStream = Pin<Box<dyn Stream<Item = Result<v1::ServerFrame, Status>> + Send>>;

    async fn exchange(
        &self,
        request: Request<Streaming<v1::ClientFrame>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        self.faults.streams.fetch_add(1, Ordering::Relaxed);
        let mut inbound = request.into_inner();
        let (answers, outbound) = mpsc::unbounded_channel();
        let server = Server { service: self.service.clone(), faults: self.faults.clone(), index: self.index };
        tokio::spawn(async move {
            while let Some(Ok(frame)) = inbound.next().await {
                server.faults.frames.fetch_add(1, Ordering::Relaxed);
                let responses: Vec<_> =
                    frame.requests.into_iter().filter_map(|request| server.answer(request)).collect();
                if server.faults.drop_streams.load(Ordering::Relaxed) {
                    let _ = answers.send(Err(Status::unavailable("dropped")));
                    return;
                }
                let _ = answers.send(Ok(v1::ServerFrame { responses }));
            }
        });
        Ok(Response::new(Box::pin(UnboundedReceiverStream::new(outbound))))
    }

    async fn call(&self, request: Request<v1::Request>) -> Result<Response<v1::Response>, Status> {
        self.answer(request.into_inner()).map(Response::new).ok_or_else(|| Status::deadline_exceeded("no response"))
    }

    async fn locate(&self, _: Request<v1::LocateRequest>) -> Result<Response<v1::LocateResponse>, Status> {
        let voters = self.service.voters.lock().unwrap().clone();
        let mut response = Response::new(v1::LocateResponse {
            service_id: convert::id_bytes(self.service.genesis.service.as_bytes()),
            leader: self.leader().map(v1::LeaderHint::from),
            voters: (0..)
                .map(replica_id)
                .zip(voters)
                .map(|(replica, address)| Leader { replica, address }.into())
                .collect(),
            standbys: Vec::new(),
        });
        if let now @ 1.. = self.faults.clock_ms.load(Ordering::Relaxed) {
            response.metadata_mut().insert("lockstep-server-time", now.into());
        }
        Ok(response)
    }
}

#[tonic::async_trait]
impl v1::admin_server::Admin for Server {
    async fn upload_code(
        &self,
        request: Request<Streaming<v1::UploadCodeRequest>>,
    ) -> Result<Response<v1::UploadCodeResponse>, Status> {
        self.authorize(&request)?;
        self.service.machine.upload(request.into_inner()).await?;
        Ok(Response::new(v1::UploadCodeResponse {}))
    }

    async fn activate_code(
        &self,
        request: Request<v1::ActivateCodeRequest>,
    ) -> Result<Response<v1::ActivateCodeResponse>, Status> {
        self.authorize(&request)?;
        Ok(Response::new(self.service.machine.activate(request.get_ref())))
    }

    async fn status(&self, request: Request<v1::StatusRequest>) -> Result<Response<v1::StatusResponse>, Status> {
        if request.metadata().contains_key("authorization") {
            return Err(Status::invalid_argument("the token must not be sent with a status call"));
        }
        let mut report = StatusReport::new(self.status(), None);
        report.machine = Some(self.service.machine.status());
        if !self.service.has_leader.load(Ordering::Relaxed) {
            report.status.not_ready = Some("no leader is known".to_owned());
            report.not_ready_code = Some(NotReadyCode::NoLeader);
        }
        Ok(Response::new(report.into()))
    }

    async fn genesis(&self, request: Request<v1::GenesisRequest>) -> Result<Response<v1::GenesisResponse>, Status> {
        self.authorize(&request)?;
        match Genesis::decode(request.into_inner().genesis) {
            Ok(genesis) if genesis == self.service.genesis => Ok(Response::new(v1::GenesisResponse { created: false })),
            Ok(_) => Err(Status::failed_precondition("the replica has a different genesis")),
            Err(error) => Err(Status::invalid_argument(error.to_string())),
        }
    }

    async fn hand_over(&self, _: Request<v1::HandOverRequest>) -> Result<Response<v1::HandOverResponse>, Status> {
        tokio::time::sleep(Duration::from_millis(100)).await;
        Ok(Response::new(v1::HandOverResponse { leader_id: convert::id_bytes(replica_id(1).as_bytes()) }))
    }

    async fn take_snapshot(
        &self,
        request: Request<v1::TakeSnapshotRequest>,
    ) -> Result<Response<v1::TakeSnapshotResponse>, Status> {
        self.authorize(&request)?;
        let height = self.service.executor.lock().unwrap().applied().next().get();
        Ok(Response::new(v1::TakeSnapshotResponse { height }))
    }

    async fn set_quota(&self, request: Request<v1::SetQuotaRequest>) -> Result<Response<v1::SetQuotaResponse>, Status> {
        self.authorize(&request)?;
        Ok(Response::new(v1::SetQuotaResponse {}))
    }

    async fn import(&self, _: Request<Streaming<v1::ImportRequest>>) -> Result<Response<v1::ImportResponse>, Status> {
        Err(Status::unimplemented("the fake has no state"))
    }

    async fn suggest_peers(
        &self,
        request: Request<v1::SuggestPeersRequest>,
    ) -> Result<Response<v1::SuggestPeersResponse>, Status> {
        self.authorize(&request)?;
        Ok(Response::new(v1::SuggestPeersResponse {}))
    }

    async fn announce_site(&self, _: Request<v1::SiteStatement>) -> Result<Response<v1::AnnounceSiteResponse>, Status> {
        Err(Status::unimplemented("the fake has no site"))
    }

    async fn relay_status(&self, _: Request<v1::RelayStatusRequest>) -> Result<Response<v1::StatusResponse>, Status> {
        Err(Status::unimplemented("the fake has no peers"))
    }

    async fn metrics(&self, _: Request<v1::MetricsRequest>) -> Result<Response<v1::MetricsResponse>, Status> {
        Err(Status::unimplemented("the fake has no metrics"))
    }

    async fn join(&self, request: Request<v1::JoinRequest>) -> Result<Response<v1::JoinResponse>, Status> {
        self.authorize(&request)?;
        let slot = request.into_inner().slot;
        match slot == u32::from(self.index) + 1 {
            true => Ok(Response::new(v1::JoinResponse { created: false })),
            false => Err(Status::failed_precondition("the replica has a different slot")),
        }
    }

    async fn change_members(
        &self,
        request: Request<v1::ChangeMembersRequest>,
    ) -> Result<Response<v1::ChangeMembersResponse>, Status> {
        use v1::change_members_request::Change as WireChange;
        self.authorize(&request)?;
        let now = self.service.genesis.configuration();
        let request = request.into_inner();
        if request.expected_epoch != now.epoch().get() {
            let expected = request.expected_epoch;
            return Err(Status::failed_precondition(format!(
                "expected epoch e{expected}, but the current epoch is {}",
                now.epoch()
            )));
        }
        let change = match request.change {
            Some(WireChange::Add(replica)) => {
                Change::AddStandby { replica: convert::replica_id("add", &replica).unwrap() }
            }
            Some(WireChange::Promote(slot)) => Change::Promote { slot: Slot::new(slot) },
            Some(WireChange::Remove(slot)) => Change::Remove { slot: Slot::new(slot) },
            None => return Err(Status::invalid_argument("no change")),
        };
        let next = now.apply(&change).map_err(|error| Status::failed_precondition(error.to_string()))?;
        let slot = match change {
            Change::AddStandby { replica } => next.slot_of(replica).unwrap(),
            Change::Promote { slot } | Change::Remove { slot } => slot,
        };
        let membership = Membership { configuration: next, height: Height::new(9), settled: true };
        Ok(Response::new(v1::ChangeMembersResponse { membership: Some(membership.into()), slot: slot.get() }))
    }
}

impl Server {
    fn authorize<T>(&self, request: &Request<T>) -> Result<(), Status> {
        if let Some(code) = self.faults.admin_refusals.lock().unwrap().pop() {
            return Err(Status::new(code, "injected refusal"));
        }
        let token = request.metadata().get("authorization").and_then(|token| token.to_str().ok());
        match token == Some(&format!("Bearer {TOKEN}")) {
            true => Ok(()),
            false => Err(Status::unauthenticated("this call needs the admin token of the service")),
        }
    }

    pub fn status(&self) -> ReplicaStatus {
        let applied = self.service.executor.lock().unwrap().applied();
        ReplicaStatus {
            retired: None,
            replica: replica_id(self.index),
            service: Some(self.service.genesis.service),
            version: "0.0.0".to_owned(),
            boot: 1,
            role: if self.index == 0 { Role::Leader } else { Role::Follower },
            view: View::new(1, Slot::new(1)),
            slot: Some(Slot::new(u32::from(self.index) + 1)),
            epoch: Some(Epoch::FIRST),
            leader: Some(replica_id(0)),
            head: applied,
            committed: applied,
            applied,
            leader_head: Some(Height::new(applied.get() + 2)),
            leader_heard: Some(Duration::from_millis(3)),
            not_ready: None,
            genesis: Some(self.service.genesis.clone()),
            members: Vec::new(),
            membership: None,
            digest: Some(Digest::ZERO),
            state_machine: "KeyValue".to_owned(),
            uptime: Duration::from_secs(9),
            snapshots: SnapshotsStatus { newest: Some(Height::new(1)), ..SnapshotsStatus::default() },
            divergence: None,
        }
    }
}
