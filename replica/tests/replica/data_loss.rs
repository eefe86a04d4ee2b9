//! Tests of how a replica reports a damaged log, a failing disk and a removed data directory.

use std::fs;
use std::os::unix::fs::symlink;
use std::time::{Duration, Instant};

use lockstep_types::{Change, Slot};
use lockstep_wire::{Warning, WarningKind};

use crate::admin::metrics;
use crate::members::{add, change};
use crate::service::{Replica, Service, eventually};

#[tokio::test]
async fn damaged_log_is_reported_and_recovered_from_peers() {
    let mut service = Service::bootstrapped(3).await;
    let leader = service.leader().await;
    let faulty = (leader + 1) % 3;
    for index in 0..20 {
        service.replicas[faulty].put(&format!("key-{index}"), "value").await.expect("a quorum is up");
    }
    service.replicas[faulty].kill();
    service.replicas[faulty].damage_log("key-3");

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
    assert!(replica.log().contains("damaged file wal-000000000001.log: at byte "), "{}", replica.log());
    let corruption = replica.status_report().await.expect("a status").corruption.expect("the damage is reported");
    assert_eq!((corruption.files, corruption.log), (1, true));
    assert!(corruption.last.contains("wal-000000000001.log"), "{corruption:?}");
    assert_eq!(service.replicas[leader].status_report().await.expect("a status").corruption, None);
    let page = metrics(&service.replicas[leader]).await;
    assert!(page.contains("\nlockstep_log_repairs_total 0\n"), "{page}");
    assert!(page.contains("\nlockstep_damaged_files_total 0\n"), "{page}");
}

#[tokio::test]
async fn replicas_repair_each_other_although_the_damage_hides_the_change_that_added_one() {
    let mut service = Service::bootstrapped(3).await;
    let leader = service.leader().await;
    let absent = (leader + 1) % 3;
    let replaced = (leader + 2) % 3;
    for index in 0..10 {
        service.replicas[leader].put(&format!("key-{index}"), "value").await.expect("a quorum is up");
    }
    let configuration = service.genesis.as_ref().expect("the service is bootstrapped").configuration();
    let old_slot: Slot = configuration.slot_of(service.replicas[replaced].up().await.replica).expect("a voter");
    let newcomer = service.newcomer();
    service.replicas[newcomer].start();
    let slot = add(&service, newcomer).await;
    change(&service, Change::Promote { slot }).await;
    change(&service, Change::Remove { slot: old_slot }).await;

    [leader, absent, replaced, newcomer].into_iter().for_each(|index| service.replicas[index].kill());
    for (index, key) in [(leader, "key-3"), (newcomer, "key-6")] {
        service.replicas[index].damage_log(key);
        service.replicas[index].start();
    }
    for index in 0..10 {
        let key = format!("key-{index}");
        let found = eventually("the service is back", || async { service.replicas[leader].get(&key).await.ok() }).await;
        assert_eq!(found.as_deref(), Some("value"));
    }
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

#[tokio::test]
async fn write_into_a_deleted_log_is_not_acknowledged() {
    let mut service = Service::bootstrapped(1).await;
    let replica = &mut service.replicas[0];
    replica.put("before", "value").await.expect("the replica is up");
    fs::remove_file(replica.data.join("wal-000000000001.log")).expect("modify the test directory");
    assert!(replica.put("after", "value").await.is_err());
    assert_eq!(replica.exited().await.code(), Some(1), "the replica must exit");
    assert!(replica.log().contains("has deleted or replaced the file"), "{}", replica.log());
}

#[tokio::test]
async fn disk_probe_warns_if_it_cannot_create_its_file_unless_the_name_has_vanished() {
    let mut service = Service::without_genesis(1).await;
    // Unlike a missing permission, a directory in the place of the file also stops root.
    let obstacle = service.replicas[0].data.with_extension("obstacle");
    fs::create_dir_all(obstacle.join("directory")).expect("create the directory");
    symlink(obstacle.join("directory"), service.replicas[0].data.join("ballast.tmp")).expect("create the link");
    service.bootstrap().await;
    let warning = || async {
        let report = service.replicas[0].status_report().await.expect("a status");
        report.warnings.into_iter().find(|warning| warning.kind == WarningKind::DiskStalled)
    };
    let message = eventually("the replica warns", warning).await.message;
    assert!(message.contains("failed a test write: Is a directory"), "{message}");

    // The dangling link gives the same error as a lost race for the name.
    fs::rename(&obstacle, obstacle.with_extension("moved")).expect("modify the test directory");
    eventually("the warning ends", || async { warning().await.is_none().then_some(()) }).await;
}

#[tokio::test]
async fn restored_directory_waits_and_its_forced_vote_is_reported_with_the_lost_writes() {
    let mut service = Service::bootstrapped(3).await;
    let leader = service.leader().await;
    let restored = (leader + 1) % 3;
    let laggard = (leader + 2) % 3;
    let data = service.replicas[restored].data.clone();
    let copy = data.with_extension("copy");
    service.replicas[restored].kill();
    fs::create_dir(&copy).expect("create a directory");
    for file in fs::read_dir(&data).expect("list the directory") {
        let file = file.expect("list the directory");
        fs::copy(file.path(), copy.join(file.file_name())).expect("copy a file");
    }
    service.replicas[restored].start();
    let replica = &service.replicas[restored];
    eventually("it is ready", || async { replica.status().await.filter(|status| status.is_ready()) }).await;
    service.replicas[laggard].kill();
    // The leader samples the acknowledgements every 50 ms, and a later write takes that evidence to its disk.
    let began = Instant::now();
    while began.elapsed() < Duration::from_millis(200) {
        service.replicas[leader].put("lost", "value").await.expect("a quorum is up");
    }
    service.replicas[leader].put("lost too", "value").await.expect("a quorum is up");
    service.replicas[leader].kill();
    service.replicas[restored].kill();
    fs::remove_dir_all(&data).expect("remove the directory");
    fs::rename(&copy, &data).expect("restore the directory");

    service.replicas[restored].start();
    service.replicas[laggard].start();
    let waiting = warning_of(&service.replicas[restored], WarningKind::CopiedVolume).await;
    assert!(waiting.message.contains("is a copy"), "{waiting:?}");

    // The administrator takes the leader for lost.
    service.replicas[restored].kill();
    fs::remove_file(data.join("origin")).expect("the file exists");
    service.replicas[restored].start();
    let replica = &service.replicas[laggard];
    eventually("two replicas serve", || async { replica.put("other", "value").await.ok() }).await;

    service.replicas[leader].start();
    let replica = &service.replicas[leader];
    let lost = warning_of(replica, WarningKind::LostBlocks).await;
    let file = replica.data.join(lost.message.rsplit(' ').next().expect("the message names a file"));
    let text = eventually("the file is written", || async { fs::read_to_string(&file).ok() }).await;
    assert!(text.contains(r#"Put { key: b"lost too", value: b"value" }"#), "{text}");
    assert!(replica.log().contains("the service has lost blocks"), "{}", replica.log());
    assert!(metrics(replica).await.contains("\nlockstep_warning{kind=\"lost_blocks\"} 2\n"));

    fs::remove_file(&file).expect("the file exists");
    let is_cleared = || async { metrics(replica).await.contains("{kind=\"lost_blocks\"} 0\n").then_some(()) };
    eventually("the warning ends", is_cleared).await;
}

async fn warning_of(replica: &Replica, kind: WarningKind) -> Warning {
    let find = || async { replica.status_report().await?.warnings.into_iter().find(|warning| warning.kind == kind) };
    eventually("the replica warns", find).await
}
