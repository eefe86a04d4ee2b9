//! Tests of loading a backup and executing archived blocks after it.

use lockstep_machine::{ChunkSizes, Executor};
use lockstep_types::block::encode_body;
use lockstep_types::{Block, BlockHeader, Epoch, View};
use object_store::memory::InMemory;

use super::*;
use crate::format::{ARCHIVE, BACKUPS, CHUNKS};
use crate::rebuild::rebuild;
use crate::segment::{Segment, SegmentName};
use crate::{Holding, Point, load};

/// Returns an empty block whose log time in milliseconds equals its height.
fn child(parent: BlockRef) -> Block {
    let (height, parent, body) = (parent.height.next(), parent.hash, Digest::ZERO);
    let (epoch, view, log_time) = (Epoch::FIRST, View::ZERO, LogTime::from_millis(height.get()));
    Block::new(
        BlockHeader { service: SERVICE, epoch, view, height, parent, body, log_time, change: None },
        encode_body(&[]),
    )
}

/// Returns a store with a backup of the state after the first block, and that backup.
async fn store_with_backup() -> (Store, Backup) {
    let store = Store::of(InMemory::new(), "memory");
    let backup = back_up(&store, "first", 1).await;
    (store, backup)
}

pub(super) fn blocks() -> impl Iterator<Item = Block> {
    std::iter::successors(Some(child(BlockRef::GENESIS)), |block| Some(child(block.reference())))
}

pub(super) async fn back_up(store: &Store, name: &str, height: u64) -> Backup {
    let (mut state, mut backup) = (Executor::new(&genesis()).unwrap(), backup(name, height, ""));
    for block in blocks().take(height as usize) {
        state.apply(block.header(), block.hash(), &[] as &[Bytes]);
        (backup.manifest.block, backup.manifest.digest) = (block.reference(), state.digest());
    }
    for chunk in state.freeze().chunks(ChunkSizes::default()) {
        backup.manifest.chunks.push(Chunk::of(&chunk));
        store.folder(SERVICE, CHUNKS).put(&Digest::of(&chunk).to_hex(), chunk).await.unwrap();
    }
    store.folder(SERVICE, BACKUPS).put(name, backup.encode()).await.unwrap();
    backup
}

/// Archives a block that was committed between two times.
pub(super) async fn archive(store: &Store, block: &Block, [not_before, until]: [u64; 2]) {
    let [not_before, until] = [not_before, until].map(LogTime::from_millis);
    let segment = Segment { not_before, configuration: genesis().configuration(), blocks: vec![block.clone()] };
    let name = SegmentName { after: block.height().prev(), last: block.height(), until };
    store.folder(SERVICE, ARCHIVE).put(&name.to_string(), segment.encode()).await.unwrap();
}

async fn height_at(store: &Store, point: Point) -> Result<u64, String> {
    let plan = Catalog::read(store, SERVICE).await.unwrap().plan(None, point).map_err(|error| error.to_string())?;
    let loaded = load(store, &plan, &Progress::default()).await.map_err(|error| error.to_string())?;
    Ok(loaded.state.applied().get())
}

#[tokio::test]
async fn lagging_log_time_does_not_let_later_writes_into_a_restore() {
    let (store, backup) = store_with_backup().await;
    let second = child(backup.manifest.block);
    archive(&store, &second, [2000, 3000]).await;
    archive(&store, &child(second.reference()), [5000, 6000]).await;
    for (millis, height) in [(1999, 1), (2000, 2), (4999, 2), (6000, 3)] {
        assert_eq!(height_at(&store, Point::Time(LogTime::from_millis(millis))).await, Ok(height), "{millis}");
    }
}

#[tokio::test]
async fn block_of_another_history_is_refused() {
    let (store, backup) = store_with_backup().await;
    archive(&store, &child(BlockRef { hash: Digest::ZERO, ..backup.manifest.block }), [2000, 3000]).await;
    assert!(height_at(&store, Point::Newest).await.unwrap_err().contains("block 2 does not continue"));
    assert_eq!(height_at(&store, Point::Backup).await, Ok(1));
}

#[tokio::test]
async fn state_that_differs_from_the_manifest_is_refused() {
    let (store, mut backup) = store_with_backup().await;
    backup.manifest.digest = Digest::ZERO;
    store.folder(SERVICE, BACKUPS).put("first", backup.encode()).await.unwrap();
    assert!(height_at(&store, Point::Backup).await.unwrap_err().contains("but the replicas agreed on"));
}

/// Returns a store with backups at heights 1 and 3, of which the second lacks a chunk, and with these archived blocks.
async fn damaged_store(archived: &[u64]) -> Store {
    let (store, first) = store_with_backup().await;
    let second = back_up(&store, "second", 3).await;
    let own = second.manifest.chunks.iter().find(|chunk| !first.manifest.chunks.contains(chunk)).unwrap();
    store.folder(SERVICE, CHUNKS).delete(&[own.digest.to_hex()]).await.unwrap();
    for height in archived {
        archive(&store, &blocks().nth(*height as usize - 1).unwrap(), [height * 1000; 2]).await;
    }
    store
}

/// Returns the height that a restore reaches and whether it is complete, or else the height that it offers.
async fn restored(store: &Store, point: Point, allow_incomplete: bool) -> Result<(u64, bool), u64> {
    let catalog = Catalog::read(store, SERVICE).await.unwrap();
    match rebuild(vec![Holding { store: store.clone(), catalog }], None, point, allow_incomplete, &Progress::default())
        .await
    {
        Ok(rebuilt) => Ok((rebuilt.loaded.state.applied().get(), rebuilt.missing.is_none())),
        Err(BackupError::Incomplete { reachable, .. }) => Err(reachable.get()),
        Err(error) => panic!("{error}"),
    }
}

#[tokio::test]
async fn damaged_backup_is_replaced_only_by_a_complete_replay() {
    for point in [Point::Newest, Point::Height(Height::new(4)), Point::Time(LogTime::from_millis(4000))] {
        assert_eq!(restored(&damaged_store(&[2, 3, 4]).await, point, false).await, Ok((4, true)), "{point:?}");
        for (archived, reached) in [(&[2, 4][..], 2), (&[4], 1)] {
            let store = damaged_store(archived).await;
            assert_eq!(restored(&store, point, false).await, Err(reached), "{point:?}");
            assert_eq!(restored(&store, point, true).await, Ok((reached, false)), "{point:?}");
        }
    }
    assert_eq!(restored(&damaged_store(&[2]).await, Point::Newest, false).await, Err(2));
}

#[tokio::test]
async fn corrupt_segment_is_a_gap_unless_another_one_has_its_blocks() {
    let store = damaged_store(&[2, 3, 4]).await;
    let intact = async || Catalog::read(&store, SERVICE).await.unwrap().intact(&store).await.unwrap();
    let (last, block) = (intact().await.segments[2], blocks().nth(3).unwrap());
    store.folder(SERVICE, ARCHIVE).put(&last.to_string(), Bytes::new()).await.unwrap();
    assert_eq!(restored(&store, Point::Newest, false).await, Err(3));
    assert_eq!(intact().await.gaps()[0].first, block.height());
    archive(&store, &block, [4000, 4001]).await;
    assert_eq!(restored(&store, Point::Newest, false).await, Ok((4, true)));

    archive(&store, &block, [4000; 2]).await;
    assert_eq!(restored(&store, Point::Newest, false).await, Ok((4, true)));
    assert_eq!(intact().await.marked, [], "a good read removes the mark");
}

#[tokio::test]
async fn replay_must_arrive_at_the_state_of_the_next_backup() {
    let store = damaged_store(&[2, 3]).await;
    let mut catalog = Catalog::read(&store, SERVICE).await.unwrap();
    let replay = async |catalog: &Catalog| {
        let plan = catalog.plan(Some(&catalog.backups[0].name), Point::Newest).unwrap();
        load(&store, &plan, &Progress::default()).await.map(drop).map_err(|error| error.to_string())
    };
    assert_eq!(replay(&catalog).await, Ok(()));
    catalog.backups[1].manifest.digest = Digest::ZERO;
    assert!(replay(&catalog).await.unwrap_err().contains("another state than that of the backup at height 3"));
}
