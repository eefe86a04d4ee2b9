//! The metrics that have etcd's names.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt, stream};
use http_body_util::BodyExt;
use lockstep_etcd::pb::lease_client::LeaseClient;
use lockstep_etcd::pb::maintenance_client::MaintenanceClient;
use lockstep_etcd::pb::v3lockpb::LockRequest;
use lockstep_etcd::pb::v3lockpb::lock_client::LockClient;
use lockstep_etcd::pb::watch_client::WatchClient;
use prost::Message;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::{Code, Request};
use tower::ServiceExt;

use super::*;
use crate::certificates::with_machine;
use crate::http::{post, send, send_to};
use crate::service::eventually;

struct Page(String);

impl Page {
    async fn of(replica: &Replica) -> Self {
        let response = send_to(&replica.metrics_address(), "GET /metrics", &[], b"").await;
        Page(String::from_utf8(response.bytes().await).expect("text"))
    }

    /// Returns the samples of a metric whose labels contain all of `labels`.
    fn samples(&self, name: &str, labels: &[&str]) -> Vec<f64> {
        let lines = self.0.lines().filter(|line| line.split(['{', ' ']).next() == Some(name));
        let lines = lines.filter(|line| labels.iter().all(|label| line.contains(label)));
        lines.map(|line| line.rsplit_once(' ').expect("a value").1.parse().expect("a number")).collect()
    }

    fn get(&self, name: &str, labels: &[&str]) -> f64 {
        let [value] = self.samples(name, labels)[..] else { panic!("no single {name} {labels:?} in\n{}", self.0) };
        value
    }

    fn handled(&self, method: &str, code: &str) -> f64 {
        self.get("grpc_server_handled_total", &[&format!(r#"{{grpc_code="{code}",grpc_method="{method}","#)])
    }

    /// Returns the types of the metrics that have etcd's names.
    fn types(&self) -> BTreeMap<String, &str> {
        let all = self.0.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
        let own = all.filter(|(name, _)| name.starts_with("etcd_") || name.starts_with("grpc_"));
        own.map(|(name, kind)| (format!("{name}{}", if kind == "counter" { "_total" } else { "" }), kind)).collect()
    }
}

/// Waits until a sample meets a condition, and returns its page.
async fn until(replica: &Replica, name: &str, labels: &[&str], condition: impl Fn(f64) -> bool) -> Page {
    let probe =
        || async { Some(Page::of(replica).await).filter(|it| it.samples(name, labels).pop().is_some_and(&condition)) };
    eventually(&format!("{name} {labels:?} has its value"), probe).await
}

async fn status(replica: &Replica) -> pb::StatusResponse {
    MaintenanceClient::new(replica.channel()).status(pb::StatusRequest {}).await.expect("a status").into_inner()
}

#[tokio::test]
async fn names_and_types_are_those_of_the_reference() {
    let service = start(3).await;
    let replica = &service.replicas[0];
    put(replica, "key", "value").await;
    let page = until(replica, "etcd_server_quota_backend_bytes", &[], |bytes| bytes > 0.0).await;
    let reference = include_str!("../../../../docs/reference/etcd.md");
    let mut documented = BTreeMap::new();
    for row in reference.lines().map(|line| line.split(" | ").collect::<Vec<_>>()) {
        if let [names, kind @ ("gauge" | "counter" | "histogram"), ..] = row[..] {
            documented.extend(names.split('`').skip(1).step_by(2).map(|name| (name.to_owned(), kind)));
        }
    }
    assert_eq!(page.types(), documented);
    assert!(page.0.ends_with("\n# EOF\n") && page.0.matches("# EOF").count() == 1);

    let response = send(replica, "GET /metrics", &[], b"").await;
    assert_eq!(response.header("content-type"), Some(lockstep_telemetry::MEDIA_TYPE));
    assert_eq!(Page(String::from_utf8(response.bytes().await).expect("text")).types(), documented);
}

#[tokio::test]
async fn other_machines_have_none() {
    let service = Service::bootstrapped(1).await;
    let replica = &service.replicas[0];
    KvClient::new(replica.channel()).put(put_request("key", "value")).await.expect_err("another machine");
    assert_eq!(Page::of(replica).await.types(), BTreeMap::new());
    assert_eq!(send(replica, "GET /metrics", &[], b"").await.status, 404);
}

#[tokio::test]
async fn client_port_needs_a_certificate_for_all_keys() {
    let (ca, service) = with_machine(1, Genesis::ETCD).await;
    for (holder, expected) in [("replica", 403), ("write?prefix=a/", 403), ("read", 200)] {
        let request = http::Request::get("http://replica/metrics").body(Body::empty()).expect("a request");
        let response = ca.channel(holder, &service.replicas[0]).oneshot(request).await.expect("the replica responds");
        assert_eq!(response.status(), expected, "{holder}");
        let body = response.into_body().collect().await.expect("a body").to_bytes();
        assert_eq!(String::from_utf8_lossy(&body).contains("etcd_server_has_leader"), expected == 200, "{holder}");
    }
}

#[tokio::test]
async fn calls_are_counted_by_their_outcome() {
    let service = start(1).await;
    let replica = &service.replicas[0];
    let (mut kv, request) = (KvClient::new(replica.channel()), put_request("key", "value"));
    let response = kv.put(request.clone()).await.expect("a put").into_inner();
    let page = Page::of(replica).await;
    assert_eq!(page.get("etcd_network_client_grpc_received_bytes_total", &[]), request.encoded_len() as f64);
    assert_eq!(page.get("etcd_network_client_grpc_sent_bytes_total", &[]), response.encoded_len() as f64);

    assert_eq!(post(replica, "/v3/kv/put", &[], br#"{"key": "YQ=="}"#).await.status, 200);
    assert_eq!(kv.put(put_request("", "")).await.expect_err("no key").code(), Code::InvalidArgument);
    kv.put(pb::PutRequest { lease: 9, ..request }).await.expect_err("no such lease");
    let made_up =
        http::Request::post("http://replica/etcdserverpb.KV/MadeUp").header("content-type", "application/grpc");
    replica.channel().oneshot(made_up.body(Body::empty()).expect("a request")).await.expect("the replica responds");

    let page = Page::of(replica).await;
    let put = [r#"{grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}"#];
    assert_eq!(
        ["OK", "InvalidArgument", "NotFound", "Unavailable"].map(|it| page.handled("Put", it)),
        [2., 1., 1., 0.]
    );
    for (name, expected) in [("started_total", 4.), ("msg_sent_total", 2.), ("handling_seconds_count", 4.)] {
        assert_eq!(page.get(&format!("grpc_server_{name}"), &put), expected, "{name}");
    }
    assert_eq!(page.samples("grpc_server_started_total", &[]).iter().sum::<f64>(), 4.0);
    assert!(!page.0.contains("MadeUp"));
}

#[tokio::test]
async fn timeout_differs_from_cancellation() {
    let service = start(1).await;
    let replica = &service.replicas[0];
    for id in [1, 2] {
        LeaseClient::new(replica.channel()).lease_grant(pb::LeaseGrantRequest { id, ttl: 600 }).await.expect("a lease");
    }
    let (mut locks, request) = (LockClient::new(replica.channel()), |lease| LockRequest { name: bytes("lock"), lease });
    locks.lock(request(1)).await.expect("the lock is free");
    let mut hurried = Request::new(request(2));
    hurried.set_timeout(Duration::from_millis(600));
    locks.lock(hurried).await.expect_err("the lock is taken");
    let (name, lock) = ("grpc_server_handled_total", r#"grpc_method="Lock""#);
    let page = until(replica, name, &[lock, "DeadlineExceeded"], |count| count == 1.0).await;
    let within = |bound| page.get("grpc_server_handling_seconds_bucket", &[lock, bound]);
    assert!(within(r#"le="0.5""#) <= 1.0 && within(r#"le="+Inf""#) == 2.0);
    assert!(page.get("grpc_server_handling_seconds_sum", &[lock]) > 0.5);

    let labels = [lock];
    tokio::select! {
        result = locks.lock(request(2)) => panic!("the lock is taken: {result:?}"),
        _ = until(replica, "grpc_server_started_total", &labels, |count| count == 3.0) => {}
    }
    until(replica, name, &[lock, "Canceled"], |count| count == 1.0).await;
}

#[tokio::test]
async fn streams_count_until_they_end() {
    let service = start(1).await;
    let replica = &service.replicas[0];
    let create = pb::WatchCreateRequest { key: bytes("key"), ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
    let (requests, receiver) = futures::channel::mpsc::unbounded();
    let both = stream::iter([create.clone(), create]).chain(receiver);
    let mut responses = WatchClient::new(replica.channel()).watch(both).await.expect("a stream").into_inner();
    for _ in 0..2 {
        assert!(responses.message().await.expect("a response").is_some_and(|response| response.created));
    }
    // The first value is the query of etcd's dashboard.
    let open = |page: &Page| {
        let labels = [r#"grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream""#];
        let sum = |name| page.samples(name, &labels).iter().sum::<f64>();
        let gauge = |name| page.get(&format!("etcd_debugging_mvcc_{name}_total"), &[]);
        [sum("grpc_server_started_total") - sum("grpc_server_handled_total"), gauge("watch_stream"), gauge("watcher")]
    };
    let page = Page::of(replica).await;
    assert_eq!(open(&page), [1.0, 1.0, 2.0]);
    for name in ["grpc_server_msg_received_total", "grpc_server_msg_sent_total"] {
        assert_eq!(page.get(name, &["Watch"]), 2.0);
    }
    drop((requests, responses));
    eventually("the stream ends", || async { (open(&Page::of(replica).await) == [0.0; 3]).then_some(()) }).await;
    assert_eq!(Page::of(replica).await.handled("Watch", "Canceled"), 1.0);

    for (revision, code) in [(0, "OK"), (99, "OutOfRange")] {
        let request = pb::RangeRequest { key: bytes("key"), revision, ..Default::default() };
        if let Ok(chunks) = KvClient::new(replica.channel()).range_stream(request).await {
            chunks.into_inner().count().await;
        }
        assert_eq!(Page::of(replica).await.handled("RangeStream", code), 1.0, "{code}");
    }
}

#[tokio::test]
async fn store_has_the_values_that_clients_see() {
    let service = start(1).await;
    let (replica, mut kv) = (&service.replicas[0], KvClient::new(service.replicas[0].channel()));
    let store = |page: &Page| {
        ["keys_total", "current_revision", "compact_revision"]
            .map(|it| page.get(&format!("etcd_debugging_mvcc_{it}"), &[]))
    };
    for key in ["a", "b", "c", "a"] {
        put(replica, key, "value").await;
    }
    assert_eq!(store(&Page::of(replica).await), [3.0, 5.0, -1.0]);
    kv.delete_range(pb::DeleteRangeRequest { key: bytes("b"), ..Default::default() }).await.expect("a delete");
    kv.compact(pb::CompactionRequest { revision: 4, physical: true }).await.expect("a compaction");
    assert_eq!(store(&Page::of(replica).await), [2.0, 6.0, 4.0]);
    eventually("the metrics equal the status", || async {
        let (status, page) = (status(replica).await, Page::of(replica).await);
        let pairs = [
            ("etcd_mvcc_db_total_size_in_bytes", status.db_size as f64),
            ("etcd_server_quota_backend_bytes", status.db_size_quota as f64),
            ("etcd_server_proposals_committed_total", status.raft_index as f64),
            ("etcd_server_proposals_applied_total", status.raft_applied_index as f64),
            ("etcd_server_proposals_pending", 0.0),
        ];
        pairs.iter().all(|(name, value)| page.samples(name, &[]) == [*value]).then_some(())
    })
    .await;
}

#[tokio::test]
async fn failures_of_the_leader_and_of_the_quorum_show() {
    let mut service = start(3).await;
    let leader = service.leader().await;
    put(&service.replicas[leader], "key", &"v".repeat(100_000)).await;
    let (survivor, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let mut ids = Vec::new();
    for replica in &service.replicas {
        get(replica, "key").await;
        let id = format!("\"{:x}\"", status(replica).await.header.expect("a header").member_id);
        assert_eq!(Page::of(replica).await.get("etcd_server_id", &[&id]), 1.0);
        ids.push(id);
    }
    assert_eq!(ids.iter().collect::<BTreeSet<_>>().len(), 3);
    let (to_leader, to_survivor) = ([ids[leader].as_str()], [ids[survivor].as_str()]);
    let page = Page::of(&service.replicas[leader]).await;
    assert!(page.get("etcd_network_peer_sent_bytes_total", &to_survivor) > 100_000.0);
    assert!(page.get("etcd_disk_wal_fsync_duration_seconds_count", &[]) > 0.0);
    let round_trips = "etcd_network_peer_round_trip_time_seconds_count";
    let before = until(&service.replicas[survivor], round_trips, &to_leader, |count| count > 0.0).await;
    assert!(before.get("etcd_network_peer_received_bytes_total", &to_leader) > 100_000.0);
    let has_grown = |name: &str, labels: &[&str]| {
        let before = before.get(name, labels);
        move |now: f64| now > before
    };

    service.replicas[leader].kill();
    let replica = &service.replicas[survivor];
    let (changes, failures) = ("etcd_server_leader_changes_seen_total", "etcd_network_peer_sent_failures_total");
    until(replica, changes, &[], has_grown(changes, &[])).await;
    until(replica, failures, &to_leader, has_grown(failures, &to_leader)).await;
    until(replica, "etcd_network_active_peers", &to_leader, |is_active| is_active == 0.0).await;
    until(replica, "etcd_network_active_peers", &[&ids[other]], |is_active| is_active == 1.0).await;
    eventually("one survivor leads", || async {
        let pages = [Page::of(replica).await, Page::of(&service.replicas[other]).await];
        let sum = |name| pages.iter().map(|page| page.get(name, &[])).sum::<f64>();
        ([sum("etcd_server_is_leader"), sum("etcd_server_has_leader")] == [1.0, 2.0]).then_some(())
    })
    .await;

    service.replicas[other].kill();
    let replica = &service.replicas[survivor];
    until(replica, "etcd_server_has_leader", &[], |has_leader| has_leader == 0.0).await;
    let mut request = Request::new(put_request("key", "late"));
    request.set_timeout(Duration::from_secs(1));
    KvClient::new(replica.channel()).put(request).await.expect_err("no quorum");
    let failed = "etcd_server_proposals_failed_total";
    until(replica, failed, &[], has_grown(failed, &[])).await;
}
