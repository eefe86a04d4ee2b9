//! Upgrades of a state that is large enough to change the format of its snapshots by itself.

use std::collections::BTreeSet;

use lockstep_client::ServiceAdmin;
use lockstep_types::Height;

use super::fault_models::{level, options, start};
use super::*;

/// The state has 16 MiB, which is twice the size from which the format changes.
const KEYS: usize = 4096;
const VALUE_BYTES: usize = 4096;
const PUTS_IN_FLIGHT: usize = 64;

fn entry(number: usize) -> (String, String) {
    (format!("large/{number:04}"), format!("{number:04}").repeat(VALUE_BYTES / 4))
}

/// Takes a snapshot, and returns its height once it is agreed.
async fn take_snapshot(service: &Service) -> Height {
    let admin = ServiceAdmin::connect(options(service), Some(TOKEN)).expect("valid addresses");
    let height = admin.take_snapshot().await.expect("a quorum is up");
    await_agreement(service, height).await;
    height
}

/// Waits until every replica has an agreed snapshot at this height or above.
async fn await_agreement(service: &Service, height: Height) {
    eventually("the snapshot is agreed", || async {
        for replica in &service.replicas {
            let agreed = replica.status().await?.snapshots.agreed;
            if agreed < Some(height) {
                return None;
            }
        }
        Some(())
    })
    .await;
}

fn chunk_files(replica: &Replica) -> BTreeSet<String> {
    let entries = std::fs::read_dir(&replica.data).expect("a data directory");
    let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    names.filter(|name| name.starts_with("chunk-")).collect()
}

async fn change_format_under_load(release: &str, is_on_disk: bool) {
    let (mut service, new) = start(release, 3, None);
    service.bootstrap().await;
    if is_on_disk {
        for index in 0..3 {
            service.replicas[index].option("--spill-bytes=1000000");
            restart(&mut service, index, &released(release)).await;
        }
    }
    let client = Client::connect(options(&service)).expect("valid addresses");
    for numbers in Vec::from_iter(0..KEYS).chunks(PUTS_IN_FLIGHT) {
        let put = async |(key, value)| client.kv().put(key, value).await;
        futures::future::try_join_all(numbers.iter().copied().map(entry).map(put)).await.expect("a quorum is up");
    }
    let old_height = take_snapshot(&service).await;
    let old_chunks = chunk_files(&service.replicas[0]);

    under_load(&client, async |written| {
        for index in 0..3 {
            assert!(level(&service).await < Some(FeatureLevel::STABLE_CHUNKS));
            restart(&mut service, index, &new).await;
            makes_progress(written).await;
        }
        let has_risen = || async { level(&service).await.filter(|level| *level >= FeatureLevel::STABLE_CHUNKS) };
        eventually("the level has risen", has_risen).await;
        // The new level causes a snapshot, and a replica would skip another one while it writes that.
        await_agreement(&service, old_height.next()).await;
        for _ in 0..2 {
            take_snapshot(&service).await;
            makes_progress(written).await;
        }
        let has_new_chunks = || async {
            let kept = chunk_files(&service.replicas[0]).intersection(&old_chunks).count();
            (kept < old_chunks.len() / 2).then_some(())
        };
        eventually("the old chunks are gone", has_new_chunks).await;

        // Each replica must start from the new format too.
        for index in 0..3 {
            restart(&mut service, index, &new).await;
            makes_progress(written).await;
        }
    })
    .await;

    service.digests_agree().await;
    for (number, replica) in (0..KEYS).zip(service.replicas.iter().cycle()) {
        let (key, value) = entry(number);
        assert_eq!(replica.get(&key).await.expect("a quorum is up"), Some(value));
    }
}

#[tokio::test]
async fn large_states_of_all_releases_change_their_format_under_load() {
    for release in ["0_1_0", "0_1_1", "0_1_2", "0_1_3"] {
        change_format_under_load(release, false).await;
    }
}

#[tokio::test]
async fn state_on_the_disk_of_0_1_3_changes_its_format_under_load() {
    change_format_under_load("0_1_3", true).await;
}
