//! Tens of thousands of watchers that are idle or have stopped reading.

use std::ops::Range;

use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt, stream};
use h2::client::SendRequest;
use h2::{Reason, RecvStream};
use lockstep_etcd::pb;
use lockstep_etcd::pb::kv_client::KvClient;
use lockstep_etcd::pb::watch_request::RequestUnion;
use lockstep_types::Genesis;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::{bytes, get, put, put_request};
use crate::admin::metric;
use crate::http2::{begin, framed, take_message};
use crate::service::{Replica, Service, TIMEOUT, eventually};

const WATCHERS: usize = 10_000;
/// The streams of one connection, which is less than the replica allows.
const STREAMS: usize = 200;
/// The bytes that a client accepts on a stream that it does not read.
const WINDOW_BYTES: u32 = 4 << 10;
const MIB: u64 = 1 << 20;

pub async fn start(memory_limit: u64) -> Service {
    let mut service = Service::stopped(1);
    let replica = &mut service.replicas[0];
    replica.ulimit = Some(format!("-d {}", memory_limit >> 10));
    replica.option("--log-level=info");
    replica.start();
    service.bootstrap_with(|genesis| genesis.machine = Genesis::ETCD.to_owned()).await;
    service.leader().await;
    service
}

/// Opens a connection on which a stalled stream does not hold back the others.
async fn connect(replica: &Replica) -> SendRequest<Bytes> {
    let socket = TcpStream::connect(replica.client_address()).await.expect("the port is open");
    socket.set_nodelay(true).expect("set the option");
    let mut client = h2::client::Builder::new();
    client.initial_window_size(WINDOW_BYTES).initial_connection_window_size(16 << 20);
    let (calls, connection) = client.handshake(socket).await.expect("complete the HTTP/2 handshake");
    tokio::spawn(connection);
    calls
}

fn watch(key: &str, start_revision: i64) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: bytes(key), start_revision, ..Default::default() }
}

/// A watch stream that is read only while one of its methods runs.
struct Stream {
    body: RecvStream,
    received: Vec<u8>,
}

impl Stream {
    /// Opens a stream, and waits until its watches exist. A watch that is refused counts as `RESOURCE_EXHAUSTED`.
    async fn open(calls: &SendRequest<Bytes>, watches: &[pb::WatchCreateRequest]) -> Result<Self, Status> {
        let create = |watch| framed(&pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(watch)) });
        let requests = watches.iter().cloned().flat_map(create).collect();
        let response = begin(calls, "/etcdserverpb.Watch/Watch", requests, true).await.0.await.expect("a response");
        if let Some(status) = Status::from_header_map(response.headers()) {
            return Err(status);
        }
        let mut stream = Stream { body: response.into_body(), received: Vec::new() };
        for _ in watches {
            let response = stream.next().await?;
            assert!(response.created, "{response:?}");
            if response.canceled {
                return Err(Status::resource_exhausted(response.cancel_reason));
            }
        }
        Ok(stream)
    }

    /// Returns the next response, or the error that a gRPC client would report.
    async fn next(&mut self) -> Result<pb::WatchResponse, Status> {
        loop {
            if let Some(response) = take_message(&mut self.received) {
                return Ok(response);
            }
            match timeout(TIMEOUT, self.body.data()).await.expect("a response in time") {
                Some(Ok(data)) => {
                    self.received.extend_from_slice(&data);
                    self.body.flow_control().release_capacity(data.len()).expect("the bytes were received");
                }
                Some(Err(error)) if error.reason() == Some(Reason::INTERNAL_ERROR) => return Err(Status::internal("")),
                Some(Err(error)) => panic!("etcd's Go client would not resume after {error}"),
                None => {
                    let trailers = self.body.trailers().await.expect("trailers").expect("trailers");
                    return Err(Status::from_header_map(&trailers).expect("a status"));
                }
            }
        }
    }

    /// Checks that each of the stream's watches gets exactly one event for each of these revisions, in order.
    async fn expect(&mut self, watches: usize, revisions: Range<i64>) {
        let mut next = vec![revisions.start; watches];
        while next.iter().any(|next| *next < revisions.end) {
            let response = self.next().await.expect("the stream continues");
            for event in response.events {
                let next = &mut next[response.watch_id as usize];
                assert_eq!(event.kv.expect("a key").mod_revision, *next);
                *next += 1;
            }
        }
    }
}

/// Opens `count` streams, each with the watches that `watches` returns for its number.
async fn open_many(
    replica: &Replica,
    count: usize,
    watches: impl Fn(usize) -> Vec<pb::WatchCreateRequest>,
) -> (Vec<Stream>, Vec<Status>) {
    const AT_ONCE: usize = 25;
    let (mut open, mut refused) = (Vec::new(), Vec::new());
    let (mut calls, mut on_earlier_connections) = (connect(replica).await, 0);
    for first in (0..count).step_by(AT_ONCE) {
        if open.len() - on_earlier_connections >= STREAMS {
            (calls, on_earlier_connections) = (connect(replica).await, open.len());
        }
        let one = async |number| Stream::open(&calls, &watches(number)).await;
        for result in join_all((first..count.min(first + AT_ONCE)).map(one)).await {
            match result {
                Ok(stream) => open.push(stream),
                Err(status) => refused.push(status),
            }
        }
    }
    (open, refused)
}

async fn until_watches(replica: &Replica, most: u32) {
    let probe = || async { (metric(replica, "lockstep_etcd_watches").await <= most.into()).then_some(()) };
    eventually(&format!("at most {most} watches are left"), probe).await;
}

/// Reads the next event of a watch, and resumes it after each error as etcd's Go client does.
async fn resume(replica: &Replica, mut stream: Result<Stream, Status>, watch: pb::WatchCreateRequest) -> pb::Event {
    let calls = connect(replica).await;
    let resuming = async {
        loop {
            let response = match stream {
                Ok(mut stream) => stream.next().await,
                Err(status) => Err(status),
            };
            match response {
                Ok(response) => return response.events.into_iter().next().expect("an event"),
                Err(status) => assert!(matches!(status.code(), Code::Unavailable | Code::Internal), "{status}"),
            }
            stream = Stream::open(&calls, std::slice::from_ref(&watch)).await;
        }
    };
    timeout(TIMEOUT, resuming).await.expect("the event arrives in time")
}

#[tokio::test]
async fn idle_and_stalled_watchers_disturb_nobody_and_lose_nothing() {
    const STALLED_PER_STREAM: usize = 4;
    const IDLE_PER_STREAM: usize = 100;
    const WRITES: i64 = 200;
    let service = start(2048 * MIB).await;
    let replica = &service.replicas[0];
    let idle_key = |stream: usize, index: usize| format!("idle/{stream}/{index}");
    let idle_watches = |stream| (0..IDLE_PER_STREAM).map(|index| watch(&idle_key(stream, index), 0)).collect();
    let (mut idle, refused) = open_many(replica, WATCHERS / IDLE_PER_STREAM, idle_watches).await;
    assert!(refused.is_empty(), "{refused:?}");
    let busy_watches = |_| vec![watch("busy", 0); STALLED_PER_STREAM];
    let (mut stalled, refused) = open_many(replica, WATCHERS / STALLED_PER_STREAM, busy_watches).await;
    assert!(refused.is_empty(), "{refused:?}");
    let mut reader = Stream::open(&connect(replica).await, &[watch("busy", 0)]).await.expect("a watch");
    assert_eq!(metric(replica, "lockstep_etcd_watch_lag_revisions").await, 0.0);

    // All stalled watchers together are sent 2 GB.
    let (kv, value, revisions) = (KvClient::new(replica.channel()), "v".repeat(1000), 2..2 + WRITES);
    let write = async |_| drop(kv.clone().put(put_request("busy", &value)).await.expect("the put succeeds"));
    tokio::join!(stream::iter(0..WRITES).for_each_concurrent(100, write), reader.expect(1, revisions.clone()));
    // These writes push the events out of the replica's window, so the stalled watchers depend on the store.
    let large = "v".repeat(1_400_000);
    for _ in 0..3 {
        put(replica, "large", &large).await;
    }
    assert!(get(replica, "large").await.is_some_and(|kv| kv.value == large));
    let last = put(replica, &idle_key(7, 0), "").await;
    idle[7].expect(1, last..last + 1).await;

    assert!(metric(replica, "lockstep_etcd_watch_lag_revisions").await > (WRITES / 2) as f64);
    for stream in stalled.iter_mut().step_by(1000) {
        stream.expect(STALLED_PER_STREAM, revisions.clone()).await;
    }
    assert_eq!(metric(replica, "lockstep_etcd_watches").await, (2 * WATCHERS + 1) as f64);
    let held = metric(replica, "lockstep_client_memory_bytes").await as u64;
    eprintln!("clients hold {} MiB; memory peak {} MiB", held / MIB, replica.memory_peak() / MIB);
    assert!(held < 128 * MIB && replica.memory_peak() < 256 * MIB);

    drop((idle, stalled, reader));
    until_watches(replica, 0).await;
}

#[tokio::test]
#[ignore = "slow: tests/run units-long"]
async fn long_case_watchers_beyond_the_memory_are_refused_or_must_resume() {
    const LIMIT: u64 = 256 * MIB;
    let service = start(LIMIT).await;
    let (replica, large) = (&service.replicas[0], "v".repeat(1_000_000));
    for number in 0..9 {
        put(replica, &format!("large/{number}"), &large).await;
    }
    let reader = Stream::open(&connect(replica).await, &[watch("small", 0)]).await;
    let greedy = Stream::open(&connect(replica).await, &vec![watch("idle", 0); 2 * WATCHERS]).await.map(drop);
    let reason = "lockstep: this replica has no memory for more watches";
    assert_eq!(greedy.expect_err("a watch is refused").message(), reason);
    until_watches(replica, 1).await;

    let with_previous = |start| pb::WatchCreateRequest { prev_kv: true, ..watch("large/0", start) };
    let (stalled, refused) = open_many(replica, WATCHERS, |_| vec![with_previous(0)]).await;
    assert!(stalled.len() > 500, "only {} streams were admitted", stalled.len());
    for status in refused {
        assert!(status.code() == Code::Unavailable && status.message().starts_with(reason), "{status}");
    }
    put(replica, "largest", &"v".repeat(1_500_000)).await;

    // This revision exceeds the replica's window, so every watcher reads its megabyte from the store at once.
    let delete = pb::DeleteRangeRequest { key: bytes("large/"), range_end: bytes("large0"), prev_kv: false };
    KvClient::new(replica.channel()).delete_range(delete).await.expect("the delete succeeds");
    let revision = put(replica, "small", "value").await;
    assert!(get(replica, "small").await.is_some());
    reader.expect("a watch").expect(1, revision..revision + 1).await;
    for stream in stalled.into_iter().step_by(200).collect::<Vec<_>>() {
        let event = resume(replica, Ok(stream), with_previous(revision - 1)).await;
        assert!(event.prev_kv.is_some_and(|previous| previous.value == large));
    }
    eprintln!("memory peak {} MiB", replica.memory_peak() / MIB);
    assert!(replica.memory_peak() < LIMIT * 2 / 3);
}

#[tokio::test]
#[ignore = "slow: tests/run units-long"]
async fn long_case_ten_thousand_watch_streams_leave_their_connection_usable() {
    let service = start(2048 * MIB).await;
    let replica = &service.replicas[0];
    let calls = connect(replica).await;
    let open = async |_| Stream::open(&calls, &[watch("key", 0)]).await.expect("a watch");
    let mut streams: Vec<_> = stream::iter(0..WATCHERS).map(open).buffer_unordered(100).collect().await;
    let call = begin(&calls, "/etcdserverpb.KV/Put", framed(&put_request("key", "")).into(), true).await.0;
    timeout(TIMEOUT, call).await.expect("the connection has a free stream").expect("a response");
    join_all(streams.iter_mut().map(|stream| stream.expect(1, 2..3))).await;
}
