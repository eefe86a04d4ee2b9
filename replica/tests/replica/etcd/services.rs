//! The Cluster, Maintenance and Auth services, automatic compaction, and calls that need a leader.

use std::collections::BTreeSet;

use futures::{StreamExt, stream};
use lockstep_etcd::pb::auth_client::AuthClient;
use lockstep_etcd::pb::cluster_client::ClusterClient;
use lockstep_etcd::pb::kv_client::KvClient;
use lockstep_etcd::pb::lease_client::LeaseClient;
use lockstep_etcd::pb::maintenance_client::MaintenanceClient;
use lockstep_etcd::{Error, pb};
use tonic::{Code, Request, Status};

use super::{bytes, get, put, put_request, start, start_with};
use crate::service::{Replica, eventually};

async fn hash(replica: &Replica, revision: i64) -> Result<pb::HashKvResponse, Status> {
    // The read makes the replica catch up.
    get(replica, "key").await;
    Ok(MaintenanceClient::new(replica.channel()).hash_kv(pb::HashKvRequest { revision }).await?.into_inner())
}

async fn status(replica: &Replica) -> pb::StatusResponse {
    MaintenanceClient::new(replica.channel()).status(pb::StatusRequest {}).await.expect("a status").into_inner()
}

pub fn needing_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("hasleader", "true".parse().expect("valid metadata"));
    request
}

#[tokio::test]
async fn members_agree_on_addresses_leader_and_hashes() {
    let mut service = start(3).await;
    let leader = service.leader().await;
    let first = &service.replicas[0];
    let expected: BTreeSet<_> = service.replicas.iter().map(|it| format!("http://{}", it.client_address())).collect();
    let members = eventually("all addresses are known", || async {
        let list = ClusterClient::new(first.channel()).member_list(pb::MemberListRequest { linearizable: true }).await;
        let members = list.expect("a list").into_inner().members;
        let urls: BTreeSet<_> = members.iter().flat_map(|member| member.client_ur_ls.clone()).collect();
        (urls == expected).then_some(members)
    })
    .await;
    assert!(members.iter().all(|member| !member.name.is_empty() && !member.is_learner), "{members:?}");
    let report = status(&service.replicas[leader]).await;
    assert_eq!((&*report.version, &report.errors), ("3.7.0", &Vec::new()));
    assert!(members.iter().any(|member| member.id == report.leader), "{report:?}");

    put(first, "key", &"x".repeat(100_000)).await;
    put(first, "gone", "").await;
    let mut kv = KvClient::new(first.channel());
    kv.delete_range(pb::DeleteRangeRequest { key: bytes("gone"), ..Default::default() }).await.expect("a delete");
    put(first, "key", "small").await;
    let compacted = put(first, "other", "1").await;
    let revision = put(first, "other", "2").await;
    let size = status(first).await.db_size;
    kv.compact(pb::CompactionRequest { revision: compacted, physical: false }).await.expect("a compaction");
    let before = hash(first, 0).await.expect("a hash");
    assert_eq!((before.compact_revision, before.hash_revision), (compacted, revision));

    MaintenanceClient::new(first.channel()).defragment(pb::DefragmentRequest {}).await.expect("nothing to do");
    assert!(status(first).await.db_size < size - 90_000);
    put(first, "other", "3").await;
    let mut whole = BTreeSet::new();
    for replica in &service.replicas {
        assert_eq!(hash(replica, revision).await.expect("a hash").hash, before.hash);
        assert_ne!(hash(replica, 0).await.expect("a hash").hash, before.hash);
        let response = MaintenanceClient::new(replica.channel()).hash(pb::HashRequest {}).await;
        whole.insert(response.expect("a hash").into_inner().hash);
    }
    assert_eq!(whole.len(), 1);
    for (revision, error) in [(compacted - 1, Error::Compacted), (revision + 2, Error::FutureRevision)] {
        assert_eq!(hash(first, revision).await.expect_err("out of range").message(), error.to_string());
    }
}

#[tokio::test]
async fn refusals_name_the_alternative() {
    let service = start(1).await;
    let channel = service.replicas[0].channel();
    let (mut maintenance, mut auth) = (MaintenanceClient::new(channel.clone()), AuthClient::new(channel.clone()));
    let raise = pb::AlarmRequest { action: pb::alarm_request::AlarmAction::Activate.into(), member_id: 1, alarm: 1 };
    let refusals = [
        (ClusterClient::new(channel).member_add(pb::MemberAddRequest::default()).await.err(), "`spec.replicas`"),
        (maintenance.alarm(raise).await.err(), "no alarms"),
    ];
    for (refusal, hint) in refusals {
        let refusal = refusal.expect(hint);
        assert!(refusal.code() == Code::Unimplemented && refusal.message().contains(hint), "{refusal}");
    }
    for action in [pb::alarm_request::AlarmAction::Get, pb::alarm_request::AlarmAction::Deactivate] {
        let response = maintenance.alarm(pb::AlarmRequest { action: action.into(), ..raise }).await;
        assert_eq!(response.expect("a list").into_inner().alarms, []);
    }
    assert!(!auth.auth_status(pb::AuthStatusRequest {}).await.expect("a status").into_inner().enabled);
    let error = auth.authenticate(pb::AuthenticateRequest::default()).await.expect_err("no users");
    assert_eq!(
        (error.code(), error.message()),
        (Code::FailedPrecondition, "etcdserver: authentication is not enabled")
    );
}

#[tokio::test]
async fn only_the_leader_moves_the_leadership() {
    let mut service = start(3).await;
    let leader = service.leader().await;
    let (from, to) = (&service.replicas[leader], &service.replicas[(leader + 1) % 3]);
    get(to, "key").await;
    let target_id = status(to).await.header.expect("a header").member_id;
    let move_leader = async |replica: &Replica, target_id| {
        let response = MaintenanceClient::new(replica.channel()).move_leader(pb::MoveLeaderRequest { target_id }).await;
        response.err().map(|status| status.message().to_owned())
    };
    assert_eq!(move_leader(to, target_id).await, Some(Error::NotLeader.to_string()));
    assert_eq!(move_leader(from, 1).await, Some(Error::BadTransferee.to_string()));
    assert_eq!(move_leader(from, target_id).await, None);
    assert_eq!(status(from).await.leader, target_id);
}

#[tokio::test]
async fn option_sets_the_size_of_a_transaction() {
    let service = start_with(1, &["--etcd-max-txn-ops=1000"]).await;
    for (count, expected) in [(1000, None), (1001, Some(Error::TooManyOperations.to_string()))] {
        let puts = (0..count).map(|key: u32| lockstep_etcd::Operation::RequestPut(put_request(&key.to_string(), "")));
        let success = puts.map(|put| pb::RequestOp { request: Some(put) }).collect();
        let response =
            KvClient::new(service.replicas[0].channel()).txn(pb::TxnRequest { success, ..Default::default() }).await;
        assert_eq!(response.err().map(|status| status.message().to_owned()), expected);
    }
}

#[tokio::test]
async fn leader_compacts_to_the_retention() {
    let compacts = async |retention: &str, kept: i64| {
        let service = start_with(1, &[&format!("--etcd-compaction={retention}")]).await;
        let (replica, mut revision) = (&service.replicas[0], 0);
        for _ in 0..8 {
            revision = put(replica, "key", "value").await;
        }
        eventually("the history is compacted", || async {
            (hash(replica, 0).await.expect("a hash").compact_revision == revision - kept).then_some(())
        })
        .await;
    };
    tokio::join!(compacts("3", 3), compacts("1s", 0));
}

#[tokio::test]
async fn calls_that_need_a_leader_fail_while_it_is_lost() {
    let mut service = start(3).await;
    let leader = service.leader().await;
    let (survivor, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let channel = service.replicas[survivor].channel();
    let requests = stream::iter([pb::LeaseKeepAliveRequest { id: 1 }]).chain(stream::pending());
    let renewals = LeaseClient::new(channel.clone()).lease_keep_alive(needing_leader(requests)).await;
    let mut renewals = renewals.expect("a stream").into_inner();
    renewals.message().await.expect("a response");

    service.replicas[leader].kill();
    service.replicas[other].kill();
    assert_eq!(renewals.message().await.expect_err("no leader").message(), Error::NoLeader.to_string());
    let mut kv = KvClient::new(channel);
    let error = kv.put(needing_leader(put_request("refused", ""))).await.expect_err("no leader");
    assert_eq!((error.code(), error.message()), (Code::Unavailable, &*Error::NoLeader.to_string()));
    assert_eq!(status(&service.replicas[survivor]).await.errors, [Error::NoLeader.to_string()]);

    service.replicas[other].start();
    eventually("a write succeeds", || async { kv.clone().put(needing_leader(put_request("key", ""))).await.ok() })
        .await;
    assert_eq!(get(&service.replicas[survivor], "refused").await, None);
}

#[tokio::test]
async fn metrics_show_the_revisions_and_the_leases() {
    let service = start(1).await;
    let replica = &service.replicas[0];
    let gauges = async || {
        let gauge = async |name| crate::admin::metric(replica, &format!("lockstep_etcd_{name}")).await;
        [gauge("revision").await, gauge("compacted_revision").await, gauge("leases").await]
    };
    assert_eq!(gauges().await, [1.0, 0.0, 0.0]);
    let revision = put(replica, "key", "1").await;
    put(replica, "key", "2").await;
    let compaction = pb::CompactionRequest { revision, physical: false };
    KvClient::new(replica.channel()).compact(compaction).await.expect("the compaction succeeds");
    LeaseClient::new(replica.channel()).lease_grant(pb::LeaseGrantRequest { id: 0, ttl: 600 }).await.expect("a lease");
    assert_eq!(gauges().await, [3.0, 2.0, 1.0]);
}
