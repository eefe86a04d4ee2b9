//! Tests of the HTTP API's calls, queries and errors. The client writes raw bytes, so that it can send anything.

use bytes::Bytes;
use lockstep_types::limits::REQUEST_BYTES_MAX;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::codegen::http;

use crate::probe::{deploy, query, with_probe, without_code};
use crate::service::{Replica, Service, TIMEOUT};

/// An HTTP/1.1 response whose head has been read.
pub struct Response {
    pub status: u16,
    head: String,
    pub body: BufReader<TcpStream>,
}

impl Response {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    pub async fn bytes(mut self) -> Vec<u8> {
        let mut body = vec![0; self.header("content-length").expect("a length").parse().expect("a number")];
        timeout(TIMEOUT, self.body.read_exact(&mut body)).await.expect("in time").expect("the body is complete");
        body
    }

    pub async fn json(self) -> Value {
        assert_eq!(self.header("content-type"), Some("application/json"));
        serde_json::from_slice(&self.bytes().await).expect("the body is JSON")
    }

    /// Returns the status and the error code, such as `404 not_found`.
    pub async fn error(self) -> String {
        let status = self.status;
        format!("{status} {}", self.json().await["code"].as_str().expect("the error has a code"))
    }
}

/// Sends a request such as `GET /v1/status`, with exactly these headers apart from `Host`.
pub async fn send(replica: &Replica, request: &str, headers: &[&str], body: &[u8]) -> Response {
    send_to(&replica.client_address(), request, headers, body).await
}

pub async fn send_to(address: &str, request: &str, headers: &[&str], body: &[u8]) -> Response {
    let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
    let head = format!("{request} HTTP/1.1\r\nHost: {address}\r\n{headers}\r\n");
    let mut stream = BufReader::new(TcpStream::connect(address).await.expect("the replica is up"));
    stream.write_all(&[head.as_bytes(), body].concat()).await.expect("the replica reads the request");
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        let read = timeout(TIMEOUT, stream.read_line(&mut head)).await.expect("in time").expect("a response");
        assert!(read > 0, "the response ends early: {head}");
    }
    Response { status: head[9..12].parse().expect("a status code"), head, body: stream }
}

pub async fn post(replica: &Replica, path: &str, headers: &[&str], body: &[u8]) -> Response {
    let length = format!("Content-Length: {}", body.len());
    send(replica, &format!("POST {path}"), &[headers, &[&length]].concat(), body).await
}

#[tokio::test]
async fn call_and_query_pass_bytes_through() {
    let service = without_code(1).await;
    let replica = &service.replicas[0];
    let early = post(replica, "/v1/call", &[], b"increment").await;
    assert_eq!(early.header("retry-after"), Some("1"));
    assert_eq!(early.error().await, "503 no_code");
    let id = deploy(replica, &lockstep_guests::probe(1)).await;

    for (reply, kind) in [
        (&br#"{"a": 1}"#[..], "application/json"),
        ("<b>café</b>".as_bytes(), "text/plain; charset=utf-8"),
        (b"\0\xff\r\n", "application/octet-stream"),
    ] {
        for path in ["/v1/call", "/v1/query"] {
            let form = ["Content-Type: application/x-www-form-urlencoded"];
            let response = post(replica, path, &form, &[b"echo ", reply].concat()).await;
            assert_eq!((response.status, response.header("content-type")), (200, Some(kind)));
            assert_eq!(response.header("x-content-type-options"), Some("nosniff"));
            assert_eq!(response.bytes().await, reply);
        }
    }
    let chunks = b"4\r\nincr\r\n5\r\nement\r\n0\r\n\r\n";
    assert_eq!(send(replica, "POST /v1/call", &["Transfer-Encoding: chunked"], chunks).await.bytes().await, b"1");
    for key in ["Idempotency-Key: k", "Idempotency-Key: \"k\""] {
        assert_eq!(post(replica, "/v1/call", &[key], b"increment").await.bytes().await, b"2");
    }
    let status = send(replica, "GET /v1/status", &[], b"").await.json().await;
    assert_eq!([&status["ready"], &status["machine"]["sha256"]], [&json!(true), &json!(id.to_string())]);
}

#[tokio::test]
async fn named_route_is_the_same_request_as_its_envelope() {
    let service = with_probe(1).await;
    // The probe rejects JSON, but the idempotency key shows whether two requests have the same bytes.
    for (path, body, expected) in [
        ("/v1/call/a%20b", "[1.0, 2]", "422 rejected"),
        ("/v1/call", r#"{"a b":[1.0, 2]}"#, "422 rejected"),
        ("/v1/call/a%20b", "[1.0,2]", "409 key_reused"),
        ("/v1/query/a%20b", "", "422 rejected"),
    ] {
        let response = post(&service.replicas[0], path, &["Idempotency-Key: k"], body.as_bytes()).await;
        assert_eq!(response.error().await, expected, "{path} {body}");
    }
    let document = send(&service.replicas[0], "GET /v1/openapi.json", &[], b"").await.json().await;
    assert_eq!(document["paths"]["/v1/call"]["post"]["operationId"], "call");
}

#[tokio::test]
async fn late_call_is_refused_with_the_time_of_the_server() {
    let service = with_probe(1).await;
    let call = async |deadline: u64| {
        post(&service.replicas[0], "/v1/call", &[&format!("Lockstep-Deadline: {deadline}")], b"increment").await
    };
    let refusal = call(0).await.json().await;
    assert_eq!(refusal["may_have_executed"], false);
    let now = refusal["server_time_ms"].as_u64().expect("the time");
    for deadline in [now, now + 3_600_000] {
        assert_eq!(call(deadline).await.error().await, "412 deadline_out_of_range");
    }
    assert_eq!(call(now + 59_000).await.bytes().await, b"1");
}

#[tokio::test]
async fn http2_serves_the_same_routes() {
    let service = with_probe(1).await;
    let address = service.replicas[0].client_address();
    let stream = TcpStream::connect(&address).await.expect("the replica is up");
    let (client, connection) = h2::client::handshake(stream).await.expect("the port speaks HTTP/2");
    tokio::spawn(connection);
    let request = http::Request::post(format!("http://{address}/v1/call")).body(()).expect("a valid request");
    let mut client = client.ready().await.expect("the connection is open");
    let (response, mut body) = client.send_request(request, false).expect("the connection is open");
    body.send_data(Bytes::from_static(b"increment"), true).expect("the stream is open");
    let response = response.await.expect("a response");
    assert_eq!(response.status(), 200);
    assert_eq!(response.into_body().data().await.expect("a body").expect("no error"), "1");
}

#[tokio::test]
async fn bad_request_gets_a_json_error_and_changes_nothing() {
    let service = with_probe(1).await;
    let replica = &service.replicas[0];
    let rejected = post(replica, "/v1/call", &["Idempotency-Key: k"], b"reject no \"funds\"").await;
    assert_eq!(rejected.status, 422);
    let message = "the state machine rejected the request";
    let expected =
        json!({"code": "rejected", "message": message, "detail": "no \"funds\"", "may_have_executed": false});
    assert_eq!(rejected.json().await, expected);
    assert_eq!(post(replica, "/v1/call", &[], b"reject \xff").await.json().await["detail_base64"], "/w==");

    let own_origin = format!("Origin: http://{}", replica.client_address());
    for (path, headers, body, expected) in [
        ("/v1/call", &[&*own_origin][..], "trap", "500 trapped"),
        ("/v1/query", &[], "increment", "500 read_only"),
        ("/v1/call", &["Idempotency-Key: k"], "increment", "409 key_reused"),
        ("/v1/call", &["Idempotency-Key:"], "increment", "400 invalid_request"),
        ("/v1/call", &["Idempotency-Key: a", "Idempotency-Key: b"], "increment", "400 invalid_request"),
        ("/v1/call", &["Content-Encoding: gzip"], "increment", "415 invalid_request"),
        ("/v1/call", &["Origin: https://site.example"], "increment", "403 forbidden_origin"),
        ("/v1/call", &["Origin: null"], "increment", "403 forbidden_origin"),
        ("/v1/call", &["Lockstep-Receipt: true"], "increment", "400 invalid_request"),
        ("/v1/call", &["Lockstep-Deadline: soon"], "increment", "400 invalid_request"),
        ("/v1/call/a", &[], r#"{},"b":{}"#, "400 invalid_request"),
        ("/v1/call/a", &[], &"1".repeat(REQUEST_BYTES_MAX), "413 request_too_large"),
        ("/v1/call/a/b", &[], "{}", "404 not_found"),
        ("/v1/calls", &[], "increment", "404 not_found"),
        (
            "/lockstep.v1.Machine/Call",
            &["Content-Type: application/grpc"],
            "\0\0\0\0\x0b\n\tincrement",
            "404 not_found",
        ),
        ("/v1/events", &[], "", "405 method_not_allowed"),
        ("/v1/call", &[], &"x".repeat(REQUEST_BYTES_MAX + 1), "413 request_too_large"),
        ("/v1/call", &[], &"x".repeat(4 * REQUEST_BYTES_MAX), "413 request_too_large"),
    ] {
        assert_eq!(post(replica, path, headers, body.as_bytes()).await.error().await, expected, "{path} {headers:?}");
    }
    // The replica refuses these without waiting for their bodies.
    for headers in [&["Content-Length: 99999999999"][..], &["Content-Length: 2000000", "Expect: 100-continue"]] {
        assert_eq!(send(replica, "POST /v1/call", headers, b"").await.error().await, "413 request_too_large");
    }
    let broken = send(replica, "POST /v1/call", &["Transfer-Encoding: chunked"], b"9\r\nincrement\r\nzz\r\n").await;
    assert_eq!(broken.error().await, "400 invalid_request");
    let wrong = send(replica, "GET /v1/call", &[], b"").await;
    assert_eq!((wrong.status, wrong.header("allow")), (405, Some("POST, OPTIONS")));
    assert!(wrong.json().await["message"].as_str().is_some_and(|message| message.contains("GET /v1/events")));
    assert_eq!(query(replica, "count").await, "0");
}

#[tokio::test]
async fn every_route_answers_head_and_options() {
    let service = with_probe(1).await;
    let (clients, metrics) = (service.replicas[0].client_address(), service.replicas[0].metrics_address());
    let routes = ["/v1/status", "/v1/ready", "/v1/openapi.json", "/v1/events"].map(|path| (&clients, path));
    for (address, path) in routes.into_iter().chain([(&metrics, "/metrics"), (&metrics, "/")]) {
        let options = send_to(address, &format!("OPTIONS {path}"), &[], b"").await;
        assert_eq!((options.status, options.header("allow")), (200, Some("GET, HEAD, OPTIONS")), "{path}");
        let get = send_to(address, &format!("GET {path}"), &[], b"").await;
        let mut head = send_to(address, &format!("HEAD {path}"), &["Connection: close"], b"").await;
        assert_eq!((head.status, head.header("content-type")), (200, get.header("content-type")), "{path}");
        assert_eq!(head.header("content-length").is_some(), get.header("content-length").is_some(), "{path}");
        assert_eq!(timeout(TIMEOUT, head.body.read(&mut [0])).await.expect("in time").ok(), Some(0), "{path}");

        let stream = TcpStream::connect(address).await.expect("the replica is up");
        let (client, connection) = h2::client::handshake(stream).await.expect("the port speaks HTTP/2");
        tokio::spawn(connection);
        let request = http::Request::head(format!("http://{address}{path}")).body(()).expect("a valid request");
        let response = client.ready().await.expect("a connection").send_request(request, true).expect("a stream").0;
        let mut body = response.await.expect("a response").into_body();
        assert!(body.data().await.transpose().expect("no error").is_none_or(|data| data.is_empty()), "{path}");
    }
    let options = send_to(&clients, "OPTIONS /v1/call/name", &[], b"").await;
    assert_eq!((options.status, options.header("allow")), (200, Some("POST, OPTIONS")));
    assert_eq!(send_to(&clients, "HEAD /v1/call", &[], b"").await.status, 405);
    assert_eq!(send_to(&clients, "OPTIONS /v1/call", &["Origin: https://site.example"], b"").await.status, 403);
}

#[tokio::test]
#[ignore = "slow: tests/run units-long"]
async fn long_case_idle_connections_stay_open_unless_the_port_is_crowded() {
    let (roomy, mut crowded) = (Service::bootstrapped(1).await, Service::stopped(1));
    crowded.replicas[0].option("--max-connections=3");
    crowded.replicas[0].start();
    crowded.bootstrap().await;
    let idle = async |replica: &Replica| {
        let response = send(replica, "HEAD /v1/ready", &[], b"").await;
        [response.body.into_inner(), TcpStream::connect(replica.client_address()).await.expect("the replica is up")]
    };
    let (kept, closed) = (idle(&roomy.replicas[0]).await, idle(&crowded.replicas[0]).await);
    let _others = crate::http2::idle_connections(crate::http2::PREFACE, crowded.replicas[0].client_address(), 1).await;
    for mut connection in closed {
        timeout(2 * TIMEOUT, connection.read_to_end(&mut Vec::new())).await.expect("in time").expect("a normal close");
    }
    for mut connection in kept {
        connection.write_all(b"GET /v1/ready HTTP/1.1\r\nHost: replica\r\n\r\n").await.expect("the connection is open");
        let mut start = [0; 12];
        connection.read_exact(&mut start).await.expect("a response");
        assert_eq!(&start, b"HTTP/1.1 200");
    }
}

#[tokio::test]
async fn unavailable_replica_says_that_nothing_was_executed() {
    let mut service = Service::without_genesis(1).await;
    let error = post(&service.replicas[0], "/v1/call", &[], b"{}").await;
    assert_eq!((error.status, error.header("retry-after")), (503, Some("1")));
    let error = error.json().await;
    assert_eq!([&error["code"], &error["may_have_executed"]], [&json!("not_started"), &json!(false)]);

    service.bootstrap().await;
    service.leader().await;
    let error = post(&service.replicas[0], "/v1/call", &[], b"{}").await.json().await;
    assert!(error["message"].as_str().is_some_and(|message| message.contains("built-in key-value store")), "{error}");
}
