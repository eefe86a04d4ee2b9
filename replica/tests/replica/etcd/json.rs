//! etcd's JSON gateway. `YQ==` and `Yg==` are the base64 forms of `a` and `b`.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use lockstep_etcd::limits::REQUEST_BYTES_MAX;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::codegen::http::Request;

use super::{get, put, start};
use crate::http::{Response, post, send};
use crate::service::{Replica, Service, TIMEOUT, eventually};

async fn call(replica: &Replica, path: &str, request: Value) -> Value {
    let response = post(replica, path, &[], request.to_string().as_bytes()).await;
    assert_eq!((response.status, response.header("x-content-type-options")), (200, Some("nosniff")), "{path}");
    response.json().await
}

/// Returns the next chunk of a response. The last one is empty.
pub async fn chunk(response: &mut Response) -> Vec<u8> {
    let mut size = String::new();
    timeout(TIMEOUT, response.body.read_line(&mut size)).await.expect("in time").expect("a chunk");
    let mut chunk = vec![0; usize::from_str_radix(size.trim(), 16).expect("a size") + 2];
    response.body.read_exact(&mut chunk).await.expect("the chunk is complete");
    chunk.truncate(chunk.len() - 2);
    chunk
}

/// Returns the next message of a stream, which must be one line in one chunk.
async fn message(response: &mut Response) -> Value {
    serde_json::from_slice(chunk(response).await.strip_suffix(b"\n").expect("a line")).expect("JSON")
}

fn chunked(text: &str) -> Vec<u8> {
    format!("{:x}\r\n{text}\r\n", text.len()).into_bytes()
}

async fn probe(replica: &Replica, path: &str) -> String {
    let response = send(replica, &format!("GET {path}"), &[], b"").await;
    format!("{} {}", { response.status }, String::from_utf8(response.bytes().await).expect("text"))
}

#[tokio::test]
async fn keys_and_leases_have_etcds_json_form() {
    let service = start(1).await;
    let replica = &service.replicas[0];
    let lease = call(replica, "/v3/lease/grant", json!({"ID": 7, "TTL": "600"})).await;
    assert_eq!([&lease["ID"], &lease["TTL"]], ["7", "600"]);
    let first = json!({"key": "YQ==", "value": "Yg==", "lease": 7, "unknown": {"a": [1]}});
    assert_eq!(call(replica, "/v3beta/kv/put", first).await["header"]["revision"], "2");
    let kv = json!({"key": "YQ==", "create_revision": "2", "mod_revision": "2", "version": "1", "value": "Yg==", "lease": "7"});
    for range_end in ["range_end", "rangeEnd"] {
        let range = call(replica, "/v3/kv/range", json!({"key": "AA==", range_end: "AA=="})).await;
        assert_eq!((&range["kvs"], &range["count"], range.get("more")), (&json!([kv]), &json!("1"), None));
    }
    let txn = json!({
        "compare": [{"key": "Yg==", "target": "CREATE", "result": 0, "createRevision": 0}],
        "success": [{"requestPut": {"key": "Yg=="}}, {"request_range": {"key": "YQ=="}}],
    });
    let txn = call(replica, "/v3/kv/txn", txn).await;
    assert_eq!((&txn["succeeded"], &txn["responses"][1]["response_range"]["kvs"][0]), (&json!(true), &kv));
    assert_eq!(post(replica, "/v3/lease/leases", &[], b"").await.json().await["leases"], json!([{"ID": "7"}]));
    call(replica, "/v3/kv/lease/revoke", json!({"ID": "7"})).await;
    assert_eq!(call(replica, "/v3/lease/timetolive", json!({"ID": 7})).await["TTL"], "-1");
    assert_eq!(get(replica, "a").await, None);
}

#[tokio::test]
async fn base64_may_have_line_breaks_either_alphabet_and_no_padding() {
    let service = start(1).await;
    let replica = &service.replicas[0];
    for value in ["+/8=", "+/8", "-_8=", "-_8", "+/9=", "+/8=\n", "+/\r\n8=\r\n", "\n-\n_8"] {
        let put = json!({"key": "YQ\n", "value": value});
        call(replica, "/v3/kv/txn", json!({"success": [{"requestTxn": {"success": [{"request_put": put}]}}]})).await;
        let range = call(replica, "/v3/kv/deleterange", json!({"key": "YQ==\n", "prev_kv": true})).await;
        assert_eq!(range["prev_kvs"][0]["value"], "+/8=", "{value:?}");
    }
    // Other fields keep their line breaks.
    for body in [r#"{"key": "Y Q==\n"}"#, r#"{"key": "YQ==", "revision": "1\n"}"#] {
        assert_eq!(post(replica, "/v3/kv/range", &[], body.as_bytes()).await.status, 400, "{body}");
    }
}

#[tokio::test]
async fn numbers_are_exact_or_refused() {
    let service = start(1).await;
    let grant = async |id: &str| {
        let body = format!(r#"{{"x": [1.5, 1e300, true, "1.0\"2e3"], "TTL": 6e2, "ID":{id}}}"#);
        post(&service.replicas[0], "/v3/lease/grant", &[], body.as_bytes()).await.json().await
    };
    for (id, granted) in [("7.5878697345679e+18", "7587869734567900000"), ("-9007199254740993.0", "-9007199254740993")]
    {
        let lease = grant(id).await;
        assert_eq!([&lease["ID"], &lease["TTL"]], [granted, "600"], "{lease}");
    }
    for id in ["9007199254740993.5", "-9223372036854775809", "9.223372036854775808e18", "1e", "1.0 1.0"] {
        assert_eq!(grant(id).await["code"], 3, "{id}");
    }
}

#[tokio::test]
async fn gateway_answers_other_methods_and_irregular_requests_as_etcd_does() {
    let service = start(1).await;
    let replica = &service.replicas[0];
    for request in ["HEAD /metrics", "HEAD /version", "HEAD /health", "OPTIONS /metrics", "OPTIONS /v3/kv/range"] {
        assert_eq!(send(replica, request, &[], b"").await.status, 200, "{request}");
    }
    let wrong = post(replica, "/health", &[], b"").await;
    assert_eq!((wrong.status, wrong.header("allow")), (405, Some("GET, HEAD, OPTIONS")));
    let moved = post(replica, "//v3/kv/range", &[], b"").await;
    assert_eq!((moved.status, moved.header("location")), (307, Some("/v3/kv/range")));
    for rest in ["\0", "}", "\n;x"] {
        let body = format!(r#"{{"key": "YQ=="}}{rest}"#);
        assert_eq!(post(replica, "/v3/kv/range", &[], body.as_bytes()).await.status, 200, "{rest:?}");
    }
}

#[tokio::test]
async fn events_of_the_own_api_are_refused_while_clients_must_log_in() {
    let service = start(1).await;
    let replica = &service.replicas[0];
    super::caller::Caller::anonymous(replica.channel()).protect().await;
    assert_eq!(send(replica, "GET /v1/events", &[], b"").await.error().await, "403 permission_denied");
    let refusal = replica.machine().watch(lockstep_wire::v1::WatchRequest::default()).await.unwrap_err();
    assert_eq!(refusal.code(), tonic::Code::PermissionDenied, "{refusal}");
}

#[tokio::test]
async fn largest_value_is_stored_and_returned() {
    let service = start(1).await;
    let replica = &service.replicas[0];
    let value = BASE64_STANDARD.encode(vec![0xfb; REQUEST_BYTES_MAX - 100]);
    call(replica, "/v3/kv/put", json!({"key": "YQ==", "value": value})).await;
    put(replica, "b", "a").await;
    let mut response = post(replica, "/v3/kv/range", &[], br#"{"key": "AA==", "range_end": "AA=="}"#).await;
    let mut body = Vec::new();
    while let chunk @ [_, ..] = &chunk(&mut response).await[..] {
        body.extend_from_slice(chunk);
    }
    let range: Value = serde_json::from_slice(&body).expect("JSON");
    assert!(range["kvs"][0]["value"] == value && range["kvs"][1]["value"] == "YQ==");
}

#[tokio::test]
async fn bad_request_gets_etcds_error_and_changes_nothing() {
    let service = start(1).await;
    let replica = &service.replicas[0];
    let large = format!(r#"{{"key": "YQ==", "value": "{}"}}"#, "A".repeat(5 << 20));
    let wide = format!(r#"{{"success": [{}{{}}]}}"#, "{},".repeat(20_000));
    let deep = format!("{}{{}}{}", r#"{"success": [{"request_txn": "#.repeat(1000), "}]}".repeat(1000));
    for (path, body, status, code, message) in [
        ("kv/put", "", 400, 3, "etcdserver: key is not provided"),
        ("kv/put", r#"{"key": "YQ==", "lease": 1}"#, 404, 5, "etcdserver: requested lease not found"),
        ("kv/range", r#"{"key": "YQ==", "revision": 9}"#, 400, 11, "required revision is a future revision"),
        ("kv/put", &large, 400, 3, "etcdserver: request is too large"),
        ("kv/txn", &wide, 400, 3, "etcdserver: request is too large"),
        ("kv/txn", &deep, 400, 3, "recursion limit exceeded"),
        ("kv/put", r#"{"key": "!"}"#, 400, 3, "invalid base64"),
        ("kv/put", r#"{"key": "YQ==""#, 400, 3, "ends in the middle"),
        ("kv/put", r#"{"key": "YQ=="}{}"#, 400, 3, "only one JSON object"),
        ("kv/put", "key=a", 400, 3, "expected a JSON object"),
        ("kv/get", "{}", 404, 5, "Not Found"),
        ("cluster/member/add", "{}", 501, 12, "`lockstep members`"),
    ] {
        let response = post(replica, &format!("/v3/{path}"), &[], body.as_bytes()).await;
        let (actual, error) = (response.status, response.json().await);
        assert_eq!((actual, &error["code"]), (status, &json!(code)), "{error}");
        assert!(error["message"].as_str().expect("a message").contains(message), "{error}");
    }
    assert_eq!(post(replica, "/v3/kv/put", &["Origin: https://site.example"], br#"{"key": "YQ=="}"#).await.status, 403);
    assert_eq!(send(replica, "GET /v3/kv/range", &[], b"").await.status, 501);
    let stream = post(replica, "/v3/lease/keepalive", &[], br#"{"ID": []}"#).await;
    assert_eq!((stream.status, &stream.json().await["error"]["code"]), (400, &json!(3)));
    assert_eq!(put(replica, "a", "b").await, 2);
}

#[tokio::test]
async fn stream_stays_open_until_shutdown() {
    let service = start(1).await;
    let replica = &service.replicas[0];
    call(replica, "/v3/lease/grant", json!({"ID": 7, "TTL": 600})).await;
    let mut once = post(replica, "/v3/lease/keepalive", &[], br#"{"ID": 7}"#).await;
    assert_eq!(message(&mut once).await["result"]["TTL"], "600");
    assert_eq!(chunk(&mut once).await, b"");

    let requests = chunked(r#"{"ID": 7}{"ID": 8} {"ID""#);
    let mut open = send(replica, "POST /v3/lease/keepalive", &["Transfer-Encoding: chunked"], &requests).await;
    assert_eq!(message(&mut open).await["result"]["ID"], "7");
    assert_eq!(message(&mut open).await["result"]["ID"], "8");
    open.body.write_all(&chunked(": 9}")).await.expect("the request is open");
    assert_eq!(message(&mut open).await["result"]["ID"], "9");
    replica.signal(Signal::TERM);
    assert_eq!(message(&mut open).await, json!({"error": {"code": 14, "message": "etcdserver: server stopped"}}));
}

#[tokio::test]
async fn http2_serves_the_same_routes() {
    let service = start(1).await;
    let address = service.replicas[0].client_address();
    let stream = TcpStream::connect(&address).await.expect("the replica is up");
    let (client, connection) = h2::client::handshake(stream).await.expect("the port speaks HTTP/2");
    tokio::spawn(connection);
    let request = Request::post(format!("http://{address}/v3/kv/put")).body(()).expect("a valid request");
    let mut client = client.ready().await.expect("the connection is open");
    let (response, mut body) = client.send_request(request, false).expect("the connection is open");
    body.send_data(Bytes::from_static(br#"{"key": "YQ=="}"#), true).expect("the stream is open");
    let body = response.await.expect("a response").into_body().data().await.expect("a body").expect("no error");
    assert_eq!(serde_json::from_slice::<Value>(&body).expect("JSON")["header"]["revision"], "2");
}

#[tokio::test]
async fn probes_report_the_loss_of_the_leader() {
    let mut service = start(3).await;
    let leader = service.leader().await;
    let replica = &service.replicas[leader];
    assert_eq!(send(replica, "GET /version", &[], b"").await.json().await["etcdcluster"], "3.7.0");
    assert_eq!(probe(replica, "/health").await, r#"200 {"health":"true","reason":""}"#);
    assert_eq!(probe(replica, "/readyz").await, "200 ok\n");
    assert_eq!(probe(replica, "/livez?verbose").await, "200 [+]serializable_read ok\nok\n");

    service.replicas[leader].kill();
    service.replicas[(leader + 1) % 3].kill();
    let replica = &service.replicas[(leader + 2) % 3];
    let no_leader = r#"503 {"health":"false","reason":"RAFT NO LEADER"}"#;
    let is_leaderless = || async { replica.status().await?.leader.is_none().then_some(()) };
    eventually("the replica has no leader", is_leaderless).await;
    assert_eq!(probe(replica, "/health").await, no_leader);
    assert!(probe(replica, "/readyz/linearizable_read").await.starts_with("503 [-]linearizable_read failed"));
    for path in ["/livez", "/health?serializable=true", "/readyz?exclude=linearizable_read"] {
        assert!(probe(replica, path).await.starts_with("200 "), "{path}");
    }
    let refused = post(replica, "/v3/kv/put", &["Grpc-Metadata-hasleader: true"], br#"{"key": "YQ=="}"#).await;
    assert_eq!(refused.status, 503);
    assert_eq!(refused.json().await, json!({"code": 14, "message": "etcdserver: no leader"}));
}

#[tokio::test]
async fn other_machine_has_no_gateway() {
    let service = Service::bootstrapped(1).await;
    for request in ["POST /v3/kv/range", "GET /version", "GET /health", "GET /readyz"] {
        assert_eq!(send(&service.replicas[0], request, &[], b"").await.error().await, "404 not_found");
    }
}

#[tokio::test]
async fn probes_answer_at_the_connection_limit() {
    let mut service = start(1).await;
    service.replicas[0].kill();
    service.replicas[0].option("--max-connections=4");
    service.replicas[0].start();
    service.leader().await;
    let replica = &service.replicas[0];
    let mut held = Vec::new();
    while post(replica, "/v3/kv/range", &[], br#"{"key":"YQ=="}"#).await.status != 503 {
        held.push(crate::http2::idle_connections(crate::http2::PREFACE, replica.client_address(), 4).await);
    }
    for path in ["/health", "/livez", "/readyz", "/version"] {
        assert!(probe(replica, path).await.starts_with("200"), "{path}");
    }
}
