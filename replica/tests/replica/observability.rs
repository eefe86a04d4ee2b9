//! Tests of request ids in the logs and of the metrics port.

use std::collections::BTreeSet;

use lockstep_types::kv::KvRequest;
use lockstep_types::{Command, Outcome, RequestId};
use lockstep_wire::{Answer, v1};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Request;

use crate::service::{Replica, Service, eventually};
use crate::serving::{Stream, command};

async fn page(replica: &Replica, path: &str) -> String {
    let mut stream = TcpStream::connect(replica.metrics_address()).await.expect("the replica is up");
    let request = format!("GET {path} HTTP/1.1\r\nHost: replica\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.expect("the port is open");
    let mut page = String::new();
    stream.read_to_string(&mut page).await.expect("read the page");
    page
}

/// Returns the log lines that contain all of `parts`.
fn lines(replica: &Replica, parts: &[&str]) -> Vec<String> {
    let log = replica.log();
    log.lines().filter(|line| parts.iter().all(|part| line.contains(part))).map(str::to_owned).collect()
}

async fn logged(replica: &Replica, parts: &[&str]) -> String {
    eventually(&format!("the log has {parts:?}"), || async { lines(replica, parts).pop() }).await
}

#[tokio::test]
async fn session_request_has_same_id_on_follower_and_leader() {
    let mut service = Service::bootstrapped(3).await;
    let leader = service.leader().await;
    let follower = (leader + 1) % 3;
    let mut stream = Stream::open(&service.replicas[follower]).await;
    let session = stream.open_session(7).await;
    let body = KvRequest::Put { key: "key".into(), value: "value".into() }.encode();
    let execute = Command::Execute { session, sequence: 1, acknowledged: 0, body };
    let answer = stream.ask(command(2, execute)).await;
    assert!(matches!(answer, Answer::Outcome(Outcome::Replied { .. })), "{answer:?}");

    let request = format!("request={}", RequestId { session, sequence: 1 });
    let follower = &service.replicas[follower];
    let leader = &service.replicas[leader];
    for (replica, message, field) in [
        (follower, ": request received", "kind=\"command\""),
        (follower, ": request forwarded", "to=r"),
        (leader, ": forwarded request received", "from=r"),
        (leader, ": forwarded request executed", "to=r"),
        (follower, ": request answered", "outcome=replied"),
    ] {
        logged(replica, &[&request, message, field]).await;
    }
}

#[tokio::test]
async fn unary_call_is_logged_with_its_trace_id() {
    let mut service = Service::bootstrapped(3).await;
    let leader = service.leader().await;
    let follower = &service.replicas[(leader + 1) % 3];
    let mut put = Request::new(v1::PutRequest { key: "key".into(), value: "value".into() });
    let traceparent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    put.metadata_mut().insert("traceparent", traceparent.parse().expect("a valid header value"));
    follower.kv().put(put).await.expect("a quorum is up");

    let request = "request=0af7651916cd43dd8448eb211c80319c";
    logged(follower, &[request, ": request received"]).await;
    logged(follower, &[request, "request answered", "outcome=replied"]).await;
    // The forward number links the follower's lines to the leader's.
    let forwarded = logged(follower, &[request, "request forwarded", "to=r"]).await;
    let number = forwarded.split("forward=").nth(1).and_then(|rest| rest.split(' ').next()).expect("a number");
    logged(&service.replicas[leader], &[&format!("forward={number}"), "forwarded request received", "from=r"]).await;
}

#[tokio::test]
async fn unary_error_echoes_request_id() {
    let service = Service::without_genesis(1).await;
    let mut get = Request::new(v1::GetRequest { key: "key".into() });
    get.metadata_mut().insert("x-request-id", "order-17".parse().expect("a valid header value"));
    let error = service.replicas[0].kv().get(get).await.expect_err("not bootstrapped");
    assert_eq!(error.metadata().get("x-request-id").expect("the id is echoed"), "order-17");
    let page = page(&service.replicas[0], "/metrics").await;
    assert!(page.contains("lockstep_refusals_total{reason=\"not_started\"} 1"), "{page}");
}

#[tokio::test]
async fn other_paths_point_to_metrics() {
    let service = Service::without_genesis(1).await;
    let root = page(&service.replicas[0], "/").await;
    assert!(root.starts_with("HTTP/1.1 200 OK") && root.ends_with("metrics are at /metrics\n"), "{root}");
    let other = page(&service.replicas[0], "/metric").await;
    assert!(other.starts_with("HTTP/1.1 404") && other.ends_with("not found; metrics are at /metrics\n"), "{other}");
}

#[tokio::test]
async fn leader_metrics_report_failures_tolerated() {
    let mut service = Service::bootstrapped(3).await;
    let leader = service.leader().await;
    service.replicas[leader].put("key", "value").await.expect("a quorum is up");
    eventually("both followers are connected", || async {
        page(&service.replicas[leader], "/metrics").await.contains("\nlockstep_failures_tolerated 1\n").then_some(())
    })
    .await;
    let text = page(&service.replicas[leader], "/metrics").await;
    for line in ["lockstep_voters 3", "lockstep_voters_connected 3", "lockstep_leader_known 1", "lockstep_is_leader 1"]
    {
        assert!(text.contains(&format!("\n{line}\n")), "{line:?} is missing in\n{text}");
    }
    let value = |name: &str| -> f64 {
        let line = text.lines().find_map(|line| line.strip_prefix(&format!("{name} ")));
        line.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("no {name} in\n{text}"))
    };
    assert!(value("lockstep_log_bytes") > 0.0 && value("lockstep_volume_size_bytes") > 0.0, "{text}");
    // A real replica serves exactly the metrics of the golden file.
    let names = |page: &str| -> BTreeSet<String> {
        page.lines().filter_map(|line| line.strip_prefix("# TYPE ")).map(str::to_owned).collect()
    };
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/monitoring/pages/replica.txt");
    let mut expected = names(&std::fs::read_to_string(file).expect("read the golden file"));
    // This one has a series for each peer that has misbehaved.
    assert!(expected.remove("lockstep_byzantine_peer_faults counter"));
    // These have one for each destination.
    expected.retain(|name| !name.starts_with("lockstep_outbox_") || name.contains("paused"));
    assert_eq!(names(&text), expected);
}
