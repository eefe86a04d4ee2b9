//! Four gRPC servers in front of one [`Service`]. Each of them can lie.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt};
use lockstep_client::proof::{Encoding, Frame};
use lockstep_client::{Client, ClientOptions, Credentials};
use lockstep_types::{Epoch, Outcome};
use lockstep_wire::limits::ANNOUNCE_EPOCHS;
use lockstep_wire::v1::byzantine_server::{Byzantine, ByzantineServer};
use lockstep_wire::v1::client_server::{self, ClientServer};
use lockstep_wire::v1::submit_response::{Hint, Result as Submitted};
use lockstep_wire::{convert, v1};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{TcpListenerStream, UnboundedReceiverStream};
use tonic::{Request, Response, Status, Streaming};

use crate::service::{Service, key, signatures};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lie {
    WrongReply,
    Hint(Hint),
    /// Executes frames, but does not answer them.
    Silence,
    /// Executes each frame twice, and returns the second receipt.
    Replay,
    /// Delivers only f+1 signatures, as release 0.1.1 does, and names no address.
    OldRelease,
}

pub struct State {
    pub service: Service,
    lie: Option<Lie>,
    /// The replica that lies. It is chosen when the next frame arrives.
    pub liar: Option<usize>,
    /// Makes all replicas lie.
    pub all_lie: bool,
    /// The number of requests in each frame.
    pub frames: Vec<usize>,
    /// The most membership changes in a response, given the replica and the first epoch.
    pub epoch_page: Option<fn(usize, u64) -> usize>,
    /// The streams that have asked for announcements.
    listeners: Vec<mpsc::UnboundedSender<Epoch>>,
}

impl State {
    pub fn announce_epoch(&self) {
        self.listeners.iter().for_each(|listener| _ = listener.send(self.service.history.newest().epoch()));
    }
}

#[derive(Clone)]
pub struct Fake {
    state: Arc<Mutex<State>>,
    pub addresses: Vec<String>,
}

impl Fake {
    pub async fn start() -> Self {
        let mut listeners = Vec::new();
        for _ in 0..4 {
            listeners.push(TcpListener::bind("127.0.0.1:0").await.unwrap());
        }
        let addresses = listeners.iter().map(|listener| listener.local_addr().unwrap().to_string()).collect();
        let state = State {
            service: Service::new(),
            lie: None,
            liar: None,
            all_lie: false,
            frames: Vec::new(),
            epoch_page: None,
            listeners: Vec::new(),
        };
        let fake = Fake { state: Arc::new(Mutex::new(state)), addresses };
        for (index, listener) in listeners.into_iter().enumerate() {
            let replica = Replica { fake: fake.clone(), index };
            let server = tonic::transport::Server::builder().add_service(ClientServer::new(replica.clone()));
            let connections =
                TcpListenerStream::new(listener).inspect(|it| it.as_ref().unwrap().set_nodelay(true).unwrap());
            tokio::spawn(server.add_service(ByzantineServer::new(replica)).serve_with_incoming(connections));
        }
        fake
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    pub fn credentials(&self, seed: u8) -> Credentials {
        Credentials::new(self.state().service.genesis.clone(), key(seed))
    }

    pub fn options(&self) -> ClientOptions {
        ClientOptions::new(&self.addresses).with_timeout(Duration::from_secs(60))
    }

    pub fn client(&self, seed: u8) -> Client {
        Client::connect_signed(self.options(), self.credentials(seed)).unwrap()
    }

    /// Makes the replica that gets the next frame the only one that lies.
    pub fn lie_next(&self, lie: Lie) {
        let mut state = self.state();
        (state.lie, state.liar) = (Some(lie), None);
    }
}

#[derive(Clone)]
struct Replica {
    fake: Fake,
    index: usize,
}

impl Replica {
    fn answer(&self, request: v1::SubmitRequest) -> Vec<Submitted> {
        let (mut state, frame) = (self.fake.state(), Frame::from_bytes(request.frame).unwrap());
        state.frames.push(frame.requests().len());
        let lie = state.lie;
        let lie = lie.filter(|_| state.all_lie || *state.liar.get_or_insert(self.index) == self.index);
        if let Some(Lie::Hint(hint)) = lie {
            return vec![Submitted::Hint(hint.into())];
        }
        let mut receipts = state.service.execute(&frame);
        match lie {
            Some(Lie::WrongReply) => receipts[0].replies[0].outcome = Outcome::Replied { reply: "lie".into() },
            Some(Lie::Silence) => receipts.clear(),
            Some(Lie::Replay) => receipts = state.service.execute(&frame),
            Some(Lie::OldRelease) => {
                let (service, signers) = (state.service.genesis.service, [1, 2.max(self.index as u8 + 1)]);
                receipts.iter_mut().for_each(|it| it.signatures = signatures(service, it.statement, &signers));
            }
            Some(Lie::Hint(_)) | None => {}
        }
        receipts.iter().map(|receipt| Submitted::Receipt(receipt.encode())).collect()
    }
}

#[tonic::async_trait]
impl Byzantine for Replica {
    type SubmitStream = BoxStream<'static, Result<v1::SubmitResponse, Status>>;

    async fn submit(
        &self,
        request: Request<Streaming<v1::SubmitRequest>>,
    ) -> Result<Response<Self::SubmitStream>, Status> {
        let (listener, epochs) = mpsc::unbounded_channel();
        self.fake.state().listeners.extend(request.metadata().contains_key(ANNOUNCE_EPOCHS).then_some(listener));
        let announcements = UnboundedReceiverStream::new(epochs)
            .map(|epoch| Ok(v1::SubmitResponse { result: Some(Submitted::Epoch(epoch.get())), ..Default::default() }));
        let replica = self.clone();
        let requests = request.into_inner().filter_map(|request| std::future::ready(request.ok()));
        let responses = requests.flat_map(move |request| {
            let id = request.id;
            stream::iter(replica.answer(request))
                .map(move |result| Ok(v1::SubmitResponse { id, result: Some(result), recalled: Vec::new() }))
        });
        Ok(Response::new(stream::select(responses, announcements).boxed()))
    }

    async fn get_epochs(
        &self,
        request: Request<v1::GetEpochsRequest>,
    ) -> Result<Response<v1::GetEpochsResponse>, Status> {
        let (state, from) = (self.fake.state(), request.get_ref().epoch);
        let pages = (from..).map_while(|epoch| state.service.epochs(Epoch::new(epoch)).into_iter().next());
        let changes = match state.epoch_page {
            Some(size) => pages.take(size(self.index, from)).collect(),
            None => state.service.epochs(Epoch::new(from)),
        };
        Ok(Response::new(v1::GetEpochsResponse { changes }))
    }

    async fn get_blocks(&self, _: Request<v1::GetBlocksRequest>) -> Result<Response<v1::GetBlocksResponse>, Status> {
        Err(Status::unimplemented("the fake keeps no blocks"))
    }

    async fn prepare_code(
        &self,
        _: Request<v1::PrepareCodeRequest>,
    ) -> Result<Response<v1::PrepareCodeResponse>, Status> {
        Err(Status::unimplemented("the fake runs no code"))
    }
}

#[tonic::async_trait]
impl client_server::Client for Replica {
    type ExchangeStream = BoxStream<'static, Result<v1::ServerFrame, Status>>;

    async fn exchange(&self, _: Request<Streaming<v1::ClientFrame>>) -> Result<Response<Self::ExchangeStream>, Status> {
        Err(Status::unimplemented("requests must be signed"))
    }

    async fn call(&self, _: Request<v1::Request>) -> Result<Response<v1::Response>, Status> {
        Err(Status::unimplemented("requests must be signed"))
    }

    /// Every replica claims to lead. One that lies also claims to be the only voter.
    async fn locate(&self, _: Request<v1::LocateRequest>) -> Result<Response<v1::LocateResponse>, Status> {
        let state = self.fake.state();
        if state.lie == Some(Lie::OldRelease) {
            return Ok(Response::new(v1::LocateResponse::default()));
        }
        let hint = |index: usize| {
            let (replica, address) = (state.service.genesis.voters[index], self.fake.addresses[index].clone());
            v1::LeaderHint::from(lockstep_wire::Leader { replica, address })
        };
        let is_honest = state.liar != Some(self.index);
        Ok(Response::new(v1::LocateResponse {
            service_id: convert::id_bytes(state.service.genesis.service.as_bytes()),
            leader: Some(hint(self.index)),
            voters: (0..4).filter(|index| is_honest || *index == self.index).map(hint).collect(),
            standbys: Vec::new(),
        }))
    }
}
