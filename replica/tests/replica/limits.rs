//! Tests that oversized, excessive and malformed input is refused without affecting other clients.

use std::time::Duration;

use bytes::Bytes;
use lockstep_types::Command;
use lockstep_types::kv::KvRequest;
use lockstep_types::limits::REQUEST_BYTES_MAX;
use lockstep_wire::{Answer, limits, v1};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::Code;
use tonic::codegen::http;

use crate::http2::framed;
use crate::service::{Service, TIMEOUT};
use crate::serving::{Stream, command};

#[tokio::test]
async fn garbage_on_every_port_harms_nothing() {
    let service = Service::bootstrapped(3).await;
    let replica = &service.replicas[0];
    let mut noise = Vec::new();
    let mut state = 0x2545_f491_4f6c_dd1d_u64;
    while noise.len() < 4096 {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        noise.extend_from_slice(&state.to_le_bytes());
    }
    // A valid HTTP/2 preface followed by noise.
    let preface = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &noise].concat();
    for address in [replica.client_address(), replica.peer_address(), replica.metrics_address()] {
        for bytes in [&noise[..], &preface[..], b"GET / HTTP/1.1\r\n\r\n", b"\0"] {
            let mut stream = TcpStream::connect(&address).await.expect("the port is open");
            // The replica may close the connection before everything is sent.
            let _ = stream.write_all(bytes).await;
            let _ = stream.shutdown().await;
            let mut answer = Vec::new();
            let read = timeout(TIMEOUT, stream.read_to_end(&mut answer)).await;
            assert!(read.is_ok(), "{address} kept a connection open after {} bytes of garbage", bytes.len());
        }
    }
    assert_eq!(replica.put("key", "value").await.expect("a quorum is up"), 1);
}

#[tokio::test]
async fn frame_above_the_limit_ends_its_stream_only() {
    let service = Service::bootstrapped(3).await;
    let mut other = Stream::open(&service.replicas[0]).await;
    let session = other.open_session(1).await;

    let mut stream = Stream::open(&service.replicas[0]).await;
    let body = vec![0; limits::FRAME_BYTES_MAX].into();
    stream.send(vec![command(1, Command::Plain { body })]).await;
    let refused = stream.answers.message().await.expect_err("too large a frame");
    assert_eq!(refused.code(), Code::OutOfRange, "{refused}");

    let body = KvRequest::Put { key: "key".into(), value: "value".into() }.encode();
    let request = Command::Execute { session, sequence: 1, acknowledged: 0, body };
    assert!(matches!(other.ask(command(2, request)).await, Answer::Outcome(_)));
}

#[tokio::test]
async fn oversized_request_does_not_affect_its_frame() {
    let service = Service::bootstrapped(1).await;
    let mut stream = Stream::open(&service.replicas[0]).await;
    let small = KvRequest::Put { key: "key".into(), value: "value".into() }.encode();
    let large = vec![0; REQUEST_BYTES_MAX + 1].into();
    stream.send(vec![command(1, Command::Plain { body: small }), command(2, Command::Plain { body: large })]).await;
    let answers = stream.take(2).await;
    assert!(matches!(answers[0].1, Answer::Outcome(_)), "{answers:?}");
    let Answer::Invalid { reason } = &answers[1].1 else { panic!("accepted: {answers:?}") };
    assert_eq!(reason, "request body has 1048577 bytes; the limit is 1048576");
}

#[tokio::test]
async fn frame_with_too_many_requests_is_refused() {
    let service = Service::bootstrapped(1).await;
    let mut stream = Stream::open(&service.replicas[0]).await;
    let count = limits::FRAME_REQUESTS_MAX as u64 + 1;
    stream.send((0..count).map(|id| command(id, Command::OpenSession { nonce: [0; 16] })).collect()).await;
    let refused = stream.answers.message().await.expect_err("too many");
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert_eq!(refused.message(), "a frame holds 1025 requests; the limit is 1024");
}

#[tokio::test]
async fn key_or_value_out_of_bounds_is_refused() {
    let service = Service::bootstrapped(1).await;
    let replica = &service.replicas[0];
    for key in [String::new(), "k".repeat(4097)] {
        let refused = replica.put(&key, "value").await.expect_err("invalid key");
        assert_eq!(refused.code(), Code::InvalidArgument);
        assert_eq!(refused.message(), format!("a key must have 1 to 4096 bytes, not {}", key.len()));
    }
    let refused = replica.put("key", &"v".repeat(REQUEST_BYTES_MAX)).await.expect_err("too large");
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert!(refused.message().ends_with("the limit is 1048576"), "{refused}");
    assert_eq!(replica.put("key", &"v".repeat(REQUEST_BYTES_MAX - 100)).await.expect("within the limit"), 1);
}

#[tokio::test]
async fn scan_or_transaction_out_of_bounds_is_refused() {
    let service = Service::bootstrapped(1).await;
    let mut kv = service.replicas[0].kv();
    let refused = |status: tonic::Status, code: Code, message: &str| {
        assert_eq!((status.code(), status.message()), (code, message));
    };
    let scan = v1::ScanRequest { limit: 10_001, ..v1::ScanRequest::default() };
    let message = "a scan limit must be 1 to 10000 keys, not 10001";
    refused(kv.scan(scan).await.expect_err("too many"), Code::InvalidArgument, message);
    let scan = v1::ScanRequest { prefix: vec![7; 4097].into(), ..v1::ScanRequest::default() };
    let message = "the start of a scan must have at most 4096 bytes, not 4097";
    refused(kv.scan(scan).await.expect_err("too long"), Code::InvalidArgument, message);

    let get = v1::transaction_operation::Operation::Get(v1::GetRequest { key: "key".into() });
    let get = v1::TransactionOperation { operation: Some(get) };
    let transaction = |then| v1::TransactionRequest { then, ..v1::TransactionRequest::default() };
    let message = "a transaction may have at most 128 operations in its then branch, not 129; split it up";
    let status = kv.transaction(transaction(vec![get.clone(); 129])).await.expect_err("too many");
    refused(status, Code::InvalidArgument, message);
    let message = "put, get or delete of a transaction is missing";
    let status = kv.transaction(transaction(vec![v1::TransactionOperation { operation: None }])).await;
    refused(status.expect_err("empty operation"), Code::InvalidArgument, message);

    service.replicas[0].put("key", &"v".repeat(600_000)).await.expect("within the limit");
    let status = kv.transaction(transaction(vec![get; 2])).await.expect_err("a reply of 1.2 MB");
    let message = "the transaction changed nothing: the values it reads exceed the reply size limit; read fewer keys";
    refused(status, Code::OutOfRange, message);
}

#[tokio::test]
async fn client_that_does_not_read_gets_backpressure() {
    let service = Service::bootstrapped(1).await;
    let stream = Stream::open(&service.replicas[0]).await;
    // The responses exceed the stream's request limit and, at 64 KiB each, the connection's buffers too.
    let value = "v".repeat(64 << 10);
    service.replicas[0].put("key", &value).await.expect("the single voter serves");
    let read = || lockstep_wire::Operation::Read { body: KvRequest::Get { key: "key".into() }.encode() };
    let mut sent = 0;
    let stuck = loop {
        let requests = (0..500).map(|id| crate::serving::request(id, read())).collect();
        let frame = v1::ClientFrame { requests };
        match timeout(Duration::from_secs(1), stream.frames.send(frame)).await {
            Ok(sending) => sending.expect("the stream is open"),
            Err(_) => break sent,
        }
        sent += 500;
        if sent > 1_000_000 {
            break sent;
        }
    };
    assert!(stuck < 1_000_000, "the replica never stopped reading");
    assert_eq!(service.replicas[0].put("other", "value").await.expect("the single voter serves"), 1);
}

#[tokio::test]
async fn request_timeout_is_enforced() {
    let mut service = Service::bootstrapped(3).await;
    let leader = service.leader().await;
    let others: Vec<usize> = (0..3).filter(|index| *index != leader).collect();
    // The leader stays in office briefly, but cannot commit.
    for index in &others {
        service.replicas[*index].signal(rustix::process::Signal::STOP);
    }
    let body = KvRequest::Put { key: "key".into(), value: "value".into() }.encode();
    let request = v1::Request { timeout_ms: 300, ..command(1, Command::Plain { body }) };
    let refused = service.replicas[leader].client().call(request).await.expect_err("no majority");
    assert!(matches!(refused.code(), Code::DeadlineExceeded | Code::Unavailable), "{refused}");
    assert!(
        refused.metadata().get("lockstep-never-proposed").is_none(),
        "the request may be in the leader's log: {refused}"
    );
    for index in &others {
        service.replicas[*index].signal(rustix::process::Signal::CONT);
    }
    service.leader().await;
}

#[tokio::test]
async fn grpc_timeout_returns_deadline_exceeded() {
    let mut service = Service::bootstrapped(3).await;
    let leader = service.leader().await;
    let others: Vec<usize> = (0..3).filter(|index| *index != leader).collect();
    for index in &others {
        service.replicas[*index].signal(rustix::process::Signal::STOP);
    }
    // Use raw HTTP/2, because tonic's client enforces the timeout itself and would hide the replica's status.
    let stream = TcpStream::connect(service.replicas[leader].client_address()).await.expect("the port is open");
    let (mut calls, connection) = h2::client::handshake(stream).await.expect("complete the HTTP/2 handshake");
    tokio::spawn(connection);
    let call = http::Request::post("http://replica/lockstep.v1.KeyValue/Put")
        .header("content-type", "application/grpc")
        .header("grpc-timeout", "300m");
    let (answer, mut body) = calls.send_request(call.body(()).expect("a call"), false).expect("a new connection");
    let put = v1::PutRequest { key: "key".into(), value: "value".into() };
    body.send_data(Bytes::from(framed(&put)), true).expect("a new call");
    let answer = timeout(TIMEOUT, answer).await.expect("the replica enforces the timeout").expect("an answer");
    let status = tonic::Status::from_header_map(answer.headers()).expect("a trailers-only response");
    assert_eq!(status.code(), Code::DeadlineExceeded, "{status}");
    for index in &others {
        service.replicas[*index].signal(rustix::process::Signal::CONT);
    }
}
