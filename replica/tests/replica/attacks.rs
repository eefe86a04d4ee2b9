//! Tests with clients and peers that try to exhaust a replica's memory, connections and CPU time. The replica must keep
//! serving a well-behaved client in bounded memory, and must release connections, streams and files afterwards.

use std::cell::Cell;
use std::future::poll_fn;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt;
use h2::SendStream;
use h2::client::SendRequest;
use lockstep_types::Outcome;
use lockstep_types::kv::KvRequest;
use lockstep_wire::{Answer, Operation, v1};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::admin::metric;
use crate::bystander::{Bystander, Latency};
use crate::http2::{
    CONTINUATION, Call, DATA, END_HEADERS, END_STREAM, HEADERS, PING, PREFACE, RESET, SETTINGS, begin, connect, frame,
    framed, headers, idle_connections,
};
use crate::service::{Replica, Service, TIMEOUT, eventually};
use crate::serving::{Stream, request};

/// The memory limit of the replica: 128 MiB for unread responses, 128 MiB for requests, and 64 MiB for the
/// rest.
const MEMORY_MAX: u64 = 320 << 20;
/// The same for an attack that also fills the pools of calls (96 MiB) and of pending requests (32 MiB).
const MEMORY_MAX_OF_ALL_POOLS: u64 = MEMORY_MAX + (128 << 20);
/// The connection limit of each port.
const CONNECTIONS: usize = 200;
/// The factor by which an attack may slow the median write. The attackers compete for the same CPUs.
const SLOWER: u32 = 20;
/// The lower bound of the baseline latency, to allow for a busy machine.
const QUICK: Duration = Duration::from_millis(50);
/// The limit for any single write. The median alone would not reveal one long stall.
const STALL: Duration = Duration::from_secs(10);
/// The size of a value that is close to the limit.
const LARGE: usize = 1_000_000;
/// The bytes of a message that are sent at a time.
const PART: usize = 60_000;
/// The bytes that are sent on a call that never ends.
const LONG: usize = 100 * PART;

/// Sends oversized, truncated, excessive and malformed HTTP/2 frames without reading the responses.
async fn malformed_frames(address: String) -> Vec<TcpStream> {
    let too_long = [&[0xff, 0xff, 0xff, DATA, 0, 0, 0, 0, 1][..], &[7; 40_000]].concat();
    let cut_short = frame(HEADERS, END_HEADERS, 1, &headers("/lockstep.v1.KeyValue/Get"))[..20].to_vec();
    let endless_headers = [frame(HEADERS, 0, 1, &headers("/x")), frame(CONTINUATION, 0, 1, &[0; 16_000]).repeat(500)];
    let no_headers = frame(HEADERS, END_HEADERS, 1, &[0xff; 5_000]);
    let from_nowhere = frame(DATA, END_STREAM, 77, &[7; 5_000]);
    let mut held = Vec::new();
    for bytes in [
        too_long,
        cut_short,
        endless_headers.concat(),
        no_headers,
        from_nowhere,
        frame(PING, 0, 0, &[7; 8]).repeat(100_000),
        frame(SETTINGS, 0, 0, &[]).repeat(100_000),
    ] {
        let mut stream = TcpStream::connect(&address).await.expect("the port is open");
        let sent = async { stream.write_all(PREFACE).await.and(stream.write_all(&bytes).await) };
        // The replica may close the connection early or stop reading it.
        let _ = timeout(Duration::from_secs(1), sent).await;
        held.push(stream);
    }
    held
}

/// Starts calls and resets them immediately, as fast as possible (an HTTP/2 rapid reset attack).
async fn reset_calls(address: String, path: &'static str, message: Vec<u8>) {
    let ended = Instant::now() + Duration::from_secs(2);
    while Instant::now() < ended {
        let mut stream = TcpStream::connect(&address).await.expect("the port is open");
        let mut next = 1;
        let mut sent = stream.write_all(PREFACE).await;
        while sent.is_ok() && Instant::now() < ended {
            let calls: Vec<u8> = (next..next + 200)
                .step_by(2)
                .flat_map(|id| {
                    let call = frame(HEADERS, END_HEADERS, id, &headers(path));
                    [call, frame(DATA, END_STREAM, id, &message), frame(RESET, 0, id, &8_u32.to_be_bytes())].concat()
                })
                .collect();
            next += 200;
            sent = timeout(Duration::from_secs(1), stream.write_all(&calls)).await.unwrap_or(Ok(()));
        }
    }
}

/// Returns a small request with a large response.
fn read_of_large() -> Operation {
    Operation::Read { body: KvRequest::Get { key: "large".into() }.encode() }
}

/// Returns a large request that changes neither the log nor the state.
fn large_request() -> Operation {
    let put = KvRequest::Put { key: "other".into(), value: vec![7; LARGE].into() };
    Operation::Read { body: put.encode() }
}

/// Reads a large value in many unary calls and never consumes the responses.
async fn calls_never_read(address: String) -> Vec<Call> {
    let get = Bytes::from(framed(&v1::GetRequest { key: "large".into() }));
    let calls = connect(&address, 0).await;
    let mut held = Vec::new();
    for _ in 0..100 {
        held.push(begin(&calls, "/lockstep.v1.KeyValue/Get", get.clone(), true).await);
    }
    sleep(Duration::from_secs(1)).await;
    held
}

/// Reads a large value many times on one stream and never consumes the responses.
async fn stream_never_read(stream: Stream) -> Stream {
    stream.send((0..1_000).map(|id| request(id, read_of_large())).collect()).await;
    sleep(Duration::from_secs(1)).await;
    stream
}

/// Brings each stream to its request limit, then sends it another frame of several megabytes.
async fn blocked_frames(streams: Vec<Stream>) -> Vec<Stream> {
    for stream in &streams {
        stream.send((0..1_024).map(|id| request(id, read_of_large())).collect()).await;
    }
    sleep(Duration::from_secs(1)).await;
    for stream in &streams {
        let requests = (0..7).map(|id| request(2_000 + id, large_request())).collect();
        // The replica may have ended the stream.
        let _ = stream.frames.send(v1::ClientFrame { requests }).await;
    }
    streams
}

/// Waits until the memory of clients has passed its peak, because the replica has ended the streams that stall.
async fn peak_has_passed(replica: &Replica) {
    let highest = Cell::new(0.0_f64);
    eventually("the replica takes its memory back", || async {
        let held = metric(replica, "lockstep_client_memory_bytes").await;
        highest.set(held.max(highest.get()));
        (highest.get() > 200e6 && held < 0.75 * highest.get()).then_some(())
    })
    .await;
}

/// Starts messages of 8 MB and never finishes them.
async fn partial_messages(address: String, path: &'static str) -> Vec<Call> {
    let head = Bytes::from([&[0][..], &8_000_000_u32.to_be_bytes()].concat());
    long_calls(connect(&address, 65_535).await, path, head).await
}

/// Starts calls that send `head` and up to [`LONG`] more bytes, for as long as the replica reads, and never end.
async fn long_calls(calls: SendRequest<Bytes>, path: &str, head: Bytes) -> Vec<Call> {
    let calls = &calls;
    let head = &head;
    let one = |_| async move {
        let (answer, mut body) = begin(calls, path, head.clone(), false).await;
        let mut sent = 0;
        while sent < LONG && timeout(Duration::from_secs(1), send_part(&mut body)).await.unwrap_or(false) {
            sent += PART;
        }
        (answer, body)
    };
    futures::future::join_all((0..80).map(one)).await
}

/// Sends [`PART`] bytes once flow control allows it. Returns false if the call has ended.
async fn send_part(body: &mut SendStream<Bytes>) -> bool {
    body.reserve_capacity(PART);
    while body.capacity() < PART {
        match poll_fn(|cx| body.poll_capacity(cx)).await {
            Some(Ok(_)) => {}
            Some(Err(_)) | None => return false,
        }
    }
    body.send_data(Bytes::from_static(&[7; PART]), false).is_ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "measures latencies, so it runs alone: tests/run attacks"]
async fn replica_serves_in_bounded_memory_under_attack() {
    // The long election timeout keeps a busy machine from causing a leader change. So does the log level, because
    // tracing tens of thousands of requests in a debug build blocks the core thread for seconds.
    let options = [&format!("--max-connections={CONNECTIONS}"), "--election-ms=5000", "--log-level=info"];
    let mut service = with_large_value(3, &options).await;
    let leader = service.leader().await;
    let replica = &service.replicas[leader];
    let (clients, peers) = (replica.client_address(), replica.peer_address());
    let bystander = Bystander::of(replica);
    let (baseline, ()) = bystander.writes_during(sleep(Duration::from_secs(1))).await;
    let files = metric(replica, "process_open_fds").await;
    let mut results = Vec::new();
    let memory_max = Cell::new(MEMORY_MAX);
    let mut check = |attack: &str, took: Latency| {
        results.push(format!("{attack}: {took}, memory peak {} MiB", replica.memory_peak() >> 20));
        assert!(took.median <= SLOWER * baseline.median.max(QUICK), "baseline {baseline}; {results:#?}");
        assert!(took.longest <= STALL, "a write took {:?}; {results:#?}", took.longest);
        assert!(replica.memory_peak() <= memory_max.get(), "{results:#?}");
    };

    // These connections send part of the preface. The end of the test checks that they time out.
    let mut half_open = idle_connections(b"PRI", clients.clone(), 20).await;
    half_open.extend(idle_connections(b"PRI", peers.clone(), 20).await);
    for address in [&clients, &peers] {
        let silent = idle_connections(b"", address.clone(), CONNECTIONS + 50);
        let (took, silent) = bystander.writes_during(silent).await;
        check("silent connections", took);
        drop(silent);
        let malformed = malformed_frames(address.clone());
        let (took, malformed) = bystander.writes_during(malformed).await;
        check("malformed frames", took);
        drop(malformed);
        eventually("the connections are released", || async {
            (metric(replica, "lockstep_client_connections").await < 30.0).then_some(())
        })
        .await;
    }
    assert!(metric(replica, "lockstep_client_connections_refused_total").await > 0.0, "the limit was reached");

    let get = framed(&v1::GetRequest { key: "large".into() });
    let hello = framed(&v1::PeerFrame::default());
    let (took, ()) = bystander.writes_during(reset_calls(clients.clone(), "/lockstep.v1.KeyValue/Get", get)).await;
    check("reset calls", took);
    let (took, ()) = bystander.writes_during(reset_calls(peers.clone(), "/lockstep.v1.Peer/Exchange", hello)).await;
    check("reset peer streams", took);

    let (took, unread) = bystander.writes_during(calls_never_read(clients.clone())).await;
    check("calls with unread responses", took);
    drop(unread);
    let (took, stream) = bystander.writes_during(stream_never_read(Stream::open(replica).await)).await;
    check("a stream with unread responses", took);
    drop(stream);
    let (took, begun) = bystander.writes_during(partial_messages(clients, "/lockstep.v1.Client/Exchange")).await;
    check("partial client messages", took);
    drop(begun);
    let (took, sent) = bystander.writes_during(partial_messages(peers, "/lockstep.v1.Peer/Exchange")).await;
    check("partial peer messages", took);
    drop(sent);
    let mut streams = Vec::new();
    for _ in 0..60 {
        streams.push(Stream::open(replica).await);
    }
    memory_max.set(MEMORY_MAX_OF_ALL_POOLS);
    let (end, ended) = oneshot::channel();
    let attack = bystander.writes_during(async { tokio::join!(blocked_frames(streams), ended).0 });
    let ((took, streams), _) = tokio::join!(attack, peak_has_passed(replica).map(|()| end.send(())));
    check("blocked frames", took);
    drop(streams);

    for stream in &mut half_open {
        let ended = timeout(TIMEOUT, stream.read_to_end(&mut Vec::new())).await;
        assert!(ended.is_ok(), "a connection with a partial preface stayed open");
    }
    eventually("all resources are released", || async {
        let alone = metric(replica, "lockstep_client_connections").await <= 2.0;
        let idle = metric(replica, "lockstep_client_streams").await == 0.0;
        (alone && idle && metric(replica, "process_open_fds").await <= files + 5.0).then_some(())
    })
    .await;
    // The replica may still be working off the requests of the closed streams.
    let value = eventually("large responses work again", || async { replica.get("large").await.ok()? }).await;
    assert_eq!(value.len(), LARGE);
    eventually("large requests work again", || async { replica.put("large", &value).await.ok() }).await;
    assert_eq!(replica.up().await.boot, 1, "the replica never restarted");
    eprintln!("baseline {baseline}; {results:#?}");
}

/// Starts a service that stores a large value under the key `large`.
pub async fn with_large_value(replicas: usize, options: &[&str]) -> Service {
    let mut service = Service::stopped(replicas);
    for replica in &mut service.replicas {
        options.iter().for_each(|option| replica.option(option));
        replica.option(&format!("--client-memory-bytes={}", 512 << 20));
        replica.start();
    }
    service.bootstrap().await;
    service.leader().await;
    service.replicas[0].put("large", &"v".repeat(LARGE)).await.expect("a quorum is up");
    service
}

#[tokio::test]
async fn responses_buffered_in_http2_count_against_budget() {
    let service = with_large_value(1, &[]).await;
    let replica = &service.replicas[0];
    let get = Bytes::from(framed(&v1::GetRequest { key: "large".into() }));
    let mut held = Vec::new();
    for _ in 0..3 {
        let calls = connect(&replica.client_address(), 0).await;
        for _ in 0..150 {
            held.push(begin(&calls, "/lockstep.v1.KeyValue/Get", get.clone(), true).await);
        }
    }
    let is_filled = || async { (metric(replica, "lockstep_client_memory_bytes").await > 80e6).then_some(()) };
    eventually("the responses have taken their share", is_filled).await;
    assert!(replica.get("large").await.expect("another client has room").is_some());
    assert!(replica.memory_peak() <= MEMORY_MAX, "{} MiB", replica.memory_peak() >> 20);
    replica.put("key", "value").await.expect("small responses still work");
    drop(held);
    eventually("large responses work again", || async { replica.get("large").await.ok() }).await;
}

#[tokio::test]
async fn idle_streams_do_not_retain_large_buffers() {
    let service = with_large_value(1, &[]).await;
    let replica = &service.replicas[0];
    let before = replica.memory_peak();
    let mut idle = Vec::new();
    for _ in 0..100 {
        let mut stream = Stream::open(replica).await;
        stream.ask(request(1, large_request())).await;
        let answer = stream.ask(request(2, read_of_large())).await;
        assert!(matches!(answer, Answer::Outcome(Outcome::Replied { reply }) if reply.len() > LARGE));
        idle.push(stream);
    }
    let each = (replica.memory_peak() - before) / idle.len() as u64;
    assert!(each < LARGE as u64 / 2, "{each} bytes per stream");
}

/// Encodes the start of a message whose last field has [`LONG`] bytes.
fn with_long_field(message: &impl Message, field: u32) -> Bytes {
    let mut bytes = message.encode_to_vec();
    encode_key(field, WireType::LengthDelimited, &mut bytes);
    encode_varint(LONG as u64, &mut bytes);
    let length = u32::try_from(bytes.len() + LONG).expect("the length fits in u32").to_be_bytes();
    [&[0][..], &length, &bytes].concat().into()
}

#[tokio::test]
async fn unary_calls_that_never_end_count_against_budget() {
    const VALUE: u32 = 2;
    let service = with_large_value(1, &[]).await;
    let replica = &service.replicas[0];
    let calls = connect(&replica.client_address(), 65_535).await;
    let put = with_long_field(&v1::PutRequest::default(), VALUE);
    let _held = long_calls(calls, "/lockstep.v1.KeyValue/Put", put).await;
    assert!(replica.memory_peak() <= MEMORY_MAX, "{} MiB", replica.memory_peak() >> 20);
}

#[tokio::test]
async fn blocked_frames_are_charged_for_unknown_fields() {
    const UNKNOWN: u32 = 99;
    let service = with_large_value(1, &["--max-stream-requests=576"]).await;
    let replica = &service.replicas[0];
    let calls = connect(&replica.client_address(), 0).await;
    let read = || Operation::Read { body: KvRequest::Get { key: "none".into() }.encode() };
    let frame = |count| v1::ClientFrame { requests: (0..count).map(|id| request(id, read())).collect() };
    // HTTP/2 buffers the response to the first frame and then accepts no more.
    let head = [&framed(&frame(1))[..], &with_long_field(&frame(1_000), UNKNOWN)].concat();
    let _held = long_calls(calls, "/lockstep.v1.Client/Exchange", head.into()).await;
    assert!(replica.memory_peak() <= MEMORY_MAX, "{} MiB", replica.memory_peak() >> 20);
}

#[tokio::test]
async fn large_reflection_and_health_requests_are_refused() {
    let service = with_large_value(1, &[]).await;
    let calls = connect(&service.replicas[0].client_address(), 1 << 20).await;
    // The first field of both requests is a name.
    let oversized = Bytes::from(framed(&"n".repeat(PART)));
    for path in ["/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", "/grpc.health.v1.Health/Check"] {
        let (answer, _body) = begin(&calls, path, oversized.clone(), true).await;
        let (head, mut body) = answer.await.expect("response headers arrive").into_parts();
        assert!(!matches!(body.data().await, Some(Ok(_))), "{path}");
        let end = body.trailers().await.ok().flatten().unwrap_or(head.headers);
        let code = tonic::Status::from_header_map(&end).expect("a status").code();
        // A decoded request would yield `InvalidArgument` or `NotFound`. Reflection ends the stream with `Ok` when it
        // cannot read a request.
        assert!(matches!(code, tonic::Code::OutOfRange | tonic::Code::Ok), "{path}: {code:?}");
    }
}
