//! Requests that stay open must leave memory, streams and connections for those that do not.

use bytes::Bytes;
use futures::future::join_all;
use h2::client::SendRequest;
use lockstep_etcd::pb::v3electionpb::{CampaignRequest, LeaderRequest};
use lockstep_etcd::pb::v3lockpb::LockRequest;
use lockstep_etcd::pb::watch_request::RequestUnion;
use lockstep_etcd::{Operation, pb};
use tokio::time::timeout;
use tonic::Status;
use tonic::codegen::http::Request;

use super::concurrency::{enqueue, grant};
use super::{bytes, put_request, start_with};
use crate::admin::metric;
use crate::http::{post, send};
use crate::http2::{Call, begin, connect, framed};
use crate::service::{Replica, TIMEOUT, eventually};

/// The smallest pools, which have 8 MiB for calls and 11 MiB for watches.
const LITTLE_MEMORY: &str = "--client-memory-bytes=1048576";
const LOCK: &str = "/v3lockpb.Lock/Lock";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

/// Returns the path and the body of each kind of request that stays open while the lease 1 holds the lock `lock`.
fn kinds() -> [(&'static str, Bytes); 13] {
    let create = RequestUnion::CreateRequest(pb::WatchCreateRequest { key: bytes("idle"), ..Default::default() });
    let campaign = CampaignRequest { name: bytes("lock"), lease: 2, value: vec![7; 200_000].into() };
    [
        ("/etcdserverpb.Watch/Watch", framed(&pb::WatchRequest { request_union: Some(create) })),
        (KEEP_ALIVE, Vec::new()),
        (LOCK, framed(&LockRequest { name: bytes("lock"), lease: 2 })),
        ("/v3electionpb.Election/Campaign", framed(&campaign)),
        ("/v3electionpb.Election/Observe", framed(&LeaderRequest { name: bytes("vacant") })),
        ("/lockstep.v1.Client/Exchange", Vec::new()),
        ("/lockstep.v1.Machine/Watch", framed(&())),
        ("/grpc.health.v1.Health/Watch", framed(&())),
        ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", Vec::new()),
        ("/v3/watch", br#"{"create_request": {"key": "aWRsZQ=="}}"#.to_vec()),
        ("/v3/lease/keepalive", Vec::new()),
        ("/v3/election/observe", br#"{"name": "dmFjYW50"}"#.to_vec()),
        ("/v1/events", Vec::new()),
    ]
    .map(|(path, body)| (path, body.into()))
}

async fn open(calls: &SendRequest<Bytes>, path: &str, body: Bytes) -> Call {
    // A stream of requests stays open on both sides.
    let ends = !body.is_empty();
    if !path.starts_with("/v3/") && !path.starts_with("/v1/") {
        return begin(calls, path, body, ends).await;
    }
    let request = Request::builder().method(if path == "/v1/events" { "GET" } else { "POST" });
    let request = request.uri(format!("http://replica{path}")).body(()).expect("a request");
    let mut calls = calls.clone().ready().await.expect("the connection is up");
    let (response, mut sender) = calls.send_request(request, false).expect("a new stream");
    sender.send_data(body, ends).expect("a new stream");
    (response, sender)
}

/// Completes if the replica refuses a request or ends it. The request stays open for as long as the future lives.
async fn refusal((response, _sender): Call) {
    let response = response.await.expect("a response");
    if response.status().is_success() && Status::from_header_map(response.headers()).is_none() {
        let mut body = response.into_body();
        while let Some(Ok(data)) = body.data().await {
            body.flow_control().release_capacity(data.len()).expect("the bytes were received");
        }
    }
}

/// Makes a call that must get a response.
async fn short_call(calls: &SendRequest<Bytes>, path: &str, request: Vec<u8>) -> Result<(), String> {
    let call = async {
        let response = begin(calls, path, request.into(), true).await.0.await.expect("a response");
        let refusal = Status::from_header_map(response.headers());
        response.into_body().data().await.and_then(Result::ok).map(drop).ok_or(format!("{path}: {refusal:?}"))
    };
    timeout(TIMEOUT, call).await.unwrap_or(Err(format!("{path} starved")))
}

/// Checks that a connection can write much and take a free lock.
async fn assert_served(calls: &SendRequest<Bytes>, beside: &str) {
    let put = |number| Operation::RequestPut(put_request(&format!("key{number}"), &"v".repeat(3000)));
    let success = (0..100).map(|number| pb::RequestOp { request: Some(put(number)) }).collect();
    for (path, request) in [
        ("/etcdserverpb.KV/Txn", framed(&pb::TxnRequest { success, ..Default::default() })),
        (LOCK, framed(&LockRequest { name: bytes("free"), lease: 1 })),
    ] {
        assert_eq!(short_call(calls, path, request).await, Ok(()), "beside {beside}");
    }
}

/// Opens requests of each kind on one connection until one is refused, and then makes short ones.
async fn fill_with_each_kind(options: &[&str], kinds: &[(&str, Bytes)]) {
    let service = start_with(1, &[options, &["--log-level=info"]].concat()).await;
    let replica = &service.replicas[0];
    tokio::join!(grant(replica, 1), grant(replica, 2));
    enqueue(replica, 1).await.await.expect("no panic").expect("the lock is free");
    let renew = async |calls| short_call(&calls, KEEP_ALIVE, framed(&pb::LeaseKeepAliveRequest { id: 1 })).await;
    for (path, body) in kinds {
        let calls = connect(&replica.client_address(), 65_535).await;
        let (refused, mut refusals) = tokio::sync::mpsc::unbounded_channel();
        let mut requests = tokio::task::JoinSet::new();
        while refusals.try_recv().is_err() {
            assert!(requests.len() < 2000, "{path} has no limit");
            for _ in 0..4 {
                let call = timeout(TIMEOUT, open(&calls, path, body.clone())).await.expect(path);
                let refused = refused.clone();
                requests.spawn(async move {
                    refusal(call).await;
                    refused.send(())
                });
            }
            // This waits for the replica, and must never starve either.
            let read = framed(&pb::RangeRequest { key: bytes("idle"), ..Default::default() });
            assert_eq!(short_call(&calls, "/etcdserverpb.KV/Range", read).await, Ok(()), "beside {path}");
        }
        assert!(requests.len() > 12, "{path} was refused at once");
        let other = connect(&replica.client_address(), 65_535).await;
        assert_served(&calls, path).await;
        assert_served(&other, path).await;
        assert_eq!(renew(other).await, Ok(()), "beside {path}");
        if !body.is_empty() || path.contains("Reflection") {
            assert_eq!(renew(calls.clone()).await, Ok(()), "beside {path}");
        }
        drop((requests, calls));
        released(replica).await;
    }
}

async fn released(replica: &Replica) {
    let is_free = || async { (metric(replica, "lockstep_client_memory_bytes").await == 0.0).then_some(()) };
    eventually("the memory is released", is_free).await;
}

#[tokio::test]
async fn no_kind_takes_the_memory_of_short_requests() {
    fill_with_each_kind(&[LITTLE_MEMORY], &kinds()).await;
}

#[tokio::test]
async fn no_kind_takes_all_streams_of_a_connection() {
    fill_with_each_kind(&["--max-streams=64"], &kinds()).await;
}

#[tokio::test]
async fn no_kind_takes_all_connections() {
    let service = start_with(1, &["--max-connections=32"]).await;
    let replica = &service.replicas[0];
    tokio::join!(grant(replica, 1), grant(replica, 2));
    enqueue(replica, 1).await.await.expect("no panic").expect("the lock is free");
    let open = || metric(replica, "lockstep_client_connections");
    eventually("the setup's connections have closed", || async { (open().await == 0.0).then_some(()) }).await;
    let watch = async || post(replica, "/v3/watch", &[], br#"{"create_request": {"key": "aWRsZQ=="}}"#).await;
    let mut held = join_all((0..14).map(|_| watch())).await;
    held.extend(join_all((0..14).map(|_| send(replica, "GET /v1/events", &[], b""))).await);
    assert!(held.iter().all(|response| response.status == 200));

    assert_eq!(watch().await.status, 503);
    assert_eq!(send(replica, "GET /v1/events", &[], b"").await.error().await, "503 overloaded");
    for (path, body, status) in [
        ("lock/lock", r#"{"name": "bG9jaw==", "lease": 2}"#, 503),
        ("lock/lock", r#"{"name": "ZnJlZQ==", "lease": 2}"#, 200),
        ("lease/keepalive", r#"{"ID": 2}"#, 200),
        ("kv/put", r#"{"key": "YQ=="}"#, 200),
    ] {
        eventually("earlier requests have left", || async { (open().await == 28.0).then_some(()) }).await;
        assert_eq!(post(replica, &format!("/v3/{path}"), &[], body.as_bytes()).await.status, status, "{path} {body}");
    }
    held.pop();
    eventually("a watch gets the free place", || async { (watch().await.status == 200).then_some(()) }).await;
}
