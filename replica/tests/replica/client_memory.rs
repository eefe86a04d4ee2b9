//! Tests that all clients together stay within their share of a replica's memory limit.

use bytes::Bytes;
use futures::future::join_all;
use lockstep_types::kv::KvRequest;
use lockstep_wire::v1::key_value_client::KeyValueClient;
use lockstep_wire::{ConnectionLimitSource, Operation, v1};
use tonic::transport::Endpoint;

use crate::admin::metric;
use crate::http2::{
    DATA, END_HEADERS, END_STREAM, Frames, GO_AWAY, HEADERS, PREFACE, RESET, SETTINGS, begin, connect, frame, framed,
    headers, unary,
};
use crate::service::{Replica, Service, eventually};
use crate::serving::request;

const LIMIT: u64 = 256 << 20;
const GET: &str = "/lockstep.v1.KeyValue/Get";
const EXCHANGE: &str = "/lockstep.v1.Client/Exchange";

/// Starts a replica with a memory limit, and stores a large value and a small one.
async fn start() -> Service {
    let mut service = Service::stopped(1);
    let replica = &mut service.replicas[0];
    replica.ulimit = Some(format!("-d {}", LIMIT >> 10));
    replica.option("--log-level=info");
    replica.start();
    service.bootstrap().await;
    service.leader().await;
    for (key, bytes) in [("large", 1_000_000), ("small", 1_000)] {
        service.replicas[0].put(key, &"v".repeat(bytes)).await.expect("the single voter serves");
    }
    service
}

/// Encodes a stream that sends `bytes` and does not end.
fn open_stream(id: u32, path: &str, bytes: &[u8]) -> Vec<u8> {
    let data = bytes.chunks(16 << 10).flat_map(|chunk| frame(DATA, 0, id, chunk));
    frame(HEADERS, END_HEADERS, id, &headers(path)).into_iter().chain(data).collect()
}

/// Sends the same frames on many connections whose flow-control window is closed.
async fn hold(replica: &Replica, frames: &[u8]) -> Vec<Frames> {
    let one = async |_| {
        let mut connection = Frames::open(&replica.client_address(), 0).await;
        connection.send_unless_closed(frames).await;
        connection
    };
    join_all((0..60).map(one)).await
}

#[tokio::test]
async fn clients_that_hold_memory_leave_the_replica_serving() {
    let service = start().await;
    let replica = &service.replicas[0];
    let read = |id| request(id, Operation::Read { body: KvRequest::Get { key: "small".into() }.encode() });
    let reads = framed(&v1::ClientFrame { requests: (0..1024).map(read).collect() });
    let calls = |encode: &dyn Fn(u32) -> Vec<u8>| (1..128).step_by(2).flat_map(encode).collect::<Vec<u8>>();
    let partial = framed(&v1::PutRequest { key: "key".into(), value: vec![7; 60_000].into() });
    for (name, frames) in [
        ("streams under backpressure", open_stream(1, EXCHANGE, &reads.repeat(20))),
        ("unread responses", calls(&|id| unary(id, GET, &v1::GetRequest { key: "large".into() }))),
        ("small partial requests", calls(&|id| open_stream(id, "/lockstep.v1.KeyValue/Put", &partial[..50_000]))),
        ("idle streams", calls(&|id| open_stream(id, EXCHANGE, &[]))),
    ] {
        let held = hold(replica, &frames).await;
        replica.put("key", "value").await.unwrap_or_else(|error| panic!("{name}: {error}"));
        assert!(replica.memory_peak() < LIMIT / 2, "{name}: {} MiB", replica.memory_peak() >> 20);
        eprintln!("{name}: memory peak {} MiB", replica.memory_peak() >> 20);
        drop(held);
        let is_free = || async { (metric(replica, "lockstep_client_memory_bytes").await == 0.0).then_some(()) };
        eventually("the memory is released", is_free).await;
    }
    let connections = replica.status_report().await.and_then(|report| report.connections).expect("a status");
    assert_eq!((connections.limit, connections.limit_source), (512, ConnectionLimitSource::Memory));
}

#[tokio::test]
async fn unread_responses_are_cancelled_when_others_need_the_memory() {
    let service = start().await;
    let replica = &service.replicas[0];
    let get = Bytes::from(framed(&v1::GetRequest { key: "large".into() }));
    let mut unread = Vec::new();
    // These responses exceed the memory for them.
    for _ in 0..25 {
        let calls = connect(&replica.client_address(), 0).await;
        let answer = begin(&calls, GET, get.clone(), true).await.0.await.expect("response headers arrive");
        assert!(tonic::Status::from_header_map(answer.headers()).is_none(), "{answer:?}");
        unread.push(answer.into_body());
    }
    let (ended, ..) = futures::future::select_all(unread.iter_mut().map(|body| Box::pin(body.data()))).await;
    assert_eq!(ended.expect("an error").expect_err("the window is closed").reason(), Some(h2::Reason::CANCEL));
}

#[tokio::test]
async fn replies_to_writes_outlast_a_full_pool() {
    let service = start().await;
    let replica = &service.replicas[0];
    // The comparison fails, so each reply has the large value. Together they exceed the memory for responses.
    let write = v1::CompareAndSetRequest {
        key: "large".into(),
        expected: Some(v1::compare_and_set_request::Expected::ExpectedVersion(0)),
        value: Bytes::new(),
    };
    let calls = connect(&replica.client_address(), 1 << 10).await;
    let call = async |_| {
        let path = "/lockstep.v1.KeyValue/CompareAndSet";
        let response = begin(&calls, path, framed(&write).into(), true).await.0.await.expect("a response");
        tonic::Status::from_header_map(response.headers()).map_or(Ok(response), |status| Err(status.to_string()))
    };
    let mut unread = Vec::new();
    while metric(replica, "lockstep_client_memory_bytes").await < 23e6 {
        unread.extend(join_all((0..4).map(call)).await.into_iter().map(|response| response.expect("a reply")));
    }
    replica.put("key", "value").await.expect("another client's write does not wait for them");
    assert!(replica.memory_peak() < LIMIT / 2, "{} MiB", replica.memory_peak() >> 20);
}

fn patient<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(std::time::Duration::from_secs(180));
    request
}

#[tokio::test]
#[ignore = "slow: tests/run units-long"]
async fn long_case_calls_that_exceed_the_memory_wait_their_turn() {
    let service = start().await;
    let replica = &service.replicas[0];
    // The usual timeout is too short for the last call of a burst.
    let endpoint = Endpoint::from_shared(format!("http://{}", replica.client_address())).expect("an address");
    let connect = |_| KeyValueClient::new(endpoint.connect_lazy());
    for (connections, calls, bytes) in [(1, 60, 1_000_000), (20, 60, 1_000_000), (5, 2000, 50_000), (10, 12_000, 10)] {
        let (clients, value) = ((0..connections).map(connect).collect::<Vec<_>>(), Bytes::from(vec![7; bytes]));
        let client = |number: usize| clients[number % connections].clone();
        let put = async |number| {
            let request = patient(v1::PutRequest { key: "key".into(), value: value.clone() });
            client(number).put(request).await.unwrap_or_else(|error| panic!("{connections} × {calls}: {error}"));
        };
        join_all((0..calls).map(put)).await;
        let get = async |number| {
            let response = client(number).get(patient(v1::GetRequest { key: "key".into() })).await;
            assert!(prost::Message::encoded_len(response.expect("the read waits").get_ref()) > bytes);
        };
        join_all((0..calls).map(get)).await;
    }
    assert!(replica.memory_peak() < LIMIT * 2 / 3, "{} MiB", replica.memory_peak() >> 20);
}

#[tokio::test]
#[ignore = "slow: tests/run units-long"]
async fn long_case_burst_of_complete_calls_waits_in_the_sockets() {
    const CALLS: u32 = 1000;
    let service = start().await;
    let put = v1::PutRequest { key: "key".into(), value: "value".into() };
    let calls: Vec<u8> = (0..CALLS).flat_map(|call| unary(2 * call + 1, "/lockstep.v1.KeyValue/Put", &put)).collect();
    let burst = async |_| {
        let mut connection = Frames::open(&service.replicas[0].client_address(), 65_535).await;
        connection.send(&calls).await;
        let (mut replies, mut ends) = (0, 0);
        while ends < CALLS {
            let ([_, _, _, kind, flags, ..], _) = connection.next().await.expect("the connection stays open");
            replies += u32::from(kind == DATA);
            ends += u32::from(kind == HEADERS && flags & END_STREAM != 0);
        }
        replies
    };
    assert_eq!(join_all((0..10).map(burst)).await, [CALLS; 10]);
}

#[tokio::test]
async fn connections_must_leave_if_their_past_bursts_fill_the_memory() {
    let service = start().await;
    let replica = &service.replicas[0];
    let streams = || (1..2000).step_by(2);
    let calls: Vec<u8> = streams().flat_map(|id| open_stream(id, GET, &[])).collect();
    let cancel = u32::from(h2::Reason::CANCEL).to_be_bytes();
    let resets: Vec<u8> = streams().flat_map(|id| frame(RESET, 0, id, &cancel)).collect();
    let mut idle = Vec::new();
    for _ in 0..6 {
        let mut connection = Frames::open(&replica.client_address(), 65_535).await;
        for frames in [&calls, &resets] {
            connection.send(frames).await;
            connection.round_trip().await;
        }
        idle.push(connection);
    }
    replica.put("key", "value").await.expect("another client is served");
    let (reason, ..) = futures::future::select_all(idle.iter_mut().map(|it| Box::pin(it.receive(GO_AWAY, 0)))).await;
    assert_eq!(reason[4..], u32::from(h2::Reason::NO_ERROR).to_be_bytes());
}

#[tokio::test]
async fn clients_that_may_ignore_a_raise_start_with_all_streams() {
    let service = start().await;
    let [go, c_core, proxy]: [&[u8]; 3] = [b"", b"\0\x02\0\0\0\0\xfe\x03\0\0\0\x01", b"\0\x03\0\0\x04\0"];
    for (settings, limit) in [(go, 256_u32), (c_core, 2076), (proxy, 2076)] {
        let mut connection = Frames::connect(&service.replicas[0].client_address()).await;
        connection.send(&[&PREFACE[..24], &frame(SETTINGS, 0, 0, settings)].concat()).await;
        let announced = connection.receive(SETTINGS, 0).await;
        assert!(announced.ends_with(&[&[0, 3], &limit.to_be_bytes()[..]].concat()), "{announced:?}");
    }
}

#[tokio::test]
async fn server_does_not_wait_for_the_settings_of_a_client() {
    let service = start().await;
    let mut connection = Frames::connect(&service.replicas[0].client_address()).await;
    connection.send(&PREFACE[..24]).await;
    assert!(connection.receive(SETTINGS, 0).await.ends_with(&[0, 3, 0, 0, 1, 0]));
}
