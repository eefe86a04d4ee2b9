//! Tests of which states a store covers, and of what a prune keeps.

use std::time::Duration;

use object_store::memory::InMemory;

use super::*;
use crate::format::{self, ARCHIVE, BACKUPS, CHUNKS};
use crate::segment::SegmentName;
use crate::{Point, prune};

/// Returns a store with these backups, each with a chunk of its own, and with segments `(after, last, seconds)`.
async fn store_of(backups: &[(&str, u64)], segments: &[(u64, u64, u64)]) -> Store {
    let store = Store::of(InMemory::new(), "memory");
    for ((name, height), letter) in backups.iter().zip('a'..) {
        write(&store, &backup(name, *height, &letter.to_string())).await.unwrap();
    }
    for (after, last, seconds) in segments {
        let name = SegmentName { after: Height::new(*after), last: Height::new(*last), until: at(*seconds) };
        store.folder(SERVICE, ARCHIVE).put(&name.to_string(), Bytes::new()).await.unwrap();
    }
    store
}

fn at(seconds: u64) -> LogTime {
    LogTime::from_millis(seconds * 1000)
}

async fn removed(store: &Store, retention: Retention) -> Vec<String> {
    prune(store, SERVICE, &retention).await.unwrap().backups.iter().map(ToString::to_string).collect()
}

#[tokio::test]
async fn plans_follow_overlapping_segments_and_stop_at_gaps() {
    let segments = [(8, 12, 12), (10, 15, 15), (11, 13, 13), (15, 22, 22), (22, 22, 29), (40, 45, 45), (50, 55, 55)];
    let store = store_of(&[("a", 10), ("b", 20), ("c", 30), ("d", 40)], &segments).await;
    let catalog = Catalog::read(&store, SERVICE).await.unwrap();
    let ranges: Vec<_> = catalog.ranges().iter().map(|it| (it.first.get(), it.last.get(), it.until)).collect();
    assert_eq!(ranges, [(10, 22, at(29)), (30, 30, at(30)), (40, 45, at(45))]);
    assert_eq!(catalog.unreachable_height(), Some(Height::new(55)));

    let plan = |name: Option<&str>, point| {
        let plan = catalog.plan(name.map(|name| name.parse().unwrap()).as_ref(), point).map_err(|it| it.to_string())?;
        Ok::<_, String>((plan.backup.height().get(), plan.segments.iter().map(|it| it.last.get()).collect::<Vec<_>>()))
    };
    let height = |height| Point::Height(Height::new(height));
    assert_eq!(plan(None, Point::Newest), Ok((40, vec![45])));
    assert_eq!(plan(Some("a"), Point::Backup), Ok((10, vec![])));
    assert_eq!(plan(None, height(14)), Ok((10, vec![12, 15])));
    assert_eq!(plan(None, height(30)), Ok((30, vec![])));
    assert_eq!(plan(Some("a"), height(21)), Ok((10, vec![12, 15, 22])));
    assert_eq!(plan(None, Point::Time(at(28))), Ok((20, vec![22])));
    for (name, point) in [(None, height(9)), (None, height(23)), (Some("a"), height(30)), (None, Point::Time(at(31)))] {
        let error = plan(name, point).unwrap_err();
        assert!(error.contains("heights 10 to 22 (1970-01-01T00:00:10.000Z to 1970-01-01T00:00:29.000Z)"), "{error}");
    }
}

#[tokio::test]
async fn prune_applies_its_rules_and_keeps_the_newest_backup() {
    let backups =
        [("archive-1", 10), ("daily-1", 20), ("manual", 30), ("archive-2", 35), ("daily-2", 40), ("daily-3", 50)];
    let store = store_of(&backups, &[(10, 25, 25), (25, 35, 35), (35, 60, 60)]).await;
    let daily = |count| Retention { name_prefix: "daily-".to_owned(), ..keep(count) };
    assert_eq!(removed(&store, Retention::default()).await, [""; 0]);
    assert_eq!(removed(&store, Retention { keep_for: Some(Duration::MAX), ..keep(1) }).await, [""; 0]);
    assert_eq!(removed(&store, daily(4)).await, [""; 0]);
    assert_eq!(removed(&store, daily(2)).await, ["archive-2", "daily-1", "archive-1"]);
    let catalog = Catalog::read(&store, SERVICE).await.unwrap();
    assert_eq!((catalog.segments.len(), catalog.ranges()[0].first.get(), catalog.ranges()[0].last.get()), (2, 30, 60));
    let expired = Retention { keep_for: Some(Duration::from_secs(1)), ..keep(0) };
    assert_eq!(removed(&store, expired).await, ["daily-2", "manual"]);
    assert_eq!(intact_backups(&store, "").await, ["daily-3"]);
    assert_eq!(store.folder(SERVICE, CHUNKS).list().await.unwrap().len(), 1);
}

#[tokio::test]
async fn damaged_backup_does_not_displace_an_intact_one() {
    let store = store_of(&[("first", 1), ("second", 2), ("third", 3)], &[]).await;
    store.folder(SERVICE, CHUNKS).delete(&[Digest::of(b"c").to_hex()]).await.unwrap();
    assert_eq!(removed(&store, keep(0)).await, ["first"]);
}

#[tokio::test]
async fn unreadable_record_stops_prunes_and_implicit_choices() {
    let mut newer = format::seal(|_| {})[..10].to_vec();
    newer[8] += 1;
    let newer = lockstep_engine::sealed::seal(newer);
    for (record, message) in [(newer, "was written by a newer release"), (vec![0; 100], "checksum does not match")] {
        let store = store_of(&[("first", 1), ("second", 2)], &[]).await;
        store.folder(SERVICE, BACKUPS).put("third", record.into()).await.unwrap();
        let error = prune(&store, SERVICE, &keep(1)).await.unwrap_err().to_string();
        assert!(error.starts_with("nothing was removed") && error.contains(message), "{error}");
        assert_eq!(intact_backups(&store, "").await, ["first", "second"]);
        let catalog = Catalog::read(&store, SERVICE).await.unwrap();
        assert!(catalog.plan(None, Point::Newest).unwrap_err().to_string().contains(message));
        assert!(catalog.plan(Some(&"first".parse().unwrap()), Point::Backup).is_ok());
    }
}
