//! The roles and prefixes of certificates in etcd's API.

use futures::stream;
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
    assert_eq!(renewals.message().await.expect_err("another client's lease").code(), Code::PermissionDenied);

    let channels = HOLDERS.map(|holder| ca.channel(holder, replica));
    for (row, (expected, name, body)) in table().into_iter().enumerate() {
        let mut found = String::new();
        for channel in &channels {
            let denial = call(channel, name, &body).await.filter(|error| error.code() == Code::PermissionDenied);
            assert!(!format!("{denial:?}").contains("b/leased"), "the denial reveals a key: {denial:?}");
            found.push(if denial.is_some() { '-' } else { '+' });
        }
        assert_eq!(found, expected, "row {row}: {name}");
    }
    assert_eq!(get(replica, "b/leased").await, None, "an allowed revocation takes effect");

    let list = ClusterClient::new(replica.channel()).member_list(pb::MemberListRequest::default()).await;
    let urls = list.expect("a list").into_inner().members.remove(0).client_ur_ls;
    assert_eq!(urls, [format!("https://{}", replica.client_address())]);
}
