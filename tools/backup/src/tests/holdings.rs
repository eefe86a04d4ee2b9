//! Tests of restores from a store whose sites have directories of their own.

use object_store::memory::InMemory;

use super::replay::{archive, back_up, blocks};
use super::*;
use crate::format::{BACKUPS, CHUNKS};
use crate::{Holdings, Lineage, Point, Unselected};

const UNRELATED: ServiceId = ServiceId::from_bytes([8; 16]);

/// Returns a store with a backup at each of these heights, in the store itself and in those of two sites.
async fn store_with(heights: [u64; 3]) -> (Store, [Store; 3]) {
    let root = Store::of(InMemory::new(), "kv");
    let directories = [root.clone(), root.below("a"), root.below("a").below("b")];
    for (directory, height) in directories.iter().zip(heights) {
        if height > 0 {
            back_up(directory, &format!("at-{height}"), height).await;
        }
    }
    (root, directories)
}

/// Returns the height of the restored state, and whether it is complete.
async fn restore(root: &Store, point: Point, allow_incomplete: bool) -> Result<(u64, bool), BackupError> {
    let selected = Holdings::read(root, None).await?.select(None).expect("one service");
    let rebuilt = selected.rebuild(None, point, allow_incomplete, &Progress::default()).await?;
    Ok((rebuilt.loaded.state.applied().get(), rebuilt.missing.is_none()))
}

fn of_another_service(height: u64) -> Backup {
    let mut other = backup("other", height, "a");
    other.genesis.service = UNRELATED;
    other.manifest.service = UNRELATED;
    other
}

async fn lose_chunks(directory: &Store) {
    let chunks = directory.folder(SERVICE, CHUNKS);
    let names: Vec<String> = chunks.list().await.unwrap().into_iter().map(|entry| entry.name).collect();
    chunks.delete(&names).await.unwrap();
}

#[tokio::test]
async fn restore_has_the_newest_intact_state_and_is_complete_only_if_no_directory_had_a_newer_one() {
    for number in 0..3 * 2 * 3 {
        let heights = [number % 3, 1 + number / 3 % 2, number / 6];
        for damaged in 0..8 {
            let (root, directories) = store_with(heights).await;
            let is_damaged = |index: usize| damaged & (1 << index) != 0;
            for index in (0..3).filter(|index| is_damaged(*index)) {
                lose_chunks(&directories[index]).await;
            }
            let newest = heights.into_iter().max().unwrap();
            let intact = (0..3).filter(|index| !is_damaged(*index)).map(|index| heights[index]).max().unwrap_or(0);

            let case = format!("{heights:?} with damage {damaged:03b}");
            let strict = restore(&root, Point::Newest, false).await.ok();
            assert_eq!(strict, (intact == newest).then_some((newest, true)), "{case}");
            let lenient = restore(&root, Point::Newest, true).await.ok();
            assert_eq!(lenient, (intact > 0).then_some((intact, intact == newest)), "{case}");
        }
    }
}

#[tokio::test]
async fn height_comes_from_the_directory_that_covers_it() {
    let (root, [before_move, ..]) = store_with([1, 4, 6]).await;
    archive(&before_move, &blocks().nth(1).unwrap(), [2000, 3000]).await;
    for height in [1, 2, 4, 6] {
        assert_eq!(restore(&root, Point::Height(Height::new(height)), false).await, Ok((height, true)));
    }
    for (height, reachable) in [(3, 2), (5, 4), (7, 6)] {
        assert_eq!(restore(&root, Point::Height(Height::new(height)), true).await, Ok((reachable, false)));
    }
}

#[tokio::test]
async fn name_that_two_sites_use_for_different_states_is_refused() {
    let (root, [_, first, second]) = store_with([0, 1, 1]).await;
    let select =
        async |name: &str| Holdings::read(&root, None).await.unwrap().select(Some(&name.parse().unwrap())).err();
    back_up(&first, "nightly", 2).await;
    back_up(&second, "nightly", 3).await;
    assert_eq!(select("at-1").await, None);
    assert_eq!(select("weekly").await, Some(Unselected::Nothing));
    assert_eq!(select("nightly").await, Some(Unselected::Directories(vec!["kv/a".into(), "kv/a/b".into()])));
}

#[tokio::test]
async fn directory_of_another_service_counts_only_if_that_is_named_or_a_successor() {
    let (root, _) = store_with([6, 0, 0]).await;
    write(&root.below("orders"), &of_another_service(5)).await.unwrap();

    let related = async |lineage: Lineage, origin| {
        let mut holdings = Holdings::read(&root, None).await.unwrap();
        holdings.retain_related(&lineage, origin);
        holdings.catalogs().iter().map(|catalog| catalog.service).collect::<Vec<_>>()
    };
    assert_eq!(related(Lineage::default(), None).await, [SERVICE]);
    assert_eq!(related(Lineage::default(), Some(UNRELATED)).await, [SERVICE, UNRELATED]);
    root.below("orders").record_successor(SERVICE, UNRELATED).await.unwrap();
    let lineage = Holdings::read(&root, None).await.unwrap().lineage().await.unwrap();
    assert_eq!(related(lineage, None).await, [SERVICE, UNRELATED]);
}

#[tokio::test]
async fn later_service_of_a_site_may_be_a_recovery_so_the_earlier_one_is_not_taken_for_the_newest() {
    for (machine, expected) in [("KeyValue", Some(Unselected::Services(vec![SERVICE, UNRELATED]))), ("Etcd", None)] {
        let (root, [_, site, _]) = store_with([1, 2, 0]).await;
        let mut recovered = of_another_service(3);
        recovered.genesis.machine = machine.to_owned();
        write(&site, &recovered).await.unwrap();

        let mut holdings = Holdings::read(&root, None).await.unwrap();
        holdings.retain_related(&Lineage::default(), None);
        assert_eq!(holdings.select(None).err(), expected);
    }
}

#[tokio::test]
async fn lost_record_of_the_newest_backup_shows_without_reading_any_chunk() {
    let (root, [_, first, second]) = store_with([0, 1, 0]).await;
    let has_lost_newest = async || Holdings::read(&root, None).await.unwrap().has_lost_newest(SERVICE);
    write(&first, &backup("newest", 5, "a")).await.unwrap();
    assert!(!has_lost_newest().await);
    first.folder(SERVICE, BACKUPS).delete(&["newest".to_owned()]).await.unwrap();
    assert!(has_lost_newest().await);
    write(&second, &backup("later", 6, "a")).await.unwrap();
    assert!(!has_lost_newest().await);
}
