//! Data that is damaged or gone, as it is told: in the log, by the metrics, and by a replica that ends.

use std::fs;

use crate::admin::metrics;
use crate::service::{Service, eventually};

#[tokio::test]
async fn log_that_was_damaged_is_told_and_made_whole_by_the_others() {
    let mut service = Service::born(3).await;
    let leader = service.leader().await;
    let wrong = (leader + 1) % 3;
    for index in 0..20 {
        service.replicas[wrong].put(&format!("key-{index}"), "value").await.expect("a majority runs");
    }
    service.replicas[wrong].kill();
    let file = service.replicas[wrong].data.join("wal-000000000001.log");
    let mut bytes = fs::read(&file).expect("it was written");
    // Within the first batches, far from the end of the log.
    bytes[4096 + 4096 + 300] ^= 1;
    fs::write(&file, &bytes).expect("our own file");

    service.replicas[wrong].start();
    let replica = &service.replicas[wrong];
    eventually("it has all that it had", || async { replica.status().await.filter(|status| status.is_ready()) }).await;
    eventually("it says so", || async { replica.log().contains("the log is whole again").then_some(()) }).await;
    assert!(replica.log().contains("the log was damaged: what is missing comes from the other replicas"));
    let page = metrics(replica).await;
    assert!(page.contains("\nlockstep_log_repairs_total 1\n"), "{page}");
    assert!(page.contains("\nlockstep_damaged_files_total 1\n"), "{page}");
    assert!(replica.log().contains("damaged file wal-000000000001.log: at byte 8192"), "{}", replica.log());
    let page = metrics(&service.replicas[leader]).await;
    assert!(page.contains("\nlockstep_log_repairs_total 0\n"), "{page}");
    assert!(page.contains("\nlockstep_damaged_files_total 0\n"), "{page}");
}

#[tokio::test]
async fn replica_whose_data_directory_is_removed_ends_and_comes_back_as_a_new_one() {
    let mut service = Service::born(3).await;
    let leader = service.leader().await;
    let victim = &mut service.replicas[leader];
    let before = victim.up().await.replica;
    // At once: it is not asked for a file while only some are gone.
    let moved = victim.data.with_extension("moved");
    fs::rename(&victim.data, &moved).expect("a directory of our own");
    fs::remove_dir_all(&moved).expect("a directory of our own");
    assert_eq!(victim.ended().await.code(), Some(1), "nobody would find what it writes");
    let line = format!(
        "lockstep replica: data directory {} was removed or replaced while this replica ran",
        victim.data.display()
    );
    assert!(victim.log().contains(&line), "{}", victim.log());

    let next = service.leader().await;
    service.replicas[next].put("key", "value").await.expect("a majority runs");
    service.replicas[leader].start();
    let after = service.replicas[leader].up().await;
    assert!(after.replica != before && after.genesis.is_none(), "{after:?}");
}
