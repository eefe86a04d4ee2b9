//! Tests of how a replica reports a damaged log and a removed data directory.

use std::fs;

use crate::admin::metrics;
use crate::service::{Service, eventually};

#[tokio::test]
async fn damaged_log_is_reported_and_recovered_from_peers() {
    let mut service = Service::bootstrapped(3).await;
    let leader = service.leader().await;
    let faulty = (leader + 1) % 3;
    for index in 0..20 {
        service.replicas[faulty].put(&format!("key-{index}"), "value").await.expect("a quorum is up");
    }
    service.replicas[faulty].kill();
    let file = service.replicas[faulty].data.join("wal-000000000001.log");
    let mut bytes = fs::read(&file).expect("the file exists");
    // Flip a bit in one of the first batches, far from the end of the log.
    bytes[4096 + 4096 + 300] ^= 1;
    fs::write(&file, &bytes).expect("modify the file");

    service.replicas[faulty].start();
    let replica = &service.replicas[faulty];
    eventually("the replica has recovered", || async { replica.status().await.filter(|status| status.is_ready()) })
        .await;
    eventually("the recovery is logged", || async { replica.log().contains("log recovery finished").then_some(()) })
        .await;
    assert!(replica.log().contains("the log was damaged; not voting until the missing blocks are fetched"));
    let page = metrics(replica).await;
    assert!(page.contains("\nlockstep_log_repairs_total 1\n"), "{page}");
    assert!(page.contains("\nlockstep_damaged_files_total 1\n"), "{page}");
    assert!(replica.log().contains("damaged file wal-000000000001.log: at byte 8192"), "{}", replica.log());
    let corruption = replica.status_report().await.expect("a status").corruption.expect("the damage is reported");
    assert_eq!((corruption.files, corruption.log), (1, true));
    assert!(corruption.last.contains("wal-000000000001.log"), "{corruption:?}");
    assert_eq!(service.replicas[leader].status_report().await.expect("a status").corruption, None);
    let page = metrics(&service.replicas[leader]).await;
    assert!(page.contains("\nlockstep_log_repairs_total 0\n"), "{page}");
    assert!(page.contains("\nlockstep_damaged_files_total 0\n"), "{page}");
}

#[tokio::test]
async fn removed_data_directory_stops_the_replica() {
    let mut service = Service::bootstrapped(3).await;
    let leader = service.leader().await;
    let victim = &mut service.replicas[leader];
    let before = victim.up().await.replica;
    // Rename first, so that the replica never sees a partly deleted directory.
    let moved = victim.data.with_extension("moved");
    fs::rename(&victim.data, &moved).expect("modify the test directory");
    fs::remove_dir_all(&moved).expect("modify the test directory");
    assert_eq!(victim.exited().await.code(), Some(1), "the replica must exit");
    let line = format!(
        "lockstep replica: data directory {} was removed or replaced while the replica was running",
        victim.data.display()
    );
    assert!(victim.log().contains(&line), "{}", victim.log());

    let next = service.leader().await;
    service.replicas[next].put("key", "value").await.expect("a quorum is up");
    service.replicas[leader].start();
    let after = service.replicas[leader].up().await;
    assert!(after.replica != before && after.genesis.is_none(), "{after:?}");
}
