//! Incoming peer streams. The server checks the caller's Hello, then passes its messages to the core thread.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt, TryStreamExt};
use lockstep_replica_net::listen::Caller;
use lockstep_wire::{WireError, v1};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::core::{CoreHandle, PeerProcess};
use crate::peers::express::{self, Arrivals, Express, Responses};
use crate::peers::{HelloError, Peers, Remote, convert, dial_back, epochs, hints, prepare, report};
use crate::process::{Process, Running};

/// The timeout for the caller's Hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// The frames that are taken together if they have arrived. A batch costs a replica about as much as one small frame,
/// so one that is short of processor time catches up instead of falling ever further behind.
pub(super) const BATCH_FRAMES_MAX: usize = 32;
/// The size up to which frames form one batch.
const BATCH_BYTES_MAX: usize = 16 << 10;

/// The messages of one frame, or the error that has ended the stream.
type Received = Result<Vec<v1::PeerMessage>, Status>;

/// The implementation of `lockstep.v1.Peer`.
pub(crate) struct PeerService {
    pub process: Arc<Process>,
}

#[tonic::async_trait]
impl v1::peer_server::Peer for PeerService {
    type ExchangeStream = Pin<Box<dyn Stream<Item = Result<v1::PeerHello, Status>> + Send>>;

    async fn exchange(
        &self,
        request: Request<Streaming<v1::PeerFrame>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        let caller = caller_of(&request)?;
        let arrivals: Arrivals = request.extensions().get().cloned().unwrap_or_default();
        let mut frames = request.into_inner();
        let Some(running) = self.process.running() else {
            return Err(Status::unavailable(self.process.not_running_reason()));
        };

        let first = timeout(HELLO_TIMEOUT, frames.message()).await;
        let Ok(Ok(Some(v1::PeerFrame { hello: Some(hello), messages }))) = first else {
            return Err(Status::invalid_argument("the first frame must be a Hello and arrive within five seconds"));
        };
        let peer = match admit(running, &caller, &hello).await {
            Ok(peer) => peer,
            Err(error) => {
                tracing::warn!(address = %caller.address, %error, "refused an incoming peer stream");
                self.process.metrics.peer_refused.inc();
                return Err(error.into());
            }
        };

        let (answers, stream) = mpsc::channel(express::QUEUED_MAX);
        answers.try_send(Ok(running.peers.hello())).expect("a new channel has capacity");
        if let Some(peer @ PeerProcess { slot: from, .. }) = peer {
            tracing::debug!(peer = %from, address = %caller.address, "accepted an incoming peer stream");
            caller.permit.pin();
            hints::dial_direct_address(&self.process, &running.peers, &peer, &hello.direct_address);
            dial_back(&self.process, &running.peers, &hello.peer_address);
            hints::dial_listed_members(&self.process, &running.peers, from, &hello.member_addresses);

            let receiver = Receiver::new(peer, running);
            let process = Arc::clone(&self.process);
            running.peers.stream_opened(from, &arrivals);
            tokio::spawn(async move {
                let ended = tokio::select! {
                    ended = receiver.read(messages, &mut frames, &answers) => ended,
                    () = process.stopped() => Status::unavailable("the replica is shutting down"),
                };
                let disconnected = async {
                    if receiver.peers.stream_closed(from, &arrivals) {
                        // The core loop may have stopped already.
                        let _ = receiver.core.peer_disconnected(from).await;
                    }
                };
                // Run both concurrently, because the peer may be gone and the core thread may be busy.
                let _ = tokio::join!(answers.send(Err(ended)), disconnected);
            });
        }

        let peers = Arc::clone(&running.peers);
        let count_express = move |response: &v1::PeerHello| {
            if let Some(peer) = &peer {
                peers.count_sent(peer.slot, &response.express);
            }
        };
        let responses = ReceiverStream::new(stream).inspect_ok(count_express);
        Ok(Response::new(Box::pin(responses)))
    }

    async fn prepare_code(
        &self,
        request: Request<v1::PrepareCodeRequest>,
    ) -> Result<Response<v1::PrepareCodeResponse>, Status> {
        prepare::serve(&self.process, request.into_inner()).map(Response::new)
    }

    async fn report(&self, _: Request<v1::StatusRequest>) -> Result<Response<v1::StatusResponse>, Status> {
        report::serve(&self.process).await.map(Response::new)
    }

    async fn sync_epochs(&self, request: Request<v1::EpochPage>) -> Result<Response<v1::EpochPage>, Status> {
        let key = caller_of(&request)?.key;
        epochs::serve(&self.process, key, request.into_inner()).await.map(Response::new)
    }
}

fn caller_of<T>(request: &Request<T>) -> Result<Caller, Status> {
    request.extensions().get::<Caller>().cloned().ok_or_else(|| Status::internal("the caller is unknown"))
}

/// Returns the member that sent a Hello, or `None` if this replica dialled itself. The dialling side learns that from
/// the reply.
async fn admit(running: &Running, caller: &Caller, hello: &v1::PeerHello) -> Result<Option<PeerProcess>, HelloError> {
    let Remote::Member(peer) = running.peers.admit(hello, caller.key, &running.core).await? else { return Ok(None) };
    running.peers.admission.admit_stream(peer.slot, &caller.permit, hello)?;
    Ok(Some(peer))
}

/// The receiving side of one stream.
pub(super) struct Receiver {
    pub peer: PeerProcess,
    pub core: CoreHandle,
    pub peers: Arc<Peers>,
}

impl Receiver {
    pub fn new(peer: PeerProcess, running: &Running) -> Self {
        Receiver { peer, core: running.core.clone(), peers: Arc::clone(&running.peers) }
    }

    /// Passes frames to the core thread until the stream ends. Returns the status to send to the caller.
    async fn read(
        &self,
        first: Vec<v1::PeerMessage>,
        frames: &mut Streaming<v1::PeerFrame>,
        answers: &Responses,
    ) -> Status {
        let mut batches = frames.map_ok(|frame| frame.messages).ready_chunks(BATCH_FRAMES_MAX);
        let mut batch = vec![Ok(first)];
        let mut unclaimed_lane =
            if self.peer.has_express_lane { Some(Express::new(self.peer.report.boot, answers)) } else { None };
        loop {
            if let Err(status) = self.deliver_frames(batch).await {
                tracing::debug!(peer = %self.peer.slot, %status, "incoming peer stream ended");
                return status;
            }
            batch = tokio::select! {
                batch = batches.next() => batch.unwrap_or_else(|| vec![Err(Status::ok("the stream ended"))]),
                () = answers.closed() => return Status::cancelled("the stream was closed"),
            };
            // The peer claims the express lane with its first frame after the Hello. The Hello is not enough: a peer
            // that reaches this replica at two addresses closes the second stream.
            if let Some(lane) = unclaimed_lane.take_if(|_| batch.iter().all(Result::is_ok)) {
                self.peers.send_queue(self.peer.slot).set_express(lane);
            }
        }
    }

    /// Passes frames to the core thread, up to the first error. Consecutive small frames are merged into one batch.
    pub async fn deliver_frames(&self, frames: Vec<Received>) -> Result<(), Status> {
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        for frame in frames {
            let messages = match frame {
                Ok(messages) => messages,
                Err(status) => {
                    self.deliver(batch, batch_bytes).await?;
                    return Err(status);
                }
            };
            let bytes: usize = messages.iter().map(v1::PeerMessage::encoded_len).sum();
            // `deliver` applies the limit of a frame to the batch, so merging must not exceed it.
            let room = self.peers.admission.frame_messages_max().saturating_sub(batch.len());
            let fits = batch_bytes + bytes <= BATCH_BYTES_MAX && messages.len() <= room;
            if !fits {
                self.deliver(std::mem::take(&mut batch), batch_bytes).await?;
                batch_bytes = 0;
            }
            batch.extend(messages);
            batch_bytes += bytes;
        }
        self.deliver(batch, batch_bytes).await
    }

    /// Checks messages and passes them to the core thread.
    async fn deliver(&self, messages: Vec<v1::PeerMessage>, bytes: usize) -> Result<(), Status> {
        if messages.is_empty() {
            return Ok(());
        }
        self.peers.metrics.peer_traffic.observe_received(self.peer.slot, bytes);

        if self.peers.is_superseded(self.peer.slot, self.peer.report.boot) {
            return Err(Status::aborted("a newer process of the same replica has connected"));
        }
        self.peers.check_peer(&self.peer)?;
        self.peers.check_not_dismissed(&self.peer)?;
        let limit = self.peers.admission.frame_messages_max();
        let actual = messages.len();
        if actual > limit {
            return Err(WireError::TooMany { field: "messages", limit, actual }.into());
        }

        let decoded = messages.into_iter().map(convert::decode).collect::<Result<Vec<_>, _>>();
        let decoded = decoded.map_err(|error| {
            let replica = self.peer.replica;
            tracing::warn!(peer = %self.peer.slot, %replica, %error, "closing a peer stream after a malformed message");
            Status::invalid_argument(format!("malformed message: {error}; closing the stream"))
        })?;
        // The stream is not read in the meantime, which keeps its messages and its disconnect in order.
        self.peers.admission.deliver(&self.core, self.peer.slot, decoded, bytes).await.map_err(Status::from)
    }
}
