//! Tests of graceful shutdown: a leader transfers leadership first, and every replica exits promptly with code 0.

use std::time::{Duration, Instant};

use lockstep_types::NotReadyCode;
use lockstep_wire::v1;
use rustix::process::Signal;

use crate::http2::{DATA, Frames, GO_AWAY, take_message, unary};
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
async fn replica_keeps_serving_during_its_shutdown_delay() {
    let mut service = Service::stopped(3);
    for replica in &mut service.replicas {
        replica.option("--shutdown-delay-ms=600000");
        replica.start();
    }
    service.bootstrap().await;
    let leader = service.leader().await;
    let replica = &service.replicas[leader];
    replica.signal(Signal::TERM);
    replica.reports(Some(NotReadyCode::Stopping)).await;
    // The transfer times out if the machine stalls.
    let has_ended = |log: String| log.contains("transferred leadership") || log.contains("transfer timed out");
    eventually("the leadership transfer has ended", || async { has_ended(replica.log()).then_some(()) }).await;
    eventually("a new connection is served", || async { replica.put("key", "value").await.ok() }).await;

    // The second signal ends the delay. A call that crosses the GOAWAY is still served.
    let mut frames = Frames::open(&replica.client_address(), 1 << 20).await;
    replica.signal(Signal::TERM);
    frames.receive(GO_AWAY, 0).await;
    frames.send(&unary(1, "/lockstep.v1.KeyValue/Get", &v1::GetRequest { key: "key".into() })).await;
    let response: v1::GetResponse = take_message(&mut frames.receive(DATA, 1).await).expect("a response");
    assert_eq!(response.value, "value");
    drop(frames);
    assert_eq!(service.replicas[leader].exited().await.code(), Some(0));
}

#[tokio::test]
async fn idle_client_learns_that_later_calls_were_not_processed() {
    let mut service = Service::stopped(1);
    // A replica without peers does not wait for the delay, but it gives clients as long to leave.
    service.replicas[0].option("--shutdown-delay-ms=1000");
    service.replicas[0].start();
    service.bootstrap().await;
    let mut frames = Frames::open(&service.replicas[0].client_address(), 1 << 20).await;
    service.replicas[0].signal(Signal::TERM);
    assert_eq!(frames.receive(GO_AWAY, 0).await, [0x7f, 0xff, 0xff, 0xff, 0, 0, 0, 0]);
    assert_eq!(frames.receive(GO_AWAY, 0).await, [0; 8], "the last stream is 0, and the reason is NO_ERROR");
    assert_eq!(service.replicas[0].exited().await.code(), Some(0));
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
