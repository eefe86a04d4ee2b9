//! Tests of bootstrap, admin tokens, leadership transfer, health checks and metrics.

use std::fs;

use lockstep_types::{NotReadyCode, ReplicaId};
use lockstep_wire::convert::id_bytes;
use lockstep_wire::{Role, v1};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::service::{Replica, Service, TOKEN, eventually, genesis, offer, with_token};

pub async fn health(replica: &Replica, service: &str) -> ServingStatus {
    let mut client = HealthClient::new(replica.channel());
    let request = HealthCheckRequest { service: service.to_owned() };
    client.check(request).await.expect("the replica is up").into_inner().status()
}

/// Returns the current value of a metric.
pub async fn metric(replica: &Replica, name: &str) -> f64 {
    let page = metrics(replica).await;
    let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("no {name} in\n{page}"))
}

pub async fn metrics(replica: &Replica) -> String {
    let mut stream = TcpStream::connect(replica.metrics_address()).await.expect("the replica is up");
    stream
        .write_all(b"GET /metrics HTTP/1.1\r\nHost: replica\r\nConnection: close\r\n\r\n")
        .await
        .expect("the port is open");
    let mut page = String::new();
    stream.read_to_string(&mut page).await.expect("read the page");
    page
}

#[tokio::test]
async fn replica_before_genesis_is_live_and_not_ready() {
    let service = Service::without_genesis(1).await;
    let replica = &service.replicas[0];
    let status = replica.reports(Some(NotReadyCode::NotBootstrapped)).await;
    assert_eq!((status.role, status.boot, status.service), (Role::None, 1, None));
    assert_eq!(status.not_ready.as_deref(), Some("has no genesis yet"));
    assert_eq!(health(replica, "lockstep.live").await, ServingStatus::Serving);
    assert_eq!(health(replica, "lockstep.ready").await, ServingStatus::NotServing);
    assert_eq!(health(replica, "").await, ServingStatus::NotServing);

    let refused = replica.put("key", "value").await.expect_err("not bootstrapped");
    assert_eq!(refused.code(), Code::Unavailable);
    assert_eq!(refused.message(), "this replica has no genesis yet; retry, or try another replica");
    let located = replica.client().locate(v1::LocateRequest {}).await.expect("the replica is up").into_inner();
    assert_eq!(located, v1::LocateResponse::default());
    assert!(metrics(replica).await.starts_with("HTTP/1.1 200 OK"));
}

#[tokio::test]
async fn bootstrap_completes_after_caller_disconnects() {
    let mut service = Service::stopped(1);
    let replica = &mut service.replicas[0];
    // Zero-filling a large segment takes long enough to cancel the call before the engine has started.
    replica.option(&format!("--segment-bytes={}", 256 << 20));
    replica.start();
    let genesis = genesis(1, vec![replica.up().await.replica]);
    let replica = &service.replicas[0];
    let begun = eventually("the first segment exists", || async {
        replica.data.join("wal-000000000001.log").exists().then_some(())
    });
    tokio::select! {
        answer = offer(replica, &genesis, TOKEN) => panic!("the engine starts too fast for this test: {answer:?}"),
        () = begun => {}
    }
    eventually("the replica is ready", || async { replica.status().await.filter(|status| status.is_ready()) }).await;
}

#[tokio::test]
async fn repeated_genesis_is_accepted() {
    let service = Service::bootstrapped(3).await;
    let genesis = service.genesis.clone().expect("the service is bootstrapped");
    for replica in &service.replicas {
        assert!(!offer(replica, &genesis, TOKEN).await.expect("the genesis is unchanged"));
    }
}

#[tokio::test]
async fn genesis_of_another_service_is_refused() {
    let mut service = Service::bootstrapped(1).await;
    let voters = service.genesis.clone().expect("the service is bootstrapped").voters;
    let refused =
        offer(&service.replicas[0], &genesis(2, voters.clone()), TOKEN).await.expect_err("a different genesis");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    let (ours, theirs) = ("01".repeat(16), "02".repeat(16));
    assert_eq!(
        refused.message(),
        format!("this replica belongs to service {ours}; it refuses the genesis of {theirs}")
    );

    service.replicas[0].kill();
    service.replicas[0].start();
    service.replicas[0].up().await;
    let refused = offer(&service.replicas[0], &genesis(2, voters), TOKEN).await.expect_err("a different genesis");
    assert_eq!(refused.code(), Code::FailedPrecondition);
}

#[tokio::test]
async fn genesis_that_does_not_name_the_replica_is_refused() {
    let service = Service::without_genesis(1).await;
    let stranger = ReplicaId::from_bytes([7; 16]);
    let refused =
        offer(&service.replicas[0], &genesis(1, vec![stranger]), TOKEN).await.expect_err("the replica is not listed");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains("does not name replica"), "{refused}");
    assert_eq!(service.replicas[0].up().await.service, None);
}

#[tokio::test]
async fn invalid_genesis_is_refused() {
    let service = Service::without_genesis(1).await;
    let replica = &service.replicas[0];
    let garbage = with_token(v1::GenesisRequest { genesis: vec![0xff; 40].into() }, TOKEN);
    let refused = replica.admin().genesis(garbage).await.expect_err("malformed genesis");
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
    let me = replica.up().await.replica;
    let refused = offer(replica, &genesis(1, vec![me, me]), TOKEN).await.expect_err("duplicate voter");
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
}

#[tokio::test]
async fn admin_call_without_the_token_is_refused() {
    let service = Service::without_genesis(1).await;
    let replica = &service.replicas[0];
    let genesis = genesis(1, vec![replica.up().await.replica]);
    let wrong = offer(replica, &genesis, "a guess").await.expect_err("wrong token");
    assert_eq!((wrong.code(), wrong.message()), (Code::Unauthenticated, "invalid admin token"));
    let none = replica.admin().hand_over(v1::HandOverRequest::default()).await.expect_err("no token");
    assert_eq!(none.code(), Code::Unauthenticated);
    assert_eq!(replica.up().await.service, None);
}

#[tokio::test]
async fn rotated_admin_token_applies_immediately() {
    let mut service = Service::stopped(1);
    let replica = &mut service.replicas[0];
    let file = replica.data.with_extension("token");
    fs::write(&file, "the first\n").expect("create the file");
    replica.option(&format!("--admin-token-file={}", file.display()));
    replica.start();
    let genesis = genesis(1, vec![replica.up().await.replica]);
    fs::write(&file, "\u{feff}the second\r\n").expect("create the file");
    let refused = offer(replica, &genesis, "the first").await.expect_err("the token was rotated");
    assert_eq!(refused.code(), Code::Unauthenticated);
    assert!(offer(replica, &genesis, "the second").await.expect("the new token is accepted"));
}

#[tokio::test]
async fn transfer_makes_the_target_leader() {
    let mut service = Service::bootstrapped(3).await;
    let leader = service.leader().await;
    let target = (leader + 1) % 3;
    let id = service.replicas[target].up().await.replica;
    let request = || with_token(v1::HandOverRequest { target: id_bytes(id.as_bytes()) }, TOKEN);
    let answer = service.replicas[leader].admin().hand_over(request()).await.expect("all replicas are up").into_inner();
    assert_eq!(answer.leader_id, id.as_bytes()[..]);
    assert_eq!(service.leader().await, target);
    // Repeating the call, on either replica, succeeds and changes nothing.
    for index in [target, leader] {
        let answer = service.replicas[index]
            .admin()
            .hand_over(request())
            .await
            .expect("the target is already the leader")
            .into_inner();
        assert_eq!(answer.leader_id, id.as_bytes()[..]);
    }
    service.replicas[leader].put("key", "value").await.expect("a quorum is up");
}

#[tokio::test]
async fn transfer_to_disconnected_voter_is_refused() {
    let mut service = Service::bootstrapped(3).await;
    let leader = service.leader().await;
    let target = (leader + 1) % 3;
    let id = service.replicas[target].up().await.replica;
    service.replicas[target].kill();
    eventually("the leader sees the target as disconnected", || async {
        let status = service.replicas[leader].up().await;
        status.members.iter().any(|member| member.replica == id && !member.connected).then_some(())
    })
    .await;
    let before = service.replicas[leader].up().await;
    let request = with_token(v1::HandOverRequest { target: id_bytes(id.as_bytes()) }, TOKEN);
    let refused = service.replicas[leader].admin().hand_over(request).await.expect_err("the target is down");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    let slot = before.members.iter().find(|member| member.replica == id).expect("a member").slot;
    assert!(refused.message().starts_with(&format!("{slot} is not connected to ")), "{refused}");
    let after = service.replicas[leader].up().await;
    assert_eq!((after.role, after.view), (before.role, before.view), "no transfer was attempted");
}

#[tokio::test]
async fn transfer_request_to_follower_names_the_leader() {
    let mut service = Service::bootstrapped(3).await;
    let leader = service.leader().await;
    let follower = &service.replicas[(leader + 1) % 3];
    let request = with_token(v1::HandOverRequest::default(), TOKEN);
    let refused = follower.admin().hand_over(request).await.expect_err("not the leader");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().ends_with(&service.replicas[leader].client_address()), "{refused}");
}

#[tokio::test]
async fn transfer_with_single_voter_is_refused() {
    let service = Service::bootstrapped(1).await;
    let request = with_token(v1::HandOverRequest::default(), TOKEN);
    let refused = service.replicas[0].admin().hand_over(request).await.expect_err("there is no other voter");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert_eq!(refused.message(), "cannot transfer leadership: the service has only one voter");
}

#[tokio::test]
async fn quorum_loss_fails_readiness_but_not_liveness() {
    let mut service = Service::bootstrapped(3).await;
    eventually("the replica reports that it is ready", || async {
        (health(&service.replicas[0], "lockstep.ready").await == ServingStatus::Serving).then_some(())
    })
    .await;
    service.replicas[0].reports(None).await;
    service.replicas[1].kill();
    service.replicas[2].kill();
    service.replicas[0].reports(Some(NotReadyCode::NoLeader)).await;
    eventually("the replica reports that it is not ready", || async {
        (health(&service.replicas[0], "").await == ServingStatus::NotServing).then_some(())
    })
    .await;
    assert_eq!(health(&service.replicas[0], "lockstep.live").await, ServingStatus::Serving);
}

#[tokio::test]
async fn metrics_of_a_leader_count_its_requests() {
    let mut service = Service::bootstrapped(3).await;
    let leader = service.leader().await;
    for index in 0..10 {
        service.replicas[leader].put(&format!("key-{index}"), "value").await.expect("a quorum is up");
    }
    service.replicas[leader].get("key-0").await.expect("a quorum is up");
    let page = eventually("ten keys are counted", || async {
        let page = metrics(&service.replicas[leader]).await;
        page.contains("lockstep_keys 10\n").then_some(page)
    })
    .await;
    for line in [
        "lockstep_is_leader 1",
        "lockstep_role{role=\"leader\"} 1",
        "lockstep_role{role=\"follower\"} 0",
        "lockstep_ready 1",
        "lockstep_requests_total{kind=\"command\"} 10",
        "lockstep_requests_total{kind=\"read\"} 1",
        "lockstep_commit_seconds_count 10",
        "lockstep_read_seconds_count 1",
        "lockstep_requests_per_sync_sum 10.0",
        "lockstep_peers_connected 2",
        "lockstep_peer_messages_dropped_total 0",
        "# TYPE lockstep_wal_sync_seconds histogram",
        "# EOF",
    ] {
        assert!(page.contains(line), "{line:?} is missing in\n{page}");
    }
}
