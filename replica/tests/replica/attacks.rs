//! Clients and peers that want to take a replica's memory, places and time. One that behaves is served meanwhile, the memory stays
//! bounded, the replica lives, and connections, streams and files are given back afterwards.

use std::future::poll_fn;
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::SendStream;
use h2::client::{ResponseFuture, SendRequest};
use lockstep_types::Outcome;
use lockstep_types::kv::KvRequest;
use lockstep_wire::{Answer, Operation, limits, v1};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tonic::codegen::http;

use crate::admin::metrics;
use crate::bystander::{Bystander, Took};
use crate::service::{PATIENCE, Replica, Service, eventually};
use crate::serving::{Stream, request};

/// What the replica may have at most: large answers and unfinished messages have 128 MiB each, and all else has the rest.
const MEMORY_MAX: u64 = 320 << 20;
/// Connections that the replica takes, on each port.
const CONNECTIONS: usize = 200;
/// How many times longer than in peace half of the writes may take. The attackers need the same processors.
const SLOWER: u32 = 20;
/// What counts as quick on a busy machine.
const QUICK: Duration = Duration::from_millis(50);
/// What no single write may take there: the median does not see a replica that stands still once.
const STALL: Duration = Duration::from_secs(10);
/// A value that is nearly as large as they may be.
const LARGE: usize = 1_000_000;
/// Bytes of a message that are said at a time.
const PART: usize = 60_000;
/// Bytes that are said on a call that never ends.
const LONG: usize = 100 * PART;

/// What an HTTP/2 client says first.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const CONTINUATION: u8 = 9;
/// Flags of frames.
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// A frame of HTTP/2.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("small").to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// The headers of a call, as HPACK spells them without a table.
fn headers(path: &str) -> Vec<u8> {
    let length = u8::try_from(path.len()).expect("short");
    [&[0x83, 0x86, 0x04, length][..], path.as_bytes(), b"\x0f\x10\x10application/grpc"].concat()
}

/// A message as gRPC frames it.
pub fn framed(message: &impl Message) -> Vec<u8> {
    let length = u32::try_from(message.encoded_len()).expect("small").to_be_bytes();
    [&[0][..], &length, &message.encode_to_vec()].concat()
}

/// Connections that say so much and nothing more.
async fn connections_that_say(what: &'static [u8], address: String, count: usize) -> Vec<TcpStream> {
    let mut held = Vec::new();
    for _ in 0..count {
        let mut stream = TcpStream::connect(&address).await.expect("it listens");
        // One too many is closed at once.
        let _ = stream.write_all(what).await;
        held.push(stream);
    }
    held
}

/// Frames that are too long, cut short, too many, or make no sense. Nobody reads the answers.
async fn frames_that_make_no_sense(address: String) -> Vec<TcpStream> {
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
        let mut stream = TcpStream::connect(&address).await.expect("it listens");
        let sent = async { stream.write_all(PREFACE).await.and(stream.write_all(&bytes).await) };
        // It may close the connection before it has all, or read no more of it.
        let _ = timeout(Duration::from_secs(1), sent).await;
        held.push(stream);
    }
    held
}

/// Calls that are taken back as soon as they are made, as fast as it goes.
async fn calls_taken_back(address: String, path: &'static str, message: Vec<u8>) {
    let ended = Instant::now() + Duration::from_secs(2);
    while Instant::now() < ended {
        let mut stream = TcpStream::connect(&address).await.expect("it listens");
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

/// A connection whose client takes so many bytes of each answer.
async fn connect(address: &str, window: u32) -> SendRequest<Bytes> {
    let stream = TcpStream::connect(address).await.expect("it listens");
    let mut client = h2::client::Builder::new();
    let (calls, connection) = client.initial_window_size(window).handshake(stream).await.expect("it speaks HTTP/2");
    tokio::spawn(connection);
    calls
}

/// A call that has begun, and what may still be said.
type Call = (ResponseFuture, SendStream<Bytes>);

/// Begins a call with these bytes.
async fn begin(calls: &SendRequest<Bytes>, path: &str, bytes: Bytes, ends: bool) -> Call {
    let request = http::Request::post(format!("http://replica{path}")).header("content-type", "application/grpc");
    let request = request.header("te", "trailers").body(()).expect("a request");
    let mut calls = calls.clone().ready().await.expect("the connection is up");
    let (answer, mut body) = calls.send_request(request, false).expect("a new stream");
    body.send_data(bytes, ends).expect("a new stream");
    (answer, body)
}

/// A small request with a large answer.
fn read_of_large() -> Operation {
    Operation::Read { body: KvRequest::Get { key: "large".into() }.encode() }
}

/// A large request that leaves nothing behind in log or state.
fn large_request() -> Operation {
    let put = KvRequest::Put { key: "other".into(), value: vec![7; LARGE].into() };
    Operation::Read { body: put.encode() }
}

/// Reads of a large value, on calls of their own, whose answers are never taken.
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

/// The same on one stream.
async fn stream_never_read(stream: Stream) -> Stream {
    stream.send((0..1_000).map(|id| request(id, read_of_large())).collect()).await;
    sleep(Duration::from_secs(1)).await;
    stream
}

/// Streams without a free place, each with another frame of some megabytes.
async fn frames_that_wait(streams: Vec<Stream>) -> Vec<Stream> {
    for stream in &streams {
        stream.send((0..1_024).map(|id| request(id, read_of_large())).collect()).await;
    }
    sleep(Duration::from_secs(1)).await;
    for stream in &streams {
        stream.send((0..7).map(|id| request(2_000 + id, large_request())).collect()).await;
    }
    sleep(Duration::from_secs(1)).await;
    streams
}

/// Messages of 8 MB that never end.
async fn messages_never_ended(address: String, path: &'static str) -> Vec<Call> {
    let head = Bytes::from([&[0][..], &8_000_000_u32.to_be_bytes()].concat());
    long_calls(connect(&address, 65_535).await, path, head).await
}

/// Calls that say `head` and [`LONG`] bytes more, each as long as it is listened to, and never end.
async fn long_calls(calls: SendRequest<Bytes>, path: &str, head: Bytes) -> Vec<Call> {
    let mut held = Vec::new();
    for _ in 0..80 {
        let (answer, mut body) = begin(&calls, path, head.clone(), false).await;
        let mut said = 0;
        while said < LONG && timeout(Duration::from_secs(1), say(&mut body)).await.unwrap_or(false) {
            said += PART;
        }
        held.push((answer, body));
    }
    held
}

/// Says some more as soon as there is room. False if the call has ended.
async fn say(body: &mut SendStream<Bytes>) -> bool {
    body.reserve_capacity(PART);
    while body.capacity() < PART {
        match poll_fn(|cx| body.poll_capacity(cx)).await {
            Some(Ok(_)) => {}
            Some(Err(_)) | None => return false,
        }
    }
    body.send_data(Bytes::from_static(&[7; PART]), false).is_ok()
}

/// What the metrics page says of this one.
async fn metric(replica: &Replica, name: &str) -> f64 {
    let page = metrics(replica).await;
    let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("no {name} in\n{page}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_under_attack_serves_on_in_bounded_memory_and_gives_all_back() {
    // A busy machine is to be no reason for another leader.
    let mut service = with_large_value(3, &[&format!("--max-connections={CONNECTIONS}"), "--election-ms=5000"]).await;
    let leader = service.leader().await;
    let replica = &service.replicas[leader];
    let (clients, peers) = (replica.client_address(), replica.peer_address());
    let bystander = Bystander::of(replica);
    let (calm, ()) = bystander.writes_during(sleep(Duration::from_secs(1))).await;
    let files = metric(replica, "process_open_fds").await;
    let mut seen = Vec::new();
    let mut check = |attack: &str, took: Took, memory_max: u64| {
        seen.push(format!("{attack}: {took}, memory peak {} MiB", replica.memory_peak() >> 20));
        assert!(took.median <= SLOWER * calm.median.max(QUICK), "in peace {calm}; {seen:#?}");
        assert!(took.longest <= STALL, "a write took {:?}; {seen:#?}", took.longest);
        assert!(replica.memory_peak() <= memory_max, "{seen:#?}");
    };

    // They begin to speak, and are waited for to the end.
    let mut hesitant = connections_that_say(b"PRI", clients.clone(), 20).await;
    hesitant.extend(connections_that_say(b"PRI", peers.clone(), 20).await);
    for address in [&clients, &peers] {
        let silent = connections_that_say(b"", address.clone(), CONNECTIONS + 50);
        let (took, silent) = bystander.writes_during(silent).await;
        check("connections that say nothing", took, MEMORY_MAX);
        drop(silent);
        let nonsense = frames_that_make_no_sense(address.clone());
        let (took, nonsense) = bystander.writes_during(nonsense).await;
        check("frames that make no sense", took, MEMORY_MAX);
        drop(nonsense);
        eventually("the places are free again", || async {
            (metric(replica, "lockstep_client_connections").await < 30.0).then_some(())
        })
        .await;
    }
    assert!(metric(replica, "lockstep_client_connections_refused_total").await > 0.0, "there were too many");

    let get = framed(&v1::GetRequest { key: "large".into() });
    let hello = framed(&v1::PeerFrame::default());
    let (took, ()) = bystander.writes_during(calls_taken_back(clients.clone(), "/lockstep.v1.KeyValue/Get", get)).await;
    check("calls taken back", took, MEMORY_MAX);
    let (took, ()) =
        bystander.writes_during(calls_taken_back(peers.clone(), "/lockstep.v1.Peer/Exchange", hello)).await;
    check("streams of peers taken back", took, MEMORY_MAX);

    let (took, unread) = bystander.writes_during(calls_never_read(clients.clone())).await;
    check("calls whose answers are never read", took, MEMORY_MAX);
    drop(unread);
    let (took, stream) = bystander.writes_during(stream_never_read(Stream::open(replica).await)).await;
    check("a stream whose answers are never read", took, MEMORY_MAX);
    drop(stream);
    let (took, begun) = bystander.writes_during(messages_never_ended(clients, "/lockstep.v1.Client/Exchange")).await;
    check("messages of clients that never end", took, MEMORY_MAX);
    drop(begun);
    let (took, said) = bystander.writes_during(messages_never_ended(peers, "/lockstep.v1.Peer/Exchange")).await;
    check("messages of peers that never end", took, MEMORY_MAX);
    drop(said);
    let mut streams = Vec::new();
    for _ in 0..60 {
        streams.push(Stream::open(replica).await);
    }
    // These all speak at once, and HTTP/2 takes a window of each before anybody counts. They come last: a peak never falls.
    let windows = streams.len() as u64 * u64::from(limits::STREAM_WINDOW_BYTES);
    let (took, streams) = bystander.writes_during(frames_that_wait(streams)).await;
    check("frames that wait", took, MEMORY_MAX + windows);
    drop(streams);

    for stream in &mut hesitant {
        let ended = timeout(PATIENCE, stream.read_to_end(&mut Vec::new())).await;
        assert!(ended.is_ok(), "a connection that said three letters keeps its place");
    }
    eventually("all is given back", || async {
        let alone = metric(replica, "lockstep_client_connections").await <= 2.0;
        let idle = metric(replica, "lockstep_client_streams").await == 0.0;
        (alone && idle && metric(replica, "process_open_fds").await <= files + 5.0).then_some(())
    })
    .await;
    let value = replica.get("large").await.expect("somebody leads").expect("it was put");
    assert_eq!(value.len(), LARGE, "large answers and requests are taken again");
    replica.put("large", &value).await.expect("somebody leads");
    assert_eq!(replica.up().await.boot, 1, "it was never started again");
    eprintln!("in peace {calm}; {seen:#?}");
}

/// So many replicas that have a large value.
async fn with_large_value(replicas: usize, options: &[&str]) -> Service {
    let mut service = Service::stopped(replicas);
    for replica in &mut service.replicas {
        options.iter().for_each(|option| replica.option(option));
        replica.start();
    }
    service.give_birth().await;
    service.leader().await;
    service.replicas[0].put("large", &"v".repeat(LARGE)).await.expect("somebody leads");
    service
}

#[tokio::test]
async fn answers_that_are_begun_and_never_read_count_as_untaken() {
    let service = with_large_value(1, &[]).await;
    let replica = &service.replicas[0];
    let get = Bytes::from(framed(&v1::GetRequest { key: "large".into() }));
    let mut held = Vec::new();
    for _ in 0..3 {
        let calls = connect(&replica.client_address(), 0).await;
        for _ in 0..150 {
            // One after the other: none waits anywhere but in HTTP/2.
            let (answer, _) = begin(&calls, "/lockstep.v1.KeyValue/Get", get.clone(), true).await;
            held.push(answer.await.expect("it begins to answer, or refuses"));
        }
    }
    assert!(replica.memory_peak() <= MEMORY_MAX, "{} MiB", replica.memory_peak() >> 20);
    replica.put("key", "value").await.expect("small answers go on");
    drop(held);
    eventually("large answers are given again", || async { replica.get("large").await.ok() }).await;
}

#[tokio::test]
async fn idle_streams_keep_nothing_of_their_largest_frames() {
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
    assert!(each < LARGE as u64 / 2, "{each} bytes for each");
}

/// The beginning of a message that ends with a field of [`LONG`] bytes.
fn with_long_field(message: &impl Message, field: u32) -> Bytes {
    let mut bytes = message.encode_to_vec();
    encode_key(field, WireType::LengthDelimited, &mut bytes);
    encode_varint(LONG as u64, &mut bytes);
    let length = u32::try_from(bytes.len() + LONG).expect("small").to_be_bytes();
    [&[0][..], &length, &bytes].concat().into()
}

#[tokio::test]
async fn whole_messages_of_calls_that_never_end_count_as_unfinished() {
    const VALUE: u32 = 2;
    let service = with_large_value(1, &[]).await;
    let replica = &service.replicas[0];
    let calls = connect(&replica.client_address(), 65_535).await;
    let put = with_long_field(&v1::PutRequest::default(), VALUE);
    let _held = long_calls(calls, "/lockstep.v1.KeyValue/Put", put).await;
    assert!(replica.memory_peak() <= MEMORY_MAX, "{} MiB", replica.memory_peak() >> 20);
}

#[tokio::test]
async fn frames_that_wait_count_with_their_unknown_fields() {
    const UNKNOWN: u32 = 99;
    let service = with_large_value(1, &["--max-stream-requests=576"]).await;
    let replica = &service.replicas[0];
    let calls = connect(&replica.client_address(), 0).await;
    let read = || Operation::Read { body: KvRequest::Get { key: "none".into() }.encode() };
    let frame = |count| v1::ClientFrame { requests: (0..count).map(|id| request(id, read())).collect() };
    // HTTP/2 takes the answers to the first one, and no more.
    let head = [&framed(&frame(1))[..], &with_long_field(&frame(1_000), UNKNOWN)].concat();
    let _held = long_calls(calls, "/lockstep.v1.Client/Exchange", head.into()).await;
    assert!(replica.memory_peak() <= MEMORY_MAX, "{} MiB", replica.memory_peak() >> 20);
}

#[tokio::test]
async fn large_questions_to_reflection_and_health_are_refused() {
    let service = with_large_value(1, &[]).await;
    let calls = connect(&service.replicas[0].client_address(), 1 << 20).await;
    // The first field of both is a name.
    let question = Bytes::from(framed(&"n".repeat(PART)));
    for path in ["/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", "/grpc.health.v1.Health/Check"] {
        let (answer, _body) = begin(&calls, path, question.clone(), true).await;
        let (head, mut body) = answer.await.expect("it answers").into_parts();
        assert!(!matches!(body.data().await, Some(Ok(_))), "{path}");
        let end = body.trailers().await.ok().flatten().unwrap_or(head.headers);
        let code = tonic::Status::from_header_map(&end).expect("a status").code();
        // Read, it would be invalid or not found. Reflection ends without a word what it does not read.
        assert!(matches!(code, tonic::Code::OutOfRange | tonic::Code::Ok), "{path}: {code:?}");
    }
}
