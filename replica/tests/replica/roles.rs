//! Tests of which certificate may make which call.

use std::collections::BTreeSet;

use bytes::Bytes;
use http_body_util::Full;
use lockstep_client::{Client, Credentials, FailureCode, MachineError, WatchError, WatchOptions};
use lockstep_proof::{AdminPin, Signer};
use lockstep_tls::Certificates;
use lockstep_types::control::Inquiry;
use lockstep_types::kv::KvRequest;
use lockstep_types::{Genesis, ReplicaId};
use lockstep_wire::v1::admin_client::AdminClient;
use lockstep_wire::{Operation, v1};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tonic::body::Body;
use tonic::codegen::http;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::ServiceExt;

use crate::admin::metric;
use crate::certificates::{Ca, with_machine};
use crate::http2::framed;
use crate::service::{Replica, TOKEN, channel, connect_tls, genesis, with_token};
use crate::serving::request;
use crate::signing::admin_key;

/// The columns of [`table`], which are also those of the table in the manual.
const HOLDERS: [&str; 6] = ["replica", "read?prefix=a/", "read", "write?prefix=a/", "write", "admin"];

/// Returns each call with a request, and which holders may make it. `a/1` is within the prefixes and `b/1` is not.
#[rustfmt::skip]
fn table() -> Vec<(&'static str, &'static str, Vec<u8>)> {
    let empty = || framed(&v1::Empty {});
    vec![
        // replica, read with a prefix, read, write with a prefix, write, admin
        ("++++++", "Admin/Status", empty()),
        ("++++++", "Admin/RelayStatus", empty()),
        ("++++++", "Client/Locate", empty()),
        ("++++++", "Health/Check", empty()),
        ("++++++", "Health/Watch", empty()),
        ("++++++", "GET /v1/status", Vec::new()),
        ("-+++++", "ServerReflection/ServerReflectionInfo", Vec::new()),
        ("-+++++", "Byzantine/GetEpochs", empty()),
        ("--+-++", "Admin/Metrics", empty()),
        ("-+++++", "Client/Exchange", Vec::new()),

        ("-+++++", "KeyValue/Get", framed(&v1::GetRequest { key: "a/1".into() })),
        ("--+-++", "KeyValue/Get", framed(&v1::GetRequest { key: "b/1".into() })),
        ("-+++++", "KeyValue/Scan", framed(&v1::ScanRequest { prefix: "a/".into(), ..Default::default() })),
        ("--+-++", "KeyValue/Scan", framed(&v1::ScanRequest { start: "a/".into(), ..Default::default() })),
        ("-+++++", "KeyValue/Transaction", transaction("a/1", None)),
        ("--+-++", "KeyValue/Transaction", transaction("b/1", None)),
        ("---+++", "KeyValue/Transaction", transaction("a/1", Some("a/1"))),
        ("----++", "KeyValue/Transaction", transaction("a/1", Some("b/1"))),
        ("-+++++", "Client/Call", framed(&request(1, Operation::Read { body: get("a/1") }))),
        ("--+-++", "Client/Call", framed(&request(1, Operation::Read { body: get("b/1") }))),
        ("---+++", "Client/Call", plain(put("a/1"))),
        ("----++", "Client/Call", plain(put("b/1"))),
        ("-+++++", "Machine/Query", framed(&v1::MachineRequest { body: get("a/1") })),
        ("--+-++", "Machine/Query", framed(&v1::MachineRequest { body: get("b/1") })),
        ("--+-++", "Machine/Query", framed(&v1::MachineRequest { body: "undecodable".into() })),
        ("-+++++", "POST /v1/query", get("a/1").into()),
        ("--+-++", "POST /v1/query", get("b/1").into()),
        ("--+-++", "Machine/Watch", empty()),
        ("--+-++", "GET /v1/events", Vec::new()),
        ("--+-++", "GET /v1/openapi.json", Vec::new()),
        ("--+-++", "Control/Execute", framed(&v1::MachineRequest { body: Inquiry::Status.encode() })),

        ("---+++", "KeyValue/Put", framed(&v1::PutRequest { key: "a/1".into(), ..Default::default() })),
        ("----++", "KeyValue/Put", framed(&v1::PutRequest { key: "b/1".into(), ..Default::default() })),
        ("---+++", "KeyValue/Delete", framed(&v1::DeleteRequest { key: "a/1".into() })),
        ("----++", "KeyValue/Delete", framed(&v1::DeleteRequest { key: "b/1".into() })),
        ("---+++", "KeyValue/CompareAndSet", compare_and_set("a/1")),
        ("----++", "KeyValue/CompareAndSet", compare_and_set("b/1")),
        ("---+++", "Machine/Call", framed(&v1::MachineRequest { body: put("a/1") })),
        ("----++", "Machine/Call", framed(&v1::MachineRequest { body: put("b/1") })),
        ("---+++", "POST /v1/call", put("a/1").into()),
        ("----++", "POST /v1/call", put("b/1").into()),
        ("----++", "Byzantine/Submit", Vec::new()),
        ("----++", "Byzantine/PrepareCode", empty()),

        ("-----+", "Admin/Genesis", empty()),
        ("-----+", "Admin/Join", empty()),
        ("-----+", "Admin/HandOver", empty()),
        ("-----+", "Admin/ChangeMembers", empty()),
        ("-----+", "Admin/SuggestPeers", empty()),
        ("-----+", "Admin/AnnounceSite", empty()),
        ("-----+", "Admin/TakeSnapshot", empty()),
        ("-----+", "Admin/SetQuota", empty()),
        ("-----+", "Admin/UploadCode", empty()),
        ("-----+", "Admin/ActivateCode", empty()),
        ("-----+", "Admin/Import", empty()),
        ("-----+", "Admin/Unknown", empty()),
        ("-----+", "Backup/ReadSnapshot", empty()),
        ("-----+", "Backup/ReadLog", empty()),
        ("-----+", "Byzantine/GetBlocks", empty()),
    ]
}

pub fn get(key: &'static str) -> Bytes {
    KvRequest::Get { key: key.into() }.encode()
}

pub fn put(key: &'static str) -> Bytes {
    KvRequest::Put { key: key.into(), value: "value".into() }.encode()
}

fn plain(body: Bytes) -> Vec<u8> {
    framed(&request(1, Operation::Command(lockstep_types::Command::Plain { body })))
}

fn compare_and_set(key: &'static str) -> Vec<u8> {
    let expected = Some(v1::compare_and_set_request::Expected::ExpectedVersion(0));
    framed(&v1::CompareAndSetRequest { key: key.into(), expected, value: Bytes::new() })
}

/// Encodes a transaction that compares one key, and deletes another if the comparison fails.
fn transaction(compared: &'static str, deleted: Option<&'static str>) -> Vec<u8> {
    let compare = v1::Compare { key: compared.into(), expected: Some(v1::compare::Expected::Exists(false)) };
    let delete = |key: &'static str| v1::TransactionOperation {
        operation: Some(v1::transaction_operation::Operation::Delete(v1::DeleteRequest { key: key.into() })),
    };
    let otherwise = deleted.map(delete).into_iter().collect();
    framed(&v1::TransactionRequest { compares: vec![compare], then: Vec::new(), otherwise })
}

/// Makes a call over HTTP/2, and returns the head of the response.
async fn call(channel: &Channel, name: &str, headers: &[(&str, &str)], body: &[u8]) -> http::Response<Body> {
    let grpc = |package| {
        http::Request::post(format!("http://replica/{package}.{name}")).header("content-type", "application/grpc")
    };
    let request = match name.split_once(' ') {
        Some((method, path)) => http::Request::builder().method(method).uri(format!("http://replica{path}")),
        None if name.starts_with("Health/") => grpc("grpc.health.v1"),
        None if name.starts_with("ServerReflection/") => grpc("grpc.reflection.v1"),
        None => grpc("lockstep.v1"),
    };
    let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    let request = request.body(Body::new(Full::new(Bytes::copy_from_slice(body)))).expect("a request");
    channel.clone().oneshot(request).await.expect("the replica responds")
}

/// Makes a call over HTTP/1, and returns the status code.
async fn call_http1(holder: &Certificates, replica: &Replica, name: &str, body: &[u8]) -> u16 {
    let mut config = (*holder.current().client_config()).clone();
    config.alpn_protocols = vec![b"http/1.1".into()];
    let stream = connect_tls(&replica.client_address(), config.into()).await;
    let mut stream = BufReader::new(stream.expect("the replica is up"));
    let head = format!("{name} HTTP/1.1\r\nHost: replica\r\nContent-Length: {}\r\n\r\n", body.len());
    stream.write_all(&[head.as_bytes(), body].concat()).await.expect("the replica reads the request");
    let mut line = String::new();
    stream.read_line(&mut line).await.expect("a response");
    line[9..12].parse().expect("a status code")
}

/// Returns whether a call is allowed. An allowed call must succeed, unless its request is only a placeholder.
async fn is_allowed(
    (holder, channel): &(Certificates, Channel),
    replica: &Replica,
    name: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> bool {
    let response = call(channel, name, headers, body).await;
    if name.contains(' ') {
        assert!([200, 403].contains(&response.status().as_u16()), "{name}: {response:?}");
        assert_eq!(response.status(), call_http1(holder, replica, name, body).await, "{name}");
        return response.status() == 200;
    }
    let code = Status::from_header_map(response.headers()).map_or(Code::Ok, |status| status.code());
    let may_fail = ["Admin/", "Backup/", "Byzantine/"].iter().any(|service| name.starts_with(service));
    assert!(matches!(code, Code::Ok | Code::PermissionDenied) || may_fail, "{name}: {response:?}");
    code != Code::PermissionDenied && code != Code::Unauthenticated
}

#[tokio::test]
async fn each_certificate_may_make_exactly_its_calls() {
    let (ca, service) = with_machine(1, "KeyValue").await;
    let replica = &service.replicas[0];
    let holders = HOLDERS.map(|holder| (ca.holder(holder), ca.channel(holder, replica)));
    // An admin needs neither of these, and they are of no use to anybody else.
    let claims = [("authorization", &*format!("Bearer {TOKEN}")), ("lockstep-certificate-is-admin", "true")];
    let mut denials = 0;
    for (row, (expected, name, body)) in table().into_iter().enumerate() {
        let mut found = String::new();
        for (holder, caller) in HOLDERS.into_iter().zip(&holders) {
            let headers = if holder == "admin" { &[][..] } else { &claims };
            found.push(if is_allowed(caller, replica, name, headers, &body).await { '+' } else { '-' });
        }
        assert_eq!(found, expected, "row {row}: {name}");
        denials += found.matches('-').count() * if name.contains(' ') { 2 } else { 1 };
    }
    let counted = metric(replica, r#"lockstep_refusals_total{reason="permission_denied"}"#).await;
    assert_eq!(counted.to_string(), denials.to_string());

    let plaintext = channel(replica.client_address(), None);
    let claimed = call(&plaintext, "Admin/TakeSnapshot", &claims[1..], &framed(&v1::Empty {})).await;
    assert_eq!(Status::from_header_map(claimed.headers()).expect("an error").code(), Code::Unauthenticated);
}

#[test]
fn manual_has_the_same_table() {
    let manual = include_str!("../../../docs/reference/roles.md");
    let is_row = |line: &&str| line.starts_with("| ") && line.ends_with("| yes |");
    let rows: Vec<Vec<&str>> = manual.lines().filter(is_row).map(|line| line.split(" | ").collect()).collect();
    let table = table();
    for name in table.iter().map(|(_, name, _)| *name) {
        let mut documented: Vec<_> = rows.iter().filter(|row| row[0].contains(&format!("`{name}`"))).collect();
        if documented.is_empty() {
            documented.extend(rows.last());
        }
        // The manual's "own keys" stands for one row within the prefixes and one outside.
        let marks = |row: &[&str], own_keys: char| -> String {
            let mark = |cell: &&str| match cell.trim_end_matches(" |") {
                "yes" => '+',
                "own keys" => own_keys,
                _ => '-',
            };
            row[1..].iter().map(mark).collect()
        };
        let documented: BTreeSet<String> =
            documented.iter().flat_map(|row| [marks(row, '+'), marks(row, '-')]).collect();
        let tested = table.iter().filter(|(_, other, _)| *other == name).map(|(marks, ..)| (*marks).to_owned());
        assert_eq!(documented, tested.collect(), "{name}");
    }
}

#[tokio::test]
async fn prefixes_are_denied_at_a_webassembly_machine() {
    let (ca, service) = with_machine(1, Genesis::WASM).await;
    let machine = ca.library("write?prefix=a/", &service).machine();
    let keyed = machine.call_with_key("key", put("a/1")).await;
    for result in [machine.call(put("a/1")).await, machine.query(get("a/1")).await, keyed] {
        let Err(MachineError::Failed(failure)) = result else { panic!("not denied: {result:?}") };
        assert_eq!(failure.code, FailureCode::PermissionDenied);
        let message = failure.to_string();
        assert!(
            message.starts_with("permission denied: the certificate") && message.contains("WebAssembly"),
            "{message}"
        );
    }
    let watch = machine.watch(WatchOptions::default()).await;
    assert!(matches!(watch, Err(WatchError::Denied(_))), "{watch:?}");

    let unlimited = ca.library("write", &service).machine().call("request").await;
    assert_eq!(unlimited, Err(MachineError::Failed(FailureCode::NoCode.into())));
}

#[tokio::test]
async fn byzantine_replica_takes_its_genesis_only_from_an_admin_certificate() {
    let ca = Ca::new();
    let service = ca.start(1, &["--fault-model=byzantine", "--tls-clients=optional"]);
    let replica = &service.replicas[0];
    let others = [2, 3, 4].map(|byte| ReplicaId::from_bytes([byte; 16]));
    let voters = [&[replica.up().await.replica][..], &others].concat();
    let genesis = AdminPin::seal(genesis(1, voters), &admin_key().public_key());
    let request = v1::GenesisRequest { genesis: genesis.encode().into() };
    let join = v1::JoinRequest { genesis: request.genesis.clone(), slot: 5 };

    // Another replica has the token and the replicas' certificate.
    for channel in [channel(replica.client_address(), None), ca.channel("replica", replica)] {
        let mut faulty = AdminClient::new(channel);
        let offered = faulty.genesis(with_token(request.clone(), TOKEN)).await.map(drop);
        let joined = faulty.join(with_token(join.clone(), TOKEN)).await.map(drop);
        assert_eq!([offered, joined].map(|result| result.expect_err("denied").code()), [Code::PermissionDenied; 2]);
    }
    let mut admin = AdminClient::new(ca.channel("admin", replica));
    assert!(admin.genesis(request).await.expect("the admin may").into_inner().created);

    let credentials = Credentials::new(genesis, admin_key());
    for holder in HOLDERS {
        let connected = Client::connect_signed(ca.options(holder, &service), credentials.clone());
        assert_eq!(connected.is_err_and(|error| error.is_permission_denied()), !["write", "admin"].contains(&holder));
    }
}
