//! Calls to a replica that returns before the others.

use futures::StreamExt;
use lockstep_etcd::pb::cluster_client::ClusterClient;
use lockstep_etcd::pb::maintenance_client::MaintenanceClient;
use lockstep_etcd::pb::v3electionpb::CampaignRequest;
use lockstep_etcd::pb::v3electionpb::election_client::ElectionClient;
use lockstep_etcd::pb::v3lockpb::LockRequest;
use lockstep_etcd::pb::v3lockpb::lock_client::LockClient;
use lockstep_etcd::pb::watch_client::WatchClient;
use lockstep_types::NotReadyCode;
use tonic::{Code, Request};

use super::caller::Caller;
use super::concurrency::grant;
use super::services::needing_leader;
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

/// Adds the metadata that etcd's Go client sends with every call.
fn from_go<T>(message: T) -> Request<T> {
    with("client-api-version", "3.7", Request::new(message))
}

fn with<T>(name: &'static str, value: &str, mut request: Request<T>) -> Request<T> {
    request.metadata_mut().insert(name, value.parse().unwrap());
    request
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
    let read = || async { KvClient::new(channel.clone()).range(from_go(request.clone())).await };
    let watch = async {
        // A watch without a revision would first wait for a leader.
        let create = pb::WatchCreateRequest { key: bytes("key"), start_revision: revision, ..Default::default() };
        let create = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
        let requests = futures::stream::iter([create]).chain(futures::stream::pending());
        // etcd's Go client would end its watches after `no leader`.
        WatchClient::new(channel.clone())
            .watch(with("hasleader", "true", from_go(requests)))
            .await?
            .into_inner()
            .message()
            .await
    };
    let refusals = [
        watch.await.unwrap_err(),
        read().await.unwrap_err(),
        MaintenanceClient::new(channel.clone()).status(pb::StatusRequest {}).await.unwrap_err(),
        MaintenanceClient::new(channel.clone()).hash_kv(from_go(pb::HashKvRequest::default())).await.unwrap_err(),
        ClusterClient::new(channel.clone()).member_list(from_go(pb::MemberListRequest::default())).await.unwrap_err(),
    ];
    for refusal in refusals {
        assert!(refusal.code() == Code::Unavailable && refusal.message().contains("rebuilding"), "{refusal}");
    }
    let mut maintenance = MaintenanceClient::new(channel.clone());
    let strict = maintenance.status(needing_leader(pb::StatusRequest {})).await.unwrap_err();
    assert!(strict.code() == Code::Unavailable && strict.message().starts_with("lockstep: "), "{strict}");
    let report = service.replicas[0].status_report().await.unwrap();
    assert_eq!((report.machine, report.usage, report.restore), (None, None, None));

    service.replicas[1].start();
    let first = eventually("the replica answers", || async { read().await.ok() }).await.into_inner();
    assert_eq!((first.count, first.header.unwrap().revision), (1, revision));
}

#[tokio::test]
async fn calls_wait_for_the_first_leader() {
    let mut service = start(3).await;
    grant(&service.replicas[0], 1).await;
    let anonymous = Caller::anonymous(service.replicas[0].channel());
    anonymous.protect().await;
    let token = anonymous.log_in("app", "app").await.unwrap().token.unwrap();
    service.replicas.iter_mut().for_each(Replica::kill);
    service.replicas[0].start();
    service.replicas[0].reports(Some(NotReadyCode::NoLeader)).await;

    let channel = service.replicas[0].channel();
    let refusal = Caller::anonymous(channel.clone()).get("a/key", false).await;
    assert!(refusal.as_ref().is_some_and(|it| it.contains("no leader since it started")), "{refusal:?}");
    service.replicas[0].kill();
    service.replicas[0].start();
    service.replicas[0].reports(Some(NotReadyCode::NoLeader)).await;

    let channel = service.replicas[0].channel();
    let (mut locks, mut elections) = (LockClient::new(channel.clone()), ElectionClient::new(channel.clone()));
    let (mut writes, mut reads) = (KvClient::new(channel.clone()), KvClient::new(channel.clone()));
    let lock = needing_leader(LockRequest { name: bytes("a/lock"), lease: 1 });
    let campaign = needing_leader(CampaignRequest { name: bytes("a/election"), lease: 1, value: bytes("") });
    let put = with("grpc-timeout", "60S", Request::new(put_request("a/key", "")));
    let range = pb::RangeRequest { key: bytes("a/key"), serializable: true, ..Default::default() };
    let range = with("grpc-timeout", "60S", Request::new(range));
    // The calls arrive before the second replica has opened its log.
    service.replicas[1].start();
    let (lock, campaign, put, range) = tokio::join!(
        locks.lock(with("token", &token, lock)),
        elections.campaign(with("token", &token, campaign)),
        writes.put(with("token", &token, put)),
        reads.range(with("token", &token, range)),
    );
    assert_eq!(lock.unwrap().into_inner().key, "a/lock/1");
    assert_eq!(campaign.unwrap().into_inner().leader.unwrap().key, "a/election/1");
    assert!(put.is_ok() && range.is_ok(), "{put:?}, {range:?}");
}

#[tokio::test]
async fn write_of_the_go_client_gets_the_error_after_which_it_tries_another_replica() {
    let (mut service, mut empty) = (start(3).await, Service::stopped(1));
    service.replicas.iter_mut().for_each(Replica::kill);
    for replica in [&mut service.replicas[0], &mut empty.replicas[0]] {
        replica.start();
        replica.up().await;
        let (login, lock) = (pb::AuthenticateRequest::default(), LockRequest { name: bytes("lock"), lease: 0 });
        for refusal in [
            KvClient::new(replica.channel()).put(from_go(put_request("key", ""))).await.unwrap_err(),
            pb::auth_client::AuthClient::new(replica.channel()).authenticate(from_go(login)).await.unwrap_err(),
            LockClient::new(replica.channel()).lock(from_go(lock)).await.unwrap_err(),
        ] {
            assert_eq!((refusal.code(), refusal.message()), (Code::Unavailable, "there is no connection available"));
        }
    }
    service.replicas[1].start();
    service.leader().await;
    assert_eq!(put(&service.replicas[0], "other", "").await, 2, "the refused write was never executed");
}
