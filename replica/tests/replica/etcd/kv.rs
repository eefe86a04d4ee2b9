//! Writes and reads through any replica, across changes of leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lockstep_etcd::limits::REQUEST_BYTES_MAX;
use lockstep_etcd::pb::kv_client::KvClient;
use lockstep_etcd::pb::lease_client::LeaseClient;
use lockstep_etcd::{Error, pb};
use tonic::Code;

use super::{bytes, get, put, put_request, start};
use crate::service::{Service, TOKEN, eventually, with_token};

#[tokio::test]
async fn leader_kill_fails_no_write_and_repeats_none() {
    let mut service = start(3).await;
    let leader = service.leader().await;
    let follower = (leader + 1) % 3;
    let stop = Arc::new(AtomicBool::new(false));
    // There are more writers than one session's window holds.
    let writers: Vec<_> = (0..80)
        .map(|_| {
            let (mut kv, stop) = (KvClient::new(service.replicas[follower].channel()), Arc::clone(&stop));
            tokio::spawn(async move {
                let mut versions = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    let request = pb::PutRequest { prev_kv: true, ..put_request("counter", "") };
                    let response = kv.put(request).await.expect("no write fails").into_inner();
                    versions.push(response.prev_kv.map_or(0, |previous| previous.version));
                }
                versions
            })
        })
        .collect();
    let advance = async |service: &Service| {
        let version = async || get(&service.replicas[follower], "counter").await.map_or(0, |kv| kv.version);
        let goal = version().await + 200;
        eventually("more writes", || async { (version().await >= goal).then_some(()) }).await;
    };
    advance(&service).await;
    service.replicas[leader].kill();
    advance(&service).await;
    stop.store(true, Ordering::Relaxed);

    let versions: Vec<i64> = futures::future::try_join_all(writers).await.expect("the writers end").concat();
    let stored = get(&service.replicas[follower], "counter").await.expect("the key exists");
    assert_eq!(stored.version, versions.len() as i64);
    assert_eq!(BTreeSet::from_iter(versions), BTreeSet::from_iter(0..stored.version));
}

#[tokio::test]
async fn follower_has_applied_a_write_when_it_answers() {
    let mut service = start(3).await;
    let follower = (service.leader().await + 1) % 3;
    let mut kv = KvClient::new(service.replicas[follower].channel());
    for _ in 0..20 {
        let revision = put(&service.replicas[follower], "key", "value").await;
        let request = pb::RangeRequest { key: bytes("key"), serializable: true, revision, ..Default::default() };
        assert_eq!(kv.range(request).await.expect("the revision exists").into_inner().kvs[0].mod_revision, revision);
    }
}

#[tokio::test]
async fn largest_request_passes_through_a_follower() {
    let mut service = start(3).await;
    let follower = (service.leader().await + 1) % 3;
    let (replica, value) = (&service.replicas[follower], "v".repeat(REQUEST_BYTES_MAX - 32));
    put(replica, "key", &value).await;
    assert!(get(replica, "key").await.expect("the key exists").value == value);

    let too_large = put_request("key", &"v".repeat(REQUEST_BYTES_MAX));
    let status = KvClient::new(replica.channel()).put(too_large).await.expect_err("the request is too large");
    assert_eq!((status.code(), status.message()), (Code::InvalidArgument, &*Error::RequestTooLarge.to_string()));
}

#[tokio::test]
async fn pages_at_one_revision_count_the_remaining_keys() {
    let service = start(1).await;
    let mut kv = KvClient::new(service.replicas[0].channel());
    for batch in 0..6 {
        let put = |number| lockstep_etcd::Operation::RequestPut(put_request(&format!("k{batch}{number:02}"), "v"));
        let success = (0..100).map(|number| pb::RequestOp { request: Some(put(number)) }).collect();
        kv.txn(pb::TxnRequest { success, ..Default::default() }).await.expect("the transaction succeeds");
    }
    let mut request = pb::RangeRequest { key: bytes("k"), range_end: bytes("l"), limit: 250, ..Default::default() };
    for expected in [(600, 250, true), (350, 250, true), (100, 100, false)] {
        let page = kv.range(request.clone()).await.expect("the page exists").into_inner();
        assert_eq!((page.count, page.kvs.len(), page.more), expected);
        request.key = [&*page.kvs.last().expect("a key").key, &[0]].concat().into();
        request.revision = 7;
        put(&service.replicas[0], "kz", "later").await;
    }
}

#[tokio::test]
async fn lease_expires_on_an_idle_service() {
    let service = start(1).await;
    let replica = &service.replicas[0];
    let mut leases = LeaseClient::new(replica.channel());
    let id = leases.lease_grant(pb::LeaseGrantRequest { ttl: 2, id: 0 }).await.expect("a lease").into_inner().id;
    let request = pb::PutRequest { lease: id, ..put_request("key", "") };
    // The lease may already have expired on a machine that stalls.
    let _ = KvClient::new(replica.channel()).put(request).await;
    eventually("the expiry", || async {
        let request = pb::LeaseTimeToLiveRequest { id, keys: true };
        (leases.clone().lease_time_to_live(request).await.ok()?.into_inner().ttl == -1).then_some(())
    })
    .await;
    assert_eq!(get(replica, "key").await, None);
    let renewals = leases.lease_keep_alive(futures::stream::iter([pb::LeaseKeepAliveRequest { id }])).await;
    let renewal = renewals.expect("a stream").into_inner().message().await.expect("a response");
    assert_eq!(renewal.map(|renewal| (renewal.id, renewal.ttl)), Some((id, 0)));
}

#[tokio::test]
async fn full_store_accepts_a_put_right_after_a_delete_and_a_compaction() {
    let service = start(1).await;
    let replica = &service.replicas[0];
    let quota = lockstep_wire::v1::SetQuotaRequest { quota_bytes: 2 << 20 };
    replica.admin().set_quota(with_token(quota, TOKEN)).await.expect("the quota is set");
    let (mut kv, value) = (KvClient::new(replica.channel()), "v".repeat(800_000));
    put(replica, "a", &value).await;
    put(replica, "b", &value).await;
    let status = kv.put(put_request("c", &value)).await.expect_err("the store is full");
    assert_eq!(status.message(), Error::NoSpace.to_string());

    let delete = pb::DeleteRangeRequest { key: bytes("a"), range_end: bytes("c"), prev_kv: false };
    assert_eq!(kv.delete_range(delete).await.expect("a delete passes").into_inner().deleted, 2);
    kv.compact(pb::CompactionRequest { revision: 4, physical: false }).await.expect("a compaction passes");
    assert_eq!(put(replica, "c", &value).await, 5);
}

#[tokio::test]
async fn write_without_a_quorum_ends_at_its_deadline() {
    let mut service = start(3).await;
    let leader = service.leader().await;
    put(&service.replicas[leader], "key", "").await;
    (1..3).for_each(|offset| service.replicas[(leader + offset) % 3].kill());
    let mut kv = KvClient::new(service.replicas[leader].channel());
    let status = kv.put(put_request("key", "")).await.expect_err("there is no quorum");
    assert_eq!(status.code(), Code::Unavailable, "{status}");
}

#[tokio::test]
async fn each_machine_refuses_the_api_of_the_other() {
    let (etcd, key_value) = tokio::join!(start(1), Service::bootstrapped(1));
    let status = etcd.replicas[0].get("key").await.expect_err("the machine is Etcd");
    assert!(status.message().contains("use etcdctl"), "{status}");
    let status = KvClient::new(key_value.replicas[0].channel()).put(put_request("key", "")).await;
    assert!(status.expect_err("the machine is KeyValue").message().contains("builtin: Etcd"));
}
