//! A lower bound on the latency of a put and of a read over gRPC.
//!
//! Three members forward frames through the same gRPC library as Lockstep. A put waits until the leader and one
//! follower have synced it. There is no queue, consensus or state. Each member has one thread, and the leader has a
//! second one for its disk, so that it can send during its sync.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, Stream, StreamExt};
use lockstep_types::kv::{KvReply, Versioned};
use lockstep_types::{Height, ServiceId, SessionId};
use lockstep_wire::v1;
use lockstep_wire::v1::client_client::ClientClient;
use lockstep_wire::v1::client_server::{Client, ClientServer};
use lockstep_wire::v1::request::Operation;
use lockstep_wire::v1::response::Result as Answer;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::transport::{Channel, Server};
use tonic::{Request, Response, Status, Streaming};

use crate::BenchError;
use crate::api::Api;
use crate::floor::Log;
use crate::generator::{self, Load, Span};
use crate::workload::{KEYS, Source, Values};

/// The warm-up and the duration of each measurement.
const SPAN: Span = Span::Timed { warm_up: Duration::from_millis(500), measured: Duration::from_secs(2) };

/// Median latencies.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GrpcFloor {
    put: Duration,
    read: Duration,
}

impl GrpcFloor {
    /// Measures the lower bounds on the disk that holds `folder`.
    pub(crate) fn measure(folder: &Path, interrupted: &AtomicBool) -> Result<GrpcFloor, BenchError> {
        let failed = |error: io::Error| BenchError::Failed(format!("failed to measure the gRPC lower bound: {error}"));
        let values = Values::new();
        let followers = [4, 5].map(|number| member(folder, number, Vec::new(), &values));
        let followers = followers.into_iter().collect::<io::Result<Vec<_>>>().map_err(failed)?;
        let addresses = followers.iter().map(|member| member.address).collect();
        let leader = member(folder, 3, addresses, &values).map_err(failed)?;
        let median = |api| {
            let service = ServiceId::from_bytes([1; 16]);
            let load = Load { api, address: leader.address, service, connections: 1, in_flight_each: 1 };
            let run = generator::run(&load, SPAN, &values, Source::random(1, KEYS), interrupted, &mut |_| Ok(()))?;
            Ok::<_, BenchError>(run.p50)
        };
        Ok(GrpcFloor { put: median(Api::StreamPut)?, read: median(Api::StreamRead)? })
    }

    /// Describes the result for the report.
    pub(crate) fn text(&self) -> String {
        format!(
            "Over gRPC, with the library that Lockstep uses, the lower bound is {} µs for a put and {} µs for a read \
             that the leader confirms with a follower.",
            self.put.as_micros(),
            self.read.as_micros()
        )
    }
}

/// A running member. It stops when dropped.
struct Member {
    address: SocketAddr,
    end: Option<oneshot::Sender<()>>,
    thread: Option<thread::JoinHandle<()>>,
}

impl Drop for Member {
    fn drop(&mut self) {
        drop(self.end.take());
        let _ = self.thread.take().map(thread::JoinHandle::join);
    }
}

/// Starts a member, which is the leader if it has `followers`. `number` names its file; [`crate::floor`] uses 0 to 2.
fn member(folder: &Path, number: usize, followers: Vec<SocketAddr>, values: &Values) -> io::Result<Member> {
    let log = Arc::new(Mutex::new(Log::create(folder, number)?));
    let (start, rest) = values.parts(0);
    let value = Bytes::from([&start[..], rest].concat());
    let reply = KvReply::Found(Versioned { value, version: 1 }).encode();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0"))?;
    let address = listener.local_addr()?;
    let (end, ended) = oneshot::channel::<()>();
    let thread = thread::Builder::new().name(format!("member {number}")).spawn(move || {
        let service = ClientServer::new(Calls { log, followers, reply });
        let served = Server::builder().add_service(service).serve_with_incoming(TcpListenerStream::new(listener));
        runtime.block_on(async move {
            tokio::select! {
                _ = served => {}
                _ = ended => {}
            }
        });
    })?;
    Ok(Member { address, end: Some(end), thread: Some(thread) })
}

struct Calls {
    log: Arc<Mutex<Log>>,
    followers: Vec<SocketAddr>,
    /// The reply to every read and write.
    reply: Bytes,
}

/// Writes and syncs a block. A follower blocks its only thread for this, since it has nothing else to do.
fn append(log: &Mutex<Log>) -> Result<(), Status> {
    let mut log = log.lock().unwrap_or_else(PoisonError::into_inner);
    log.append().map_err(|error| Status::internal(error.to_string()))
}

fn writes(frame: &v1::ClientFrame) -> bool {
    frame.requests.iter().any(|request| matches!(request.operation, Some(Operation::Execute(_))))
}

type Frames = Pin<Box<dyn Stream<Item = Result<v1::ServerFrame, Status>> + Send>>;

#[tonic::async_trait]
impl Client for Calls {
    type ExchangeStream = Frames;

    async fn exchange(&self, request: Request<Streaming<v1::ClientFrame>>) -> Result<Response<Frames>, Status> {
        let frames = request.into_inner();
        let log = Arc::clone(&self.log);
        if self.followers.is_empty() {
            let answers = frames.map(move |frame| {
                let frame = frame?;
                if writes(&frame) {
                    append(&log)?;
                }
                Ok(v1::ServerFrame::default())
            });
            return Ok(Response::new(Box::pin(answers)));
        }
        let mut followers = Vec::new();
        for address in &self.followers {
            followers.push(Follower::call(*address).await?);
        }
        let leader = Leader { frames, followers, log, reply: self.reply.clone(), sent: 0 };
        let answers = futures::stream::unfold(leader, |mut leader| async move {
            let answer = leader.next().await.transpose()?;
            Some((answer, leader))
        });
        Ok(Response::new(Box::pin(answers)))
    }

    async fn call(&self, _: Request<v1::Request>) -> Result<Response<v1::Response>, Status> {
        Err(Status::unimplemented("only streams are measured"))
    }

    async fn locate(&self, _: Request<v1::LocateRequest>) -> Result<Response<v1::LocateResponse>, Status> {
        Err(Status::unimplemented("only streams are measured"))
    }
}

/// The leader's stream to a follower.
struct Follower {
    frames: mpsc::Sender<v1::ClientFrame>,
    answers: Streaming<v1::ServerFrame>,
    answered: u64,
}

impl Follower {
    async fn call(address: SocketAddr) -> Result<Follower, Status> {
        let channel = Channel::from_shared(format!("http://{address}")).expect("an address").connect().await;
        let mut client = ClientClient::new(channel.map_err(|error| Status::unavailable(error.to_string()))?);
        let (frames, queue) = mpsc::channel(8);
        let answers = client.exchange(ReceiverStream::new(queue)).await?.into_inner();
        Ok(Follower { frames, answers, answered: 0 })
    }

    async fn answers(&mut self, sent: u64) -> Result<(), Status> {
        while self.answered < sent {
            self.answers.message().await?;
            self.answered += 1;
        }
        Ok(())
    }
}

/// The leader's state for one client stream.
struct Leader {
    frames: Streaming<v1::ClientFrame>,
    followers: Vec<Follower>,
    log: Arc<Mutex<Log>>,
    reply: Bytes,
    sent: u64,
}

impl Leader {
    /// Forwards the next frame and responds once a majority has it. Returns `None` at the end of the client's stream.
    async fn next(&mut self) -> Result<Option<v1::ServerFrame>, Status> {
        let Some(frame) = self.frames.message().await? else { return Ok(None) };
        self.sent += 1;
        for follower in &self.followers {
            follower.frames.send(frame.clone()).await.map_err(|_| Status::unavailable("a member is gone"))?;
        }
        let log = Arc::clone(&self.log);
        let own = writes(&frame).then(|| tokio::task::spawn_blocking(move || append(&log)));
        let sent = self.sent;
        let answered = self.followers.iter_mut().map(|follower| follower.answers(sent).boxed());
        futures::future::select_all(answered).await.0?;
        if let Some(own) = own {
            own.await.map_err(|error| Status::internal(error.to_string()))??;
        }
        let responses = frame.requests.into_iter().map(|request| {
            let answer = match request.operation {
                Some(Operation::OpenSession(_)) => {
                    Answer::SessionOpened(SessionId { height: Height::new(1), index: 0 }.into())
                }
                Some(Operation::CloseSession(_)) => Answer::SessionClosed(v1::Empty {}),
                _ => Answer::Reply(self.reply.clone()),
            };
            v1::Response { id: request.id, result: Some(answer) }
        });
        Ok(Some(v1::ServerFrame { responses: responses.collect() }))
    }
}
