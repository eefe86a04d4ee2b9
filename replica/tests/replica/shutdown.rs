//! Tests of graceful shutdown: a leader transfers leadership first, and every replica exits promptly with code 0.

use std::time::{Duration, Instant};

use lockstep_types::NotReadyCode;
use rustix::process::Signal;

use crate::service::{Service, eventually};
use crate::serving::Stream;

#[tokio::test]
async fn leader_transfers_leadership_before_exit() {
    let mut service = Service::bootstrapped(3).await;
    let leader = service.leader().await;
    service.replicas[leader].put("key", "value").await.expect("a quorum is up");
    let started = Instant::now();
    service.replicas[leader].signal(Signal::TERM);
    let status = service.replicas[leader].exited().await;
    let took = started.elapsed();
    assert_eq!(status.code(), Some(0));
    let log = service.replicas[leader].log();
    assert!(log.contains("transferred leadership leader=r"), "leadership was not transferred");
    assert!(took < Duration::from_secs(4), "stopping took {took:?}");
    // The others already follow the new leader, without waiting for an election timeout.
    let next = service.leader().await;
    assert_ne!(next, leader);
    assert_eq!(service.replicas[next].get("key").await.expect("a quorum is up").as_deref(), Some("value"));
}

#[tokio::test]
async fn leader_reports_stopping_during_the_transfer() {
    let mut service = Service::stopped(3);
    for replica in &mut service.replicas {
        // The leader must not step down while its followers are paused.
        replica.option("--election-ms=5000");
        replica.start();
    }
    service.bootstrap().await;
    let leader = service.leader().await;
    // No follower can take over, so the transfer lasts until its timeout.
    for follower in [(leader + 1) % 3, (leader + 2) % 3] {
        service.replicas[follower].signal(Signal::STOP);
    }
    service.replicas[leader].signal(Signal::TERM);
    let status = service.replicas[leader].reports(Some(NotReadyCode::Stopping)).await;
    assert_eq!(status.not_ready.as_deref(), Some("is shutting down"));
    assert_eq!(service.replicas[leader].exited().await.code(), Some(0));
}

#[tokio::test]
async fn follower_exits_without_a_view_change() {
    let mut service = Service::bootstrapped(3).await;
    let leader = service.leader().await;
    let view = service.replicas[leader].up().await.view;
    let follower = (leader + 1) % 3;
    service.replicas[follower].signal(Signal::TERM);
    assert_eq!(service.replicas[follower].exited().await.code(), Some(0));
    assert_eq!(service.leader().await, leader);
    assert_eq!(service.replicas[leader].up().await.view, view);
}

#[tokio::test]
async fn shutdown_ends_client_streams_with_unavailable() {
    let mut service = Service::bootstrapped(3).await;
    let leader = service.leader().await;
    let mut stream = Stream::open(&service.replicas[leader]).await;
    stream.open_session(1).await;
    service.replicas[leader].signal(Signal::TERM);
    let ended = loop {
        match stream.answers.message().await {
            Ok(Some(_)) => {}
            Ok(None) => panic!("the stream ended without an error"),
            Err(status) => break status,
        }
    };
    assert_eq!(ended.code(), tonic::Code::Unavailable, "{ended}");
    assert_eq!(ended.message(), "this replica is shutting down; try another replica");
    assert_eq!(service.replicas[leader].exited().await.code(), Some(0));
}

#[tokio::test]
async fn replica_without_genesis_exits_cleanly() {
    let mut service = Service::without_genesis(1).await;
    service.replicas[0].signal(Signal::INT);
    assert_eq!(service.replicas[0].exited().await.code(), Some(0));
}

#[tokio::test]
async fn single_replica_keeps_its_data_across_shutdown() {
    let mut service = Service::bootstrapped(1).await;
    service.replicas[0].put("key", "value").await.expect("the single voter serves");
    service.replicas[0].signal(Signal::TERM);
    assert_eq!(service.replicas[0].exited().await.code(), Some(0));
    service.replicas[0].start();
    service.leader().await;
    assert_eq!(service.replicas[0].get("key").await.expect("the single voter serves").as_deref(), Some("value"));
}

#[tokio::test]
async fn replica_exits_without_its_parent() {
    let mut service = Service::stopped(1);
    // Process 1 is not the replica's parent.
    service.replicas[0].option("--parent-pid=1");
    service.replicas[0].start();
    assert_eq!(service.replicas[0].exited().await.code(), Some(1));
    eventually("the reason is logged", || async {
        service.replicas[0].log().contains("parent process 1 has exited").then_some(())
    })
    .await;
}
