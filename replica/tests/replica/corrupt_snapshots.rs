//! Tests of snapshots that are corrupted after the log was compacted. The replica starts fenced, reports the damage and
//! recovers from its peers.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use lockstep_engine::snapshot_files::manifest::{Manifest, chunk_file, is_manifest};
use lockstep_wire::StateDoubt;
use tokio::time::timeout;

use crate::admin::metrics;
use crate::service::{Replica, Service, eventually};
use crate::snapshots::take_snapshot;

/// The snapshot interval in log bytes. Every value that these tests write exceeds it.
const SNAPSHOT_BYTES: u64 = 64 << 10;

/// Writes until this replica has compacted its first log segment.
async fn write_until_compacted(service: &Service, index: usize) {
    let value = "v".repeat(400_000);
    let first = service.replicas[index].data.join("wal-000000000001.log");
    // These keys are never overwritten, so all snapshots share their chunks.
    for number in 0..10 {
        service.replicas[index].put(&format!("fixed-{number}"), &value).await.expect("a quorum is up");
    }
    let mut number = 0;
    while first.exists() {
        service.replicas[index].put(&format!("key-{}", number % 5), &value).await.expect("a quorum is up");
        number += 1;
        assert!(number < 500, "the log was never compacted");
    }
}

/// Waits until all replicas have the snapshot at `height` and know that a quorum agrees on it.
async fn until_all_agree(service: &Service, height: u64) {
    eventually("all replicas agree on the snapshot", || async {
        for replica in &service.replicas {
            let snapshots = replica.status().await?.snapshots;
            let agreed = snapshots.agreed.is_some_and(|agreed| agreed.get() == height);
            (agreed && snapshots.newest == snapshots.agreed).then_some(())?;
        }
        Some(())
    })
    .await;
}

/// Returns the path of a chunk that all snapshots of a stopped replica share.
fn shared_chunk(replica: &Replica) -> PathBuf {
    let names =
        fs::read_dir(&replica.data).expect("list the data directory").map(|entry| entry.expect("a file").path());
    // Skip temporary files that were being written when the replica was killed.
    let names = names.filter(|path| path.extension().is_none());
    let manifests = names.filter(|path| path.file_name().and_then(|name| name.to_str()).is_some_and(is_manifest));
    let read = |path: PathBuf| Manifest::from_file(fs::read(path).expect("the file exists")).expect("a manifest");
    let all: Vec<Manifest> = manifests.map(read).collect();
    let shared = all[0].chunks.iter().find(|chunk| all.iter().all(|manifest| manifest.chunks.contains(chunk)));
    replica.data.join(chunk_file(shared.expect("the unchanged keys share a chunk").digest))
}

#[tokio::test]
async fn corrupt_shared_chunk_is_repaired_from_peers() {
    let mut service = Service::bootstrapped_with(3, |genesis| genesis.snapshot_bytes = SNAPSHOT_BYTES).await;
    let leader = service.leader().await;
    let faulty = (leader + 1) % 3;
    write_until_compacted(&service, faulty).await;
    let before = service.replicas[faulty].up().await;
    service.replicas[faulty].kill();
    let file = shared_chunk(&service.replicas[faulty]);
    let mut bytes = fs::read(&file).expect("the file exists");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&file, bytes).expect("modify the file");

    service.replicas[faulty].start();
    let after = eventually("the replica has recovered", || async {
        let status = service.replicas[faulty].status().await?;
        let over = status.divergence.as_ref().is_some_and(|divergence| divergence.doubt == StateDoubt::Over);
        (over && status.is_ready()).then_some(status)
    })
    .await;
    let divergence = after.divergence.clone().expect("checked above");
    let name = file.file_name().and_then(|name| name.to_str()).expect("a plain name");
    assert_eq!((divergence.witness, divergence.key), (None, None), "no peer's state differed: {}", divergence.text);
    assert!(divergence.text.contains(name), "{}", divergence.text);
    assert_eq!((after.replica, after.boot), (before.replica, before.boot + 1), "the identity is the same");
    assert!(after.head >= before.head, "{after:?}");
    assert_eq!(after.snapshots.installed, 0, "only the chunk was fetched");
    let log = service.replicas[faulty].log();
    assert!(log.contains("is fenced: its state cannot be read") && log.contains(name), "{log}");
    let page = metrics(&service.replicas[faulty]).await;
    assert!(page.contains("lockstep_fenced 0") && page.contains("lockstep_state_rebuilds_total 1"), "{page}");

    service.replicas[faulty].put("after", "it").await.expect("a quorum is up");
    let value = service.replicas[faulty].get("fixed-3").await.expect("a quorum is up");
    assert_eq!(value.map(|value| value.len()), Some(400_000));
    eventually("the states are equal", || async {
        let (ours, theirs) = (service.replicas[faulty].status().await?, service.replicas[leader].status().await?);
        ((ours.applied, ours.digest) == (theirs.applied, theirs.digest)).then_some(())
    })
    .await;
    // The replica can restart from the repaired snapshot.
    service.replicas[faulty].kill();
    service.replicas[faulty].start();
    let again = eventually("the replica is ready again", || async {
        service.replicas[faulty].status().await.filter(|status| status.is_ready())
    })
    .await;
    assert_eq!(again.divergence, None);
}

#[tokio::test]
#[ignore = "slow: tests/run units-long"]
async fn long_case_replica_with_unreadable_state_still_votes() {
    let mut service = Service::bootstrapped_with(3, |genesis| genesis.snapshot_bytes = SNAPSHOT_BYTES).await;
    let leader = service.leader().await;
    let faulty = (leader + 1) % 3;
    write_until_compacted(&service, faulty).await;
    // All replicas need the same snapshot. With the third replica down, the damaged replica's manifest and the other's
    // snapshot then form a quorum.
    while timeout(Duration::from_secs(3), until_all_agree(&service, take_snapshot(&service, leader).await))
        .await
        .is_err()
    {
        // A replica was still writing the previous snapshot and skipped this one.
    }
    (0..3).for_each(|index| service.replicas[index].kill());
    let file = shared_chunk(&service.replicas[faulty]);
    fs::remove_file(&file).expect("modify the file");
    service.replicas[faulty].start();
    let status = service.replicas[faulty].up().await;
    let divergence =
        eventually("the replica reports the damage", || async { service.replicas[faulty].status().await?.divergence })
            .await;
    assert_eq!(divergence.doubt, StateDoubt::Fenced, "{}", divergence.text);
    assert!(divergence.text.contains("it keeps its log and identity"), "{}", divergence.text);
    let page = metrics(&service.replicas[faulty]).await;
    assert!(page.contains("lockstep_fenced 1") && page.contains("lockstep_ready 0"), "{page}");
    let refused = service.replicas[faulty].get("fixed-3").await.expect_err("the replica has no state");
    assert_eq!(refused.code(), tonic::Code::Unavailable, "{refused}");

    service.replicas[leader].start();
    eventually("the two replicas form a quorum and the damaged one recovers", || async {
        let healed = service.replicas[faulty].status().await?;
        (healed.is_ready() && healed.replica == status.replica).then_some(())
    })
    .await;
    service.replicas[faulty].put("after", "it").await.expect("a quorum is up");
}
