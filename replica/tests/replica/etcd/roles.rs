//! The roles and prefixes of certificates in etcd's API.

use futures::stream;
use http_body_util::BodyExt;
use lockstep_etcd::pb::cluster_client::ClusterClient;
use lockstep_etcd::pb::kv_client::KvClient;
use lockstep_etcd::pb::lease_client::LeaseClient;
use lockstep_etcd::pb::{v3electionpb as election, v3lockpb as lock};
use lockstep_etcd::{Operation, pb};
use lockstep_types::Genesis;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::ServiceExt;

use super::{bytes, get, put_request};
use crate::certificates::with_machine;
use crate::http2::framed;

const HOLDERS: [&str; 6] = ["replica", "read?prefix=a/", "read", "write?prefix=a/", "write", "admin"];
/// The leases that have the keys `a/leased` and `b/leased`.
const OWN: i64 = 10;
const FOREIGN: i64 = 11;

/// Returns each call with a request, and which holders may make it.
#[rustfmt::skip]
fn table() -> Vec<(&'static str, &'static str, Vec<u8>)> {
    let range = |key, end| pb::RangeRequest { key: bytes(key), range_end: bytes(end), ..Default::default() };
    let leased = |lease| pb::PutRequest { lease, ..put_request("a/1", "") };
    let delete = |key| framed(&pb::DeleteRangeRequest { key: bytes(key), ..Default::default() });
    let time_to_live = |id| framed(&pb::LeaseTimeToLiveRequest { id, keys: true });
    let campaign = |name| framed(&election::CampaignRequest { name: bytes(name), lease: OWN, value: bytes("") });
    let leader = |name| framed(&election::LeaderRequest { name: bytes(name) });
    let empty = || framed(&());
    vec![
        // replica, read with a prefix, read, write with a prefix, write, admin
        ("-+++++", "etcdserverpb.KV/Range", framed(&range("a/", "a0"))),
        ("-+++++", "etcdserverpb.KV/RangeStream", framed(&range("a/", "a0"))),
        ("--+-++", "etcdserverpb.KV/RangeStream", framed(&range("a/", "\0"))),
        ("--+-++", "etcdserverpb.KV/Range", framed(&range("a/", "\0"))),
        ("---+++", "etcdserverpb.KV/Put", framed(&leased(OWN))),
        ("----++", "etcdserverpb.KV/Put", framed(&leased(FOREIGN))),
        ("----++", "etcdserverpb.KV/Put", framed(&put_request("b/1", ""))),
        ("---+++", "etcdserverpb.KV/DeleteRange", delete("a/1")),
        ("----++", "etcdserverpb.KV/DeleteRange", delete("b/1")),
        ("-+++++", "etcdserverpb.KV/Txn", nested(Operation::RequestRange(range("a/1", "")))),
        ("--+-++", "etcdserverpb.KV/Txn", nested(Operation::RequestRange(range("b/1", "")))),
        ("---+++", "etcdserverpb.KV/Txn", nested(Operation::RequestPut(leased(OWN)))),
        ("----++", "etcdserverpb.KV/Txn", nested(Operation::RequestPut(leased(FOREIGN)))),
        ("----++", "etcdserverpb.KV/Compact", empty()),

        ("---+++", "etcdserverpb.Lease/LeaseGrant", framed(&pb::LeaseGrantRequest { id: 0, ttl: 600 })),
        ("-+++++", "etcdserverpb.Lease/LeaseTimeToLive", time_to_live(OWN)),
        ("--+-++", "etcdserverpb.Lease/LeaseTimeToLive", time_to_live(FOREIGN)),
        ("--+-++", "etcdserverpb.Lease/LeaseLeases", empty()),
        ("---+++", "etcdserverpb.Lease/LeaseRevoke", framed(&pb::LeaseRevokeRequest { id: OWN })),
        ("----++", "etcdserverpb.Lease/LeaseRevoke", framed(&pb::LeaseRevokeRequest { id: FOREIGN })),

        // The lease is gone by now, so an allowed call does not wait for the lock.
        ("---+++", "v3lockpb.Lock/Lock", framed(&lock::LockRequest { name: bytes("a/lock"), lease: OWN })),
        ("----++", "v3lockpb.Lock/Lock", framed(&lock::LockRequest { name: bytes("b/lock"), lease: OWN })),
        ("----++", "v3lockpb.Lock/Unlock", framed(&lock::UnlockRequest { key: bytes("b/1") })),
        ("-+++++", "v3electionpb.Election/Leader", leader("a/election")),
        ("--+-++", "v3electionpb.Election/Leader", leader("b/election")),
        ("---+++", "v3electionpb.Election/Campaign", campaign("a/election")),
        ("----++", "v3electionpb.Election/Campaign", campaign("b/election")),

        ("-+++++", "etcdserverpb.Cluster/MemberList", empty()),
        ("-+++++", "etcdserverpb.Maintenance/Status", empty()),
        ("-+++++", "etcdserverpb.Maintenance/Alarm", empty()),
        ("-+++++", "etcdserverpb.Auth/Authenticate", empty()),
        ("--+-++", "etcdserverpb.Maintenance/HashKV", empty()),
        ("----++", "etcdserverpb.Maintenance/Defragment", empty()),
        ("-----+", "etcdserverpb.Maintenance/Snapshot", empty()),
        ("-----+", "etcdserverpb.Cluster/MemberRemove", empty()),
        ("-----+", "etcdserverpb.Auth/UserAdd", empty()),
    ]
}

/// Encodes a transaction that has an operation in a branch that is not taken, one level down.
fn nested(operation: Operation) -> Vec<u8> {
    let branch = |operation| vec![pb::RequestOp { request: Some(operation) }];
    let inner = pb::TxnRequest { failure: branch(operation), ..Default::default() };
    framed(&pb::TxnRequest { success: branch(Operation::RequestTxn(inner)), ..Default::default() })
}

/// Returns the error of a unary call.
async fn call(channel: &Channel, name: &str, body: &[u8]) -> Option<Status> {
    let request = http::Request::post(format!("http://replica/{name}")).header("content-type", "application/grpc");
    let body = Body::new(http_body_util::Full::new(bytes::Bytes::copy_from_slice(body)));
    let response = channel.clone().oneshot(request.body(body).expect("a request")).await;
    Status::from_header_map(response.expect("the replica responds").headers())
}

/// Checks that a denial is etcd's, and returns Lockstep's explanation.
fn explanation(denial: &Status) -> &str {
    assert_eq!((denial.code(), denial.message()), (Code::PermissionDenied, "etcdserver: permission denied"));
    denial.metadata().get("lockstep-denial").and_then(|text| text.to_str().ok()).expect("an explanation")
}

#[tokio::test]
async fn json_denial_has_the_text_of_etcd_and_an_explanation() {
    let (ca, service) = with_machine(1, Genesis::ETCD).await;
    for (holder, cause) in [("read", "needs the role write"), ("write?prefix=a/", "outside the certificate's prefixes")]
    {
        let body = Body::new(http_body_util::Full::new(bytes(r#"{"key": "/w=="}"#)));
        let request = http::Request::post("http://replica/v3/kv/put").body(body).expect("a request");
        let response = ca.channel(holder, &service.replicas[0]).oneshot(request).await.expect("the replica responds");
        let explanation = response.headers()["lockstep-denial"].to_str().expect("text");
        assert!(response.status() == 403 && explanation.contains(cause), "{response:?}");
        let body = response.into_body().collect().await.expect("a body").to_bytes();
        assert_eq!(body, r#"{"code":7,"message":"etcdserver: permission denied"}"#);
        assert!(service.replicas[0].log().contains(cause));
    }
}

#[tokio::test]
async fn each_certificate_may_make_exactly_its_calls() {
    let (ca, service) = with_machine(1, Genesis::ETCD).await;
    let replica = &service.replicas[0];
    for (id, key) in [(OWN, "a/leased"), (FOREIGN, "b/leased")] {
        LeaseClient::new(replica.channel()).lease_grant(pb::LeaseGrantRequest { id, ttl: 600 }).await.expect("a lease");
        KvClient::new(replica.channel())
            .put(pb::PutRequest { lease: id, ..put_request(key, "") })
            .await
            .expect("a put");
    }
    let requests = stream::iter([OWN, FOREIGN].map(|id| pb::LeaseKeepAliveRequest { id }));
    let renewals = LeaseClient::new(ca.channel("write?prefix=a/", replica)).lease_keep_alive(requests).await;
    let mut renewals = renewals.expect("a stream").into_inner();
    assert_eq!(renewals.message().await.expect("its own lease").map(|renewal| renewal.ttl), Some(600));
    assert!(
        explanation(&renewals.message().await.expect_err("another client's lease")).contains("the lease has a key")
    );

    let channels = HOLDERS.map(|holder| ca.channel(holder, replica));
    for (row, (expected, name, body)) in table().into_iter().enumerate() {
        let mut found = String::new();
        for channel in &channels {
            let denial = call(channel, name, &body).await.filter(|error| error.code() == Code::PermissionDenied);
            let reveals_key = denial.as_ref().is_some_and(|denial| explanation(denial).contains("b/leased"));
            assert!(!reveals_key, "the denial reveals a key: {denial:?}");
            found.push(if denial.is_some() { '-' } else { '+' });
        }
        assert_eq!(found, expected, "row {row}: {name}");
    }
    assert_eq!(get(replica, "b/leased").await, None, "an allowed revocation takes effect");

    let list = ClusterClient::new(replica.channel()).member_list(pb::MemberListRequest::default()).await;
    let urls = list.expect("a list").into_inner().members.remove(0).client_ur_ls;
    assert_eq!(urls, [format!("https://{}", replica.client_address())]);
}
