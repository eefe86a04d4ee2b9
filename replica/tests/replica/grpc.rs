//! Tests of what gRPC clients expect from any server: reflection, health by service name, gzip, cancellation and
//! backpressure.

use std::io::Write;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use lockstep_types::kv::KvRequest;
use lockstep_wire::{Operation, limits, v1};
use prost::Message;
use rustix::process::Signal;
use tonic::codegen::http::{self, HeaderMap};
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
use tonic_reflection::pb::v1::{ServerReflectionRequest, ServerReflectionResponse};

use crate::admin::{health, metric};
use crate::attacks::with_large_value;
use crate::http2::{
    DATA, END_HEADERS, Frames, HEADERS, RESET, WINDOW_UPDATE, connect, frame, framed, headers, take_message, unary,
};
use crate::probe;
use crate::service::{Replica, Service, eventually};
use crate::serving::{Stream, request};

const PUT: &str = "/lockstep.v1.KeyValue/Put";
const EXCHANGE: &str = "/lockstep.v1.Client/Exchange";

/// Makes a call with this `grpc-encoding`. Returns the response's headers, its bytes and its status.
async fn call(replica: &Replica, path: &str, encoding: &str, bytes: Vec<u8>) -> (HeaderMap, Vec<u8>, Status) {
    let request = http::Request::post(format!("http://replica{path}")).header("content-type", "application/grpc");
    let request = request.header("grpc-encoding", encoding).body(()).expect("a request");
    let mut calls = connect(&replica.client_address(), 1 << 20).await;
    let (answer, mut body) = calls.send_request(request, false).expect("a new connection");
    body.send_data(bytes.into(), true).expect("a new call");
    let (head, mut body) = answer.await.expect("response headers arrive").into_parts();
    let mut bytes = Vec::new();
    while let Some(Ok(part)) = body.data().await {
        bytes.extend(part);
    }
    let end = body.trailers().await.ok().flatten().unwrap_or_else(|| head.headers.clone());
    (head.headers, bytes, Status::from_header_map(&end).expect("a status"))
}

fn compressed(message: &impl Message) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(&message.encode_to_vec()).expect("write to memory");
    let bytes = encoder.finish().expect("write to memory");
    [&[1][..], &u32::try_from(bytes.len()).expect("a small message").to_be_bytes(), &bytes].concat()
}

fn put(value: impl Into<Bytes>) -> v1::PutRequest {
    v1::PutRequest { key: "key".into(), value: value.into() }
}

fn read(id: u64) -> v1::ClientFrame {
    v1::ClientFrame {
        requests: vec![request(id, Operation::Read { body: KvRequest::Get { key: "k".into() }.encode() })],
    }
}

#[tokio::test]
async fn both_versions_of_reflection_describe_all_services() {
    let service = Service::without_genesis(1).await;
    for version in ["v1", "v1alpha"] {
        // The messages of the two versions have the same encoding.
        let ask = async |question| {
            let path = format!("/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo");
            let request = ServerReflectionRequest { host: String::new(), message_request: Some(question) };
            let (_, mut bytes, status) = call(&service.replicas[0], &path, "identity", framed(&request)).await;
            assert_eq!(status.code(), Code::Ok, "{version}: {status}");
            take_message::<ServerReflectionResponse>(&mut bytes).expect("a response").message_response
        };
        let answer = ask(MessageRequest::ListServices(String::new())).await;
        let Some(MessageResponse::ListServicesResponse(list)) = answer else { panic!("no list: {answer:?}") };
        let mut names: Vec<String> = list.service.into_iter().map(|service| service.name).collect();
        names.sort();
        let expected = [
            "grpc.health.v1.Health",
            "grpc.reflection.v1.ServerReflection",
            "grpc.reflection.v1alpha.ServerReflection",
            "lockstep.v1.Admin",
            "lockstep.v1.Backup",
            "lockstep.v1.Client",
            "lockstep.v1.KeyValue",
            "lockstep.v1.Machine",
        ];
        assert_eq!(names, expected);
        for name in names {
            let answer = ask(MessageRequest::FileContainingSymbol(name)).await;
            assert!(matches!(answer, Some(MessageResponse::FileDescriptorResponse(_))), "{answer:?}");
        }
    }
}

#[tokio::test]
async fn health_is_reported_by_service_name() {
    let mut service = Service::without_genesis(1).await;
    let mut client = HealthClient::new(service.replicas[0].channel());
    let named = |name: &str| HealthCheckRequest { service: name.to_owned() };
    assert_eq!(health(&service.replicas[0], "lockstep.v1.Admin").await, ServingStatus::Serving);
    assert_eq!(health(&service.replicas[0], "lockstep.v1.Machine").await, ServingStatus::NotServing);
    assert_eq!(client.check(named("other")).await.expect_err("unknown").code(), Code::NotFound);
    let mut unknown = client.watch(named("other")).await.expect("a stream").into_inner();
    assert_eq!(unknown.message().await.unwrap().expect("a status").status(), ServingStatus::ServiceUnknown);

    let mut changes = client.watch(named("lockstep.v1.KeyValue")).await.expect("a stream").into_inner();
    let mut next = async || changes.message().await.map(|change| change.expect("a status").status());
    assert_eq!(next().await.unwrap(), ServingStatus::NotServing);
    service.bootstrap().await;
    assert_eq!(next().await.unwrap(), ServingStatus::Serving, "only changes are sent");
    service.replicas[0].signal(Signal::TERM);
    assert_eq!(next().await.unwrap(), ServingStatus::NotServing);
    assert_eq!(next().await.expect_err("the stream ends").code(), Code::Unavailable);
}

#[tokio::test]
async fn key_value_is_not_serving_beside_another_machine() {
    let service = probe::without_code(1).await;
    let replica = &service.replicas[0];
    let serves = || async { (health(replica, "lockstep.v1.Machine").await == ServingStatus::Serving).then_some(()) };
    eventually("the machine is serving", serves).await;
    assert_eq!(health(replica, "lockstep.v1.KeyValue").await, ServingStatus::NotServing);
}

#[tokio::test]
async fn gzip_is_accepted_in_calls_and_streams() {
    let service = Service::bootstrapped(1).await;
    let replica = &service.replicas[0];
    let value = "value ".repeat(100_000);
    let (headers, _, status) = call(replica, PUT, "gzip", compressed(&put(value.clone()))).await;
    assert_eq!(status.code(), Code::Ok, "{status}");
    assert_eq!(headers["grpc-accept-encoding"], "identity,gzip");
    assert!(replica.get("key").await.expect("the single voter serves") == Some(value));

    let (_, mut bytes, status) =
        call(replica, EXCHANGE, "gzip", [compressed(&read(1)), framed(&read(2))].concat()).await;
    assert_eq!(status.code(), Code::Ok, "{status}");
    let frames = std::iter::from_fn(|| take_message::<v1::ServerFrame>(&mut bytes));
    assert_eq!(frames.flat_map(|frame| frame.responses).map(|response| response.id).sum::<u64>(), 3);

    for path in [PUT, EXCHANGE] {
        let (headers, _, status) = call(replica, path, "snappy", framed(&read(1))).await;
        assert_eq!(status.code(), Code::Unimplemented, "{path}");
        assert_eq!(headers["grpc-accept-encoding"], "identity,gzip");
    }
}

#[tokio::test]
async fn oversized_message_is_out_of_range_however_it_is_sent() {
    let service = Service::bootstrapped(1).await;
    let oversized = put(vec![0; limits::FRAME_BYTES_MAX]);
    let (plain, bomb) = (framed(&oversized), compressed(&oversized));
    for path in [PUT, EXCHANGE] {
        for bytes in [&plain[..100], &bomb] {
            let (_, _, status) = call(&service.replicas[0], path, "gzip", bytes.to_vec()).await;
            assert_eq!(status.code(), Code::OutOfRange, "{path}: {status}");
            assert!(status.message().contains("8388608"), "{status}");
        }
    }
}

#[tokio::test]
async fn burst_of_cancellations_leaves_the_connection_open() {
    const CANCEL: u32 = 8;
    const LAST: u32 = 10_001;
    let service = with_large_value(1, &["--log-level=info"]).await;
    let replica = &service.replicas[0];
    let mut frames = Frames::open(&replica.client_address(), 1 << 20).await;
    let cancelled = |id| [frame(HEADERS, END_HEADERS, id, &headers(PUT)), frame(RESET, 0, id, &CANCEL.to_be_bytes())];
    let burst =
        [(1..LAST).step_by(2).flat_map(cancelled).flatten().collect(), unary(LAST, PUT, &put("value"))].concat();
    // The first part fits in the socket's buffer, where it piles up while the replica is paused.
    let (piled_up, rest) = burst.split_at(50_000);
    replica.signal(Signal::STOP);
    frames.send(piled_up).await;
    replica.signal(Signal::CONT);
    frames.send(rest).await;
    assert_eq!(take_message(&mut frames.receive(DATA, LAST).await), Some(v1::PutResponse { version: 1 }));
}

#[tokio::test]
async fn stream_of_small_frames_survives_backpressure() {
    const REQUESTS: usize = 40_000;
    let service = with_large_value(1, &["--log-level=info"]).await;
    let mut frames = Frames::open(&service.replicas[0].client_address(), 0).await;
    frames.send(&frame(HEADERS, END_HEADERS, 1, &headers(EXCHANGE))).await;
    frames.send(&frame(DATA, 0, 1, &framed(&read(0))).repeat(REQUESTS)).await;
    frames.round_trip().await;

    for stream in [0, 1] {
        frames.send(&frame(WINDOW_UPDATE, 0, stream, &(1_u32 << 30).to_be_bytes())).await;
    }
    let (mut bytes, mut responses) = (Vec::new(), 0);
    while responses < REQUESTS {
        bytes.extend(frames.receive(DATA, 1).await);
        while let Some(frame) = take_message::<v1::ServerFrame>(&mut bytes) {
            responses += frame.responses.len();
        }
    }
    assert_eq!(responses, REQUESTS);
}

#[tokio::test]
async fn reads_of_a_client_that_has_gone_are_dropped() {
    let mut service = with_large_value(3, &["--election-ms=5000"]).await;
    let leader = service.leader().await;
    let replica = &service.replicas[leader];
    let holds = async |requests: f64| {
        let probe = || async { (metric(replica, "lockstep_open_requests").await == requests).then_some(()) };
        eventually(&format!("{requests} requests are open"), probe).await;
    };
    let (staying, leaving) = (Stream::open(replica).await, Stream::open(replica).await);
    let mut frames = Frames::open(&replica.client_address(), 1 << 20).await;
    // Without its followers, the leader cannot confirm reads.
    for follower in [(leader + 1) % 3, (leader + 2) % 3] {
        service.replicas[follower].signal(Signal::STOP);
    }
    staying.send(read(1).requests).await;
    leaving.send(read(1).requests).await;
    frames.send(&unary(1, "/lockstep.v1.KeyValue/Get", &v1::GetRequest { key: "key".into() })).await;
    holds(3.0).await;
    drop((leaving, frames));
    holds(1.0).await;
}
