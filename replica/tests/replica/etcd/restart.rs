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
    let mut service = start(3).await;
    let revision = put(&service.replicas[0], "key", "value").await;
    service.replicas.iter_mut().for_each(Replica::kill);
    service.replicas[0].option("--await-restore");
    service.replicas[0].start();
    service.replicas[0].reports(Some(NotReadyCode::NoLeader)).await;

    let channel = service.replicas[0].channel();
    let request = pb::RangeRequest { key: bytes("key"), serializable: true, ..Default::default() };
    let read = || async { KvClient::new(channel.clone()).range(request.clone()).await };
    let watch = async {
        let create = pb::WatchCreateRequest { key: bytes("key"), ..Default::default() };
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
    let report = service.replicas[0].status_report().await.unwrap();
    assert_eq!((report.machine, report.usage, report.restore), (None, None, None));

    service.replicas[1].start();
    let first = eventually("the replica answers", || async { read().await.ok() }).await.into_inner();
    assert_eq!((first.count, first.header.unwrap().revision), (1, revision));
}
