//! Reads the store in `tests/fixtures/v5/backup`, which every later release must be able to restore.
//!
//! It holds a key-value service. `colour` is `blue` in the backup `first`, and an archived block sets it to `red`.

use lockstep_client::proof::Body;
use lockstep_fixtures::{Fixtures, from_hex, to_hex};
use lockstep_types::Block;
use lockstep_types::kv::{KvReply, KvRequest};

use super::*;
use crate::format::{ARCHIVE, BACKUPS, HEADS, RESTORES};
use crate::head::Head;
use crate::segment::{Segment, SegmentName};
use crate::{Choice, Point, load};

#[tokio::test]
async fn frozen_store_is_restored() {
    let (directory, store) = directory();
    let fixtures = Fixtures::of("v5", "backup");
    for entry in fixtures.folder().read_dir().unwrap() {
        let service = entry.unwrap().file_name().into_string().unwrap();
        for kind in ["backups", "chunks", "archive"].map(|kind| format!("{service}/{kind}")) {
            fixtures.thaw_folder(&kind, &directory.path().join(&kind));
        }
    }
    let catalog = Catalog::read_all(&store, None).await.unwrap().remove(0);
    for (point, colour) in [(Point::Backup, "blue"), (Point::Newest, "red")] {
        let plan = catalog.plan(Some(&"first".parse().unwrap()), point).unwrap();
        let state = load(&store, &plan, &Progress::default()).await.unwrap().state;
        let reply = state.query(&KvRequest::Get { key: "colour".into() }.encode()).unwrap();
        assert!(format!("{:?}", KvReply::decode(reply).unwrap()).contains(colour), "{point:?}");
    }
}

#[tokio::test]
async fn frozen_choice_keeps_its_accepted_loss() {
    let (_directory, store) = directory();
    let (folder, name) = (store.folder(SERVICE, RESTORES), SERVICE.to_string());
    let choice = Choice { height: Height::new(7), missing: Some("a gap".to_owned()) };
    store.record_choice(SERVICE, SERVICE, &choice).await.unwrap();
    let written = folder.get(&name).await.unwrap().unwrap();
    let frozen = Fixtures::of("v7", "backup").read_or_write("choice.hex", || to_hex(&written));
    folder.put(&name, from_hex(&frozen).unwrap().into()).await.unwrap();
    assert_eq!(store.choice(SERVICE, SERVICE).await, Ok(Some(choice)));
}

#[tokio::test]
async fn frozen_heads_are_read() {
    let (_directory, store) = directory();
    let heads = [ARCHIVE, BACKUPS].map(|folder| Head { folder, height: Height::new(7) });
    let frozen =
        Fixtures::of("v7", "backup").read_or_write("heads.txt", || heads.map(|it| format!("{HEADS}/{it}\n")).concat());
    for (folder, name) in frozen.lines().filter_map(|line| line.split_once('/')) {
        store.folder(SERVICE, folder).put(name, Bytes::new()).await.unwrap();
    }
    let found = Head::list(&store, SERVICE).await.unwrap();
    assert!(heads.iter().all(|head| found.contains(head)), "{found:?}");
}

#[tokio::test]
async fn only_a_segment_with_byzantine_ticks_needs_the_second_version() {
    let header = *certificates::block(Digest::ZERO, 1).header();
    let block = |tick| Block::new(header, Body::default().to_bytes_with_tick(tick));
    let (crash, byzantine) = (genesis().configuration(), certificates::byzantine_genesis().configuration());
    let written = [(crash, Some(9)), (byzantine.clone(), None), (byzantine, Some(9))].map(|(configuration, tick)| {
        Segment { not_before: header.log_time, configuration, blocks: vec![block(tick)] }.encode()
    });
    assert_eq!(written.each_ref().map(|object| object[b"LSBACKUP".len()]), [1, 1, 2]);

    let (_directory, store) = directory();
    let frozen = Fixtures::of("v7", "backup").read_or_write("segment.hex", || to_hex(&written[2]));
    let name = SegmentName { after: Height::ZERO, last: header.height, until: header.log_time };
    store.folder(SERVICE, ARCHIVE).put(&name.to_string(), from_hex(&frozen).unwrap().into()).await.unwrap();
    assert_eq!(Segment::read(&store, SERVICE, name).await.unwrap().blocks, [block(Some(9))]);
}

#[tokio::test]
async fn segment_that_raises_a_byzantine_service_above_level_5_needs_the_third_version() {
    let header = *certificates::block(Digest::ZERO, 1).header();
    let block =
        Block::new(header, Body::default().to_bytes_with_level(Some(9), lockstep_types::FeatureLevel::DEADLINES));
    let written = [genesis(), certificates::byzantine_genesis()].map(|genesis| {
        Segment { not_before: header.log_time, configuration: genesis.configuration(), blocks: vec![block.clone()] }
            .encode()
    });
    assert_eq!(written.each_ref().map(|object| object[b"LSBACKUP".len()]), [1, 3]);

    let (_directory, store) = directory();
    let frozen = Fixtures::of("v8", "level-segment").read_or_write("segment.hex", || to_hex(&written[1]));
    let name = SegmentName { after: Height::ZERO, last: header.height, until: header.log_time };
    store.folder(SERVICE, ARCHIVE).put(&name.to_string(), from_hex(&frozen).unwrap().into()).await.unwrap();
    assert_eq!(Segment::read(&store, SERVICE, name).await.unwrap().blocks, [block]);
}
