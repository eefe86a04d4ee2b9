//! Tests of backups and prunes that overlap, die or lose their leases. Simulated time orders their requests.

use std::fs::File;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use object_store::ObjectStore;
use object_store::memory::InMemory;
use object_store::throttle::{ThrottleConfig, ThrottledStore};
use tokio::time::{sleep, timeout};

use super::*;
use crate::format::LEASES;
use crate::lease::{self, EXPIRY, Lease};
use crate::prune;

/// Returns a view of `objects` in which each request takes `millis`.
fn slow(objects: &Arc<dyn ObjectStore>, millis: u64) -> Store {
    let wait = Duration::from_millis(millis);
    let config = ThrottleConfig {
        wait_delete_per_call: wait,
        wait_get_per_call: wait,
        wait_list_per_entry: wait,
        wait_list_with_delimiter_per_call: wait,
        wait_put_per_call: wait,
        ..ThrottleConfig::default()
    };
    Store::of(ThrottledStore::new(Arc::clone(objects), config), "memory")
}

/// Returns a store in which only the old backup has the chunks `a` and `b`, so a prune wants to delete them.
async fn two_backups() -> (Arc<dyn ObjectStore>, Store) {
    let objects: Arc<dyn ObjectStore> = Arc::new(InMemory::new());
    let store = slow(&objects, 0);
    write(&store, &backup("old", 1, "abc")).await.unwrap();
    write(&store, &backup("kept", 2, "cd")).await.unwrap();
    (objects, store)
}

#[tokio::test(start_paused = true)]
async fn prune_spares_the_chunks_that_a_concurrent_backup_reuses() {
    let (new, retention) = (backup("new", 3, "abe"), keep(1));
    // The fast process starts at every step of the slow one.
    for (backup_millis, prune_millis) in [(2, 100), (100, 2), (100, 100)] {
        for offset in -30..30_i64 {
            let (objects, store) = two_backups().await;
            let delay = |steps: i64| sleep(Duration::from_millis(50 * steps.max(0).unsigned_abs()));
            let writing = async {
                delay(offset).await;
                write(&slow(&objects, backup_millis), &new).await.unwrap();
            };
            let pruning = async {
                delay(-offset).await;
                prune(&slow(&objects, prune_millis), SERVICE, &retention).await.unwrap();
            };
            tokio::join!(writing, pruning);
            let names = intact_backups(&store, &format!("{backup_millis} {prune_millis} {offset}")).await;
            assert!(names.contains(&"new".to_owned()) && !names.contains(&"old".to_owned()), "{names:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn process_that_dies_at_any_step_harms_no_backup() {
    let (new, retention) = (backup("new", 3, "abe"), keep(1));
    for step in 0..30 {
        let life = Duration::from_millis(10 * step + 5);
        let (objects, store) = two_backups().await;
        let _ = timeout(life, prune(&slow(&objects, 10), SERVICE, &retention)).await;
        assert!(intact_backups(&store, "after the prune").await.contains(&"kept".to_owned()));
        let _ = timeout(life, write(&slow(&objects, 10), &new)).await;
        prune(&store, SERVICE, &retention).await.unwrap();
        assert_eq!(intact_backups(&store, "after the backup").await.len(), 1);
    }
}

#[tokio::test]
async fn expired_leases_block_no_backup_and_protect_no_chunk() {
    let (directory, store) = directory();
    write(&store, &backup("first", 1, "ab")).await.unwrap();
    write(&store, &backup("second", 2, "c")).await.unwrap();
    drop(Lease::take(&store, SERVICE, lease::BACKUP, backup("dead", 3, "a").encode()).await.unwrap());
    drop(Lease::take(&store, SERVICE, lease::PRUNE, Bytes::new()).await.unwrap());
    assert_eq!(prune(&store, SERVICE, &keep(1)).await.unwrap().chunks, 1, "the lease keeps chunk a");

    let leases = directory.path().join(SERVICE.to_string()).join(LEASES);
    for entry in leases.read_dir().unwrap() {
        File::open(entry.unwrap().path()).unwrap().set_modified(SystemTime::now() - 2 * EXPIRY).unwrap();
    }
    write(&store, &backup("third", 4, "c")).await.unwrap();
    assert_eq!(prune(&store, SERVICE, &keep(1)).await.unwrap().chunks, 1);
    assert_eq!(leases.read_dir().unwrap().count(), 0);
}

#[tokio::test(start_paused = true)]
async fn lease_is_renewed_while_the_store_keeps_up() {
    let (objects, _) = two_backups().await;
    let lease = Lease::take(&slow(&objects, 5_000), SERVICE, lease::PRUNE, Bytes::new()).await.unwrap();
    sleep(3 * EXPIRY).await;
    assert_eq!(lease.check(), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn holder_that_cannot_renew_fails_and_changes_nothing() {
    let (objects, store) = two_backups().await;
    let stalling = slow(&objects, 40_000);
    let written = write(&stalling, &backup("new", 3, "abe")).await;
    assert!(matches!(written, Err(BackupError::LeaseLost(_))), "{written:?}");
    let pruned = prune(&stalling, SERVICE, &keep(1)).await;
    assert!(matches!(pruned, Err(BackupError::LeaseLost(_))), "{pruned:?}");
    assert_eq!(intact_backups(&store, "").await, ["old", "kept"]);
}

#[tokio::test(start_paused = true)]
async fn concurrent_backups_with_one_name_return_the_same_record() {
    let (objects, _) = two_backups().await;
    let (store, first, second) = (slow(&objects, 10), backup("new", 3, "e"), backup("new", 4, "f"));
    let (first, second) = tokio::join!(write(&store, &first), write(&store, &second));
    assert_eq!(first.unwrap(), second.unwrap());
}
