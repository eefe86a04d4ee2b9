//! Tests of loading a backup and executing archived blocks after it.

use lockstep_machine::{ChunkSizes, Executor};
use lockstep_types::block::encode_body;
use lockstep_types::{Block, BlockHeader, Epoch, View};
use object_store::memory::InMemory;

use super::*;
use crate::format::{ARCHIVE, BACKUPS, CHUNKS};
use crate::segment::{Segment, SegmentName};
use crate::{Point, load};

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
    let (store, block) = (Store::of(InMemory::new(), "memory"), child(BlockRef::GENESIS));
    let (mut state, mut backup) = (Executor::new(&genesis()).unwrap(), backup("first", 1, ""));
    state.apply(block.header(), block.hash(), &[] as &[Bytes]);
    (backup.manifest.block, backup.manifest.digest) = (block.reference(), state.digest());
    for chunk in state.freeze().chunks(ChunkSizes::default()) {
        backup.manifest.chunks.push(Chunk::of(&chunk));
        store.folder(SERVICE, CHUNKS).put(&Digest::of(&chunk).to_hex(), chunk).await.unwrap();
    }
    store.folder(SERVICE, BACKUPS).put("first", backup.encode()).await.unwrap();
    (store, backup)
}

/// Archives a block that was committed between two times.
async fn archive(store: &Store, block: &Block, [not_before, until]: [u64; 2]) {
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
