//! Tests of snapshots: requesting one, sending one to a lagging replica, and restarting from one.

use lockstep_wire::{ReplicaStatus, v1};
use tonic::Code;

use crate::admin::metrics;
use crate::service::{Service, TOKEN, eventually, with_token};

/// The snapshot interval in log bytes. It equals a few of the values that these tests write.
const SNAPSHOT_BYTES: u64 = 64 << 10;

fn newest(status: &ReplicaStatus) -> u64 {
    status.snapshots.newest.map_or(0, |height| height.get())
}

pub async fn take_snapshot(service: &Service, index: usize) -> u64 {
    let request = with_token(v1::TakeSnapshotRequest {}, TOKEN);
    service.replicas[index].admin().take_snapshot(request).await.expect("a quorum is up").into_inner().height
}

/// Writes until this replica has compacted its log past `height`.
async fn write_until_log_begins_above(service: &Service, index: usize, height: u64) {
    let value = "v".repeat(20_000);
    let mut number = 0;
    loop {
        service.replicas[index].put(&format!("key-{number}"), &value).await.expect("a quorum is up");
        number += 1;
        let snapshots = service.replicas[index].up().await.snapshots;
        if snapshots.log_begins_above.get() > height {
            return;
        }
        assert!(number < 2_000, "the log was never compacted: {snapshots:?}");
    }
}

#[tokio::test]
async fn replica_behind_compaction_installs_a_snapshot() {
    let mut service = Service::bootstrapped_with(3, |genesis| genesis.snapshot_bytes = SNAPSHOT_BYTES).await;
    let leader = service.leader().await;
    let late = (leader + 1) % 3;
    service.replicas[leader].put("first", "kept").await.expect("a quorum is up");
    let missed = service.replicas[late].up().await.head;
    service.replicas[late].kill();
    write_until_log_begins_above(&service, leader, missed.get()).await;
    let head = service.replicas[leader].up().await.head;

    service.replicas[late].start();
    let status = eventually("the replica has installed a snapshot and caught up", || async {
        let status = service.replicas[late].status().await?;
        (status.is_ready() && status.applied >= head && status.snapshots.installed > 0).then_some(status)
    })
    .await;
    assert!(status.snapshots.log_begins_above > missed, "{status:?}");
    assert_eq!(service.replicas[late].get("first").await.expect("a quorum is up").as_deref(), Some("kept"));
    let served = eventually("the senders count the chunks", || async {
        let mut served = 0;
        for index in [leader, (leader + 2) % 3] {
            served += service.replicas[index].status().await?.snapshots.chunks_served;
        }
        (served > 0).then_some(served)
    })
    .await;
    assert!(served > 1, "expected a manifest and at least one chunk, got {served}");
    assert_eq!(service.leader().await, leader, "the leader is unchanged");

    // The log below the snapshot is gone, so a restart must load the snapshot.
    service.replicas[late].kill();
    service.replicas[late].start();
    let status = eventually("the replica is back", || async {
        let status = service.replicas[late].status().await?;
        (status.is_ready() && status.applied >= head).then_some(status)
    })
    .await;
    assert!(status.snapshots.log_begins_above > missed && status.snapshots.installed == 0, "{status:?}");
    assert_eq!(service.replicas[late].get("first").await.expect("a quorum is up").as_deref(), Some("kept"));
}

#[tokio::test]
async fn snapshot_requested_anywhere_is_taken_by_all() {
    let mut service = Service::bootstrapped(3).await;
    let leader = service.leader().await;
    service.replicas[leader].put("key", "value").await.expect("a quorum is up");
    let mut before = 0;
    for index in 0..3 {
        assert_eq!(newest(&service.replicas[index].up().await), before);
        let height = take_snapshot(&service, index).await;
        assert!(height > before, "{height} after {before}");
        eventually("all replicas agree on the snapshot", || async {
            for replica in &service.replicas {
                let status = replica.status().await?;
                let agreed = status.snapshots.agreed.is_some_and(|agreed| agreed.get() == height);
                (newest(&status) == height && agreed).then_some(())?;
            }
            Some(())
        })
        .await;
        before = height;
    }
    let lines = [
        format!("lockstep_snapshot_height {before}\n"),
        format!("lockstep_snapshot_agreed_height {before}\n"),
        "lockstep_snapshots_taken_total 3\n".to_owned(),
        "lockstep_snapshots_left_out_total 0\n".to_owned(),
        "lockstep_snapshots_installed_total 0\n".to_owned(),
        "lockstep_snapshots_install_failures_total 0\n".to_owned(),
        "lockstep_snapshot_fetching 0\n".to_owned(),
        "# HELP lockstep_log_begins_above_height ".to_owned(),
        "# HELP lockstep_snapshot_chunks_served ".to_owned(),
    ];
    eventually("the metrics agree", || async {
        let page = metrics(&service.replicas[0]).await;
        lines.iter().all(|line| page.contains(line)).then_some(())
    })
    .await;
}

#[tokio::test]
async fn snapshot_request_needs_the_token() {
    let service = Service::bootstrapped(1).await;
    let replica = &service.replicas[0];
    let none = replica.admin().take_snapshot(v1::TakeSnapshotRequest {}).await.expect_err("no token");
    assert_eq!(none.code(), Code::Unauthenticated);
    assert!(none.message().starts_with("this call needs the service's admin token"), "{none}");
    let guess = with_token(v1::TakeSnapshotRequest {}, "a guess");
    let wrong = replica.admin().take_snapshot(guess).await.expect_err("wrong token");
    assert_eq!((wrong.code(), wrong.message()), (Code::Unauthenticated, "invalid admin token"));
    assert_eq!(newest(&replica.up().await), 0);
}

#[tokio::test]
async fn snapshot_request_needs_genesis_and_quorum() {
    let without_genesis = Service::without_genesis(1).await;
    let request = || with_token(v1::TakeSnapshotRequest {}, TOKEN);
    let refused = without_genesis.replicas[0].admin().take_snapshot(request()).await.expect_err("not bootstrapped");
    assert_eq!(refused.code(), Code::Unavailable);
    assert!(refused.message().starts_with("this replica has no genesis yet"), "{refused}");

    let mut service = Service::bootstrapped(3).await;
    service.replicas[1].kill();
    service.replicas[2].kill();
    eventually("the remaining replica is not ready", || async { service.replicas[0].status().await?.not_ready }).await;
    let refused = service.replicas[0].admin().take_snapshot(request()).await.expect_err("no majority");
    assert_eq!(refused.code(), Code::Unavailable);
    assert!(refused.message().starts_with("no leader is known: a majority of the replicas must be up"), "{refused}");
}
