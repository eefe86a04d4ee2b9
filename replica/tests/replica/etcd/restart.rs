//! The calls that need no leader, on a replica that returns before the others.

use futures::StreamExt;
use lockstep_etcd::pb::cluster_client::ClusterClient;
use lockstep_etcd::pb::maintenance_client::MaintenanceClient;
use lockstep_etcd::pb::watch_client::WatchClient;
use lockstep_types::NotReadyCode;
use tonic::Code;

use super::*;
use crate::service::eventually;

#[tokio::test]
async fn restarted_replica_refuses_until_it_has_its_keys_again() {
    check_restart(&[]).await;
}

/// The option makes an earlier check refuse the calls.
#[tokio::test]
async fn restarted_replica_does_not_claim_to_await_a_restore() {
    check_restart(&["--await-restore"]).await;
}

async fn check_restart(options: &[&str]) {
    let mut service = start(3).await;
    let revision = put(&service.replicas[0], "key", "value").await;
    service.replicas.iter_mut().for_each(Replica::kill);
    options.iter().for_each(|option| service.replicas[0].option(option));
    service.replicas[0].start();
    service.replicas[0].reports(Some(NotReadyCode::NoLeader)).await;

    let channel = service.replicas[0].channel();
    let request = pb::RangeRequest { key: bytes("key"), serializable: true, ..Default::default() };
    let read = || async { KvClient::new(channel.clone()).range(request.clone()).await };
    let watch = async {
        // A watch without a revision would first wait for a leader.
        let create = pb::WatchCreateRequest { key: bytes("key"), start_revision: revision, ..Default::default() };
        let create = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
        let requests = futures::stream::iter([create]).chain(futures::stream::pending());
        WatchClient::new(channel.clone()).watch(requests).await?.into_inner().message().await
    };
    let refusals = [
        watch.await.unwrap_err(),
        read().await.unwrap_err(),
        MaintenanceClient::new(channel.clone()).status(pb::StatusRequest {}).await.unwrap_err(),
        MaintenanceClient::new(channel.clone()).hash_kv(pb::HashKvRequest::default()).await.unwrap_err(),
        ClusterClient::new(channel.clone()).member_list(pb::MemberListRequest::default()).await.unwrap_err(),
    ];
    for refusal in refusals {
        assert!(refusal.code() == Code::Unavailable && refusal.message().contains("rebuilding"), "{refusal}");
    }
    // etcd's Go client would end its watches after `no leader`.
    let mut auth = pb::auth_client::AuthClient::new(channel.clone());
    let strict = auth.auth_status(super::services::needing_leader(pb::AuthStatusRequest {})).await.unwrap_err();
    assert!(strict.code() == Code::Unavailable && strict.message().starts_with("lockstep: "), "{strict}");
    let report = service.replicas[0].status_report().await.unwrap();
    assert_eq!((report.machine, report.usage, report.restore), (None, None, None));

    service.replicas[1].start();
    let first = eventually("the replica answers", || async { read().await.ok() }).await.into_inner();
    assert_eq!((first.count, first.header.unwrap().revision), (1, revision));
}
