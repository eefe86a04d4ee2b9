//! Tests of the gateway, and of the client library behind it, in front of four real Byzantine replicas.

use futures::FutureExt;
use lockstep_client::{Activation, Client, ClientOptions, Credentials, SavedReceipt};
use lockstep_proof::{AdminPin, SecretKey, Signer};
use lockstep_replica::Gateway;
use lockstep_types::kv::KvRequest;
use lockstep_types::{CodeLimits, Failure, Genesis, Outcome};
use lockstep_wasm::Module;
use lockstep_wire::v1::client_client::ClientClient;
use lockstep_wire::v1::key_value_client::KeyValueClient;
use lockstep_wire::v1::machine_client::MachineClient;
use lockstep_wire::{convert, v1};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::error::Elapsed;
use tokio::time::timeout;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

use crate::http::send_to;
use crate::probe::{request, text};
use crate::service::{Replica, Service, TIMEOUT, eventually, genesis, with_key};
use crate::signing::{self, admin_key};

pub fn client(service: &Service, key: SecretKey) -> Client {
    let options = ClientOptions::new(service.replicas.iter().map(Replica::client_address)).with_timeout(TIMEOUT);
    Client::connect_signed(options, Credentials::new(service.genesis.clone().expect("a genesis"), key))
        .expect("a client")
}

/// Starts a service with this code, and returns the client of its admin too.
pub async fn with_code(code: &[u8]) -> (Service, Client) {
    let mut service = Service::stopped(4);
    service.replicas.iter_mut().for_each(signing::start);
    let wasm = |genesis: &Genesis| Genesis { machine: Genesis::WASM.to_owned(), ..genesis.clone() };
    service.bootstrap_with(|genesis| *genesis = AdminPin::seal(wasm(genesis), &admin_key().public_key())).await;
    let client = client(&service, admin_key());
    let admin = client.signed_admin().expect("the client signs");
    let module = Module::from_file(code).expect("a valid component");
    admin.upload_code(module.id(), module.packed()).await.expect("the service is up");
    eventually("the code is active", || async {
        let activation = admin.activate_code(module.id(), CodeLimits::default()).await.expect("the service is up");
        (activation == Activation::Active).then_some(())
    })
    .await;
    (service, client)
}

/// A gateway that stops when `stop` is dropped.
struct Running {
    address: String,
    channel: Channel,
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<(), Elapsed>>,
}

async fn start(client: Client) -> Running {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let (address, (stop, stopped)) = (listener.local_addr().expect("an address").to_string(), oneshot::channel());
    let task = tokio::spawn(Gateway::new(client).expect("the client signs").serve(listener, stopped.map(drop).boxed()));
    let channel = Endpoint::from_shared(format!("http://{address}")).expect("an address").connect_lazy();
    Running { address, channel, stop, task }
}

async fn reports(gateway: &Running, wanted: ServingStatus) {
    eventually("the gateway reports its health", || async {
        let response = HealthClient::new(gateway.channel.clone()).check(HealthCheckRequest::default()).await;
        (response.expect("the gateway is up").into_inner().status() == wanted).then_some(())
    })
    .await;
    let checked = crate::http::send_to(&gateway.address, "HEAD /v1/ready", &[], b"").await;
    assert_eq!(checked.status, if wanted == ServingStatus::Serving { 200 } else { 503 });
}

#[tokio::test]
async fn key_value_calls_work_once_the_key_is_authorized() {
    let mut service = signing::bootstrapped(|_| {}).await;
    let key = SecretKey::from_seed([2; 32]);
    let admin = client(&service, admin_key()).signed_admin().expect("the client signs");
    admin.client_keys().await.expect("the service is up");
    let gateway = start(client(&service, key.clone())).await;
    let mut kv = KeyValueClient::new(gateway.channel.clone());
    let put = || v1::PutRequest { key: "colour".into(), value: "blue".into() };
    assert_eq!(kv.put(put()).await.expect_err("the key is unknown").code(), Code::PermissionDenied);
    let watched = MachineClient::new(gateway.channel.clone()).watch(v1::WatchRequest::default()).await;
    assert_eq!(watched.expect_err("the key is unknown").code(), Code::PermissionDenied);
    reports(&gateway, ServingStatus::NotServing).await;

    admin.add_client_key(key.public_key()).await.expect("the service is up");
    reports(&gateway, ServingStatus::Serving).await;
    for _ in 0..2 {
        assert_eq!(kv.put(with_key(put(), "once")).await.expect("a receipt").into_inner().version, 1);
    }
    service.replicas[3].kill();
    assert_eq!(kv.put(put()).await.expect("a receipt").into_inner().version, 2);

    let mut sessions = ClientClient::new(gateway.channel.clone());
    let located = sessions.locate(v1::LocateRequest {}).await.expect("the gateway is up").into_inner();
    assert_eq!(convert::service_id("id", &located.service_id), Ok(Some(admin.genesis().service)));
    let open = v1::request::Operation::OpenSession(v1::OpenSession { nonce: vec![0; 16].into() });
    let refused = sessions.call(v1::Request { operation: Some(open), ..Default::default() }).await;
    assert_eq!(refused.expect_err("there are no sessions").code(), Code::Unimplemented);
}

#[tokio::test]
async fn plain_client_call_with_a_key_executes_once() {
    let service = signing::bootstrapped(|_| {}).await;
    let client = client(&service, admin_key());
    assert_eq!(client.kv().put("colour", "red").await, Ok(1));
    let gateway = start(client.clone()).await;
    let body = KvRequest::Put { key: "colour".into(), value: "blue".into() }.encode();
    let put = v1::Request { operation: Some(v1::request::Operation::Plain(v1::Plain { body })), ..Default::default() };
    for _ in 0..2 {
        ClientClient::new(gateway.channel.clone()).call(with_key(put.clone(), "once")).await.expect("a receipt");
    }
    assert_eq!(client.kv().put("colour", "green").await, Ok(3));
}

/// Returns whether the gateway answers a further request on a connection, as opposed to having closed it.
pub async fn answers(stream: &mut (impl AsyncReadExt + AsyncWriteExt + Unpin)) -> bool {
    let exchange = async {
        stream.write_all(b"HEAD /none HTTP/1.1\r\nHost: localhost\r\n\r\n").await?;
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await?);
        }
        std::io::Result::Ok(head.starts_with(b"HTTP/1.1 404"))
    };
    timeout(TIMEOUT, exchange).await.expect("in time").unwrap_or(false)
}

/// Returns a client for tests in which no request reaches a replica.
pub fn idle_client() -> Client {
    let mut service = Service::stopped(4);
    let voters = (1..=4).map(|seed| SecretKey::from_seed([seed; 32]).public_key().replica_id()).collect();
    service.genesis = Some(AdminPin::seal(genesis(1, voters), &admin_key().public_key()));
    client(&service, admin_key())
}

#[tokio::test]
async fn new_connection_displaces_the_oldest_at_the_limit() {
    crate::connections::raise_file_limit();
    let (gateway, mut streams) = (start(idle_client()).await, Vec::new());
    for _ in 0..=512 {
        let mut stream = TcpStream::connect(&gateway.address).await.expect("the gateway is up");
        assert!(answers(&mut stream).await);
        streams.push(stream);
    }
    assert!(!answers(&mut streams[0]).await);
    assert!(answers(&mut streams[1]).await);
    let live = HealthCheckRequest { service: "lockstep.live".to_owned() };
    HealthClient::new(gateway.channel.clone()).check(live).await.expect("a gRPC client gets in too");
}

#[tokio::test]
async fn headers_are_limited_in_size_and_time() {
    let gateway = start(idle_client()).await;
    // This fills the buffer exactly. Unread bytes would turn the response into a reset.
    let mut large = b"GET /none HTTP/1.1\r\nPadding: ".to_vec();
    large.resize(32 << 10, b'a');
    let mut stream = TcpStream::connect(&gateway.address).await.expect("the gateway is up");
    stream.write_all(&large).await.expect("the gateway reads");
    let mut response = String::new();
    timeout(TIMEOUT, stream.read_to_string(&mut response)).await.expect("in time").expect("a response");
    assert!(response.starts_with("HTTP/1.1 431"), "{response}");

    let mut stream = TcpStream::connect(&gateway.address).await.expect("the gateway is up");
    assert!(answers(&mut stream).await);
    stream.write_all(b"GET /none HTTP/1.1\r\nHost: local").await.expect("the gateway reads");
    tokio::time::pause();
    let closed = timeout(std::time::Duration::from_secs(600), stream.read_to_end(&mut Vec::new())).await.is_ok();
    assert!(closed, "the gateway waits for the rest of the headers");
}

#[tokio::test]
async fn streams_and_apis_of_a_replica_are_unimplemented() {
    let gateway = start(idle_client()).await;
    for path in [
        "/lockstep.v1.Client/Exchange",
        "/lockstep.v1.Byzantine/Submit",
        "/lockstep.v1.Admin/Status",
        "/etcdserverpb.KV/Range",
    ] {
        let request = tonic::codegen::http::Request::post(path).header("content-type", "application/grpc");
        let request = request.body(tonic::body::Body::empty()).expect("a request");
        let response = tower::ServiceExt::oneshot(gateway.channel.clone(), request).await.expect("a response");
        let status = tonic::Status::from_header_map(response.headers()).expect("a status");
        assert_eq!(status.code(), Code::Unimplemented, "{path}");
    }
}

async fn returns_receipts(gateway: &Running, genesis: &Genesis) {
    let post = async |request: &str, key: &str, body: &str| {
        let (key, length) = (format!("Idempotency-Key: {key}"), format!("Content-Length: {}", body.len()));
        let headers = ["Lockstep-Receipt: true", &key, &length];
        send_to(&gateway.address, request, &headers, body.as_bytes()).await.json().await
    };
    let proven = |response: &serde_json::Value| {
        let receipt = SavedReceipt::from_json(response["receipt"].to_string()).expect("a receipt");
        receipt.verify(genesis).expect("a valid receipt").outcome
    };
    let (call, query, rejected) = tokio::join!(
        post("POST /v1/call", "a", "echo one"),
        post("POST /v1/query", "b", "echo two"),
        post("POST /v1/call", "c", "reject three"),
    );
    assert_eq!([&call["reply"], &query["reply"], &rejected["detail"]], ["one", "two", "three"]);
    let outcomes = [Ok("one".into()), Ok("two".into()), Err(Failure::rejected("three"))].map(Outcome::from);
    assert_eq!([&call, &query, &rejected].map(proven), outcomes);
    let reused = post("POST /v1/call", "a", "echo four").await;
    assert_eq!((&reused["code"], reused.get("receipt")), (&json!("key_reused"), None));
}

#[tokio::test]
async fn deployed_machine_is_called_and_watched() {
    let (service, client) = with_code(&lockstep_guests::probe(1)).await;

    let gateway = start(client).await;
    let mut machine = MachineClient::new(gateway.channel.clone());
    let mut events = machine.watch(v1::WatchRequest::default()).await.expect("a watch").into_inner();
    assert_eq!(text(machine.call(request("increment")).await.expect("a receipt")), "1");
    let emit = send_to(&gateway.address, "POST /v1/call", &["Content-Length: 10"], b"emit a one").await;
    assert_eq!(emit.status, 200);
    assert_eq!(send_to(&gateway.address, "POST /v1/query", &["Content-Length: 5"], b"count").await.json().await, 1);
    let status = send_to(&gateway.address, "GET /v1/status", &[], b"").await.json().await;
    assert_eq!([&status["machine"]["last_event"], &status["invalid_receipts"]], [&json!(1), &json!({})]);
    assert_eq!(send_to(&gateway.address, "GET /v1/events?after=2", &[], b"").await.error().await, "400 unknown_event");
    let foreign = send_to(&gateway.address, "GET /v1/status", &["Origin: http://site.example"], b"").await;
    assert_eq!(foreign.error().await, "403 forbidden_origin");

    let document = send_to(&gateway.address, "GET /v1/openapi.json", &[], b"").await.json().await;
    assert_eq!(document["openapi"], "3.1.0");
    returns_receipts(&gateway, service.genesis.as_ref().expect("a genesis")).await;

    let event = loop {
        if let Some(event) = events.message().await.expect("no error").expect("a batch").events.pop() {
            break event;
        }
    };
    assert_eq!((event.sequence, &event.payload[..]), (1, &b"one"[..]));
    drop(gateway.stop);
    assert_eq!(events.message().await.expect_err("the stream ends").code(), Code::Unavailable);
    gateway.task.await.expect("no panic").expect("a clean shutdown");
}
