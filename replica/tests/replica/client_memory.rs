//! Tests that all clients together stay within their share of a replica's memory limit.

use bytes::Bytes;
use futures::future::join_all;
use lockstep_types::kv::KvRequest;
use lockstep_wire::{ConnectionLimitSource, Operation, v1};
use tonic::Code;

use crate::admin::metric;
use crate::http2::{DATA, END_HEADERS, Frames, HEADERS, begin, connect, frame, framed, headers, unary};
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
    let calls = connect(&replica.client_address(), 0).await;
    let get = Bytes::from(framed(&v1::GetRequest { key: "large".into() }));
    let mut unread = Vec::new();
    while let (answer, _) = begin(&calls, GET, get.clone(), true).await
        && let answer = answer.await.expect("response headers arrive")
    {
        if let Some(status) = tonic::Status::from_header_map(answer.headers()) {
            assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
            break;
        }
        unread.push(answer.into_body());
    }
    eventually("large responses work again", || async { replica.get("large").await.ok() }).await;
    let ended = unread[0].data().await.expect("an error").expect_err("the window is closed");
    assert_eq!(ended.reason(), Some(h2::Reason::CANCEL));
}
