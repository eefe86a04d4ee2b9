//! Tests of which states a store covers, and of what a prune keeps.

use std::time::Duration;

use object_store::memory::InMemory;

use super::*;
use crate::format::{self, ARCHIVE, BACKUPS, CHUNKS};
use crate::segment::SegmentName;
use crate::{Point, preview, prune};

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

/// Prunes, after a dry run that must predict the result.
async fn removed(store: &Store, removal: Removal) -> Vec<String> {
    let predicted = preview(store, SERVICE, &removal).await.unwrap();
    assert_eq!(prune(store, SERVICE, &removal).await.unwrap(), predicted);
    predicted.backups.iter().map(ToString::to_string).collect()
}

fn rules(keep: Option<u64>, keep_for: Option<Duration>, prefix: &str) -> Removal {
    Removal::Expired(Retention { keep, keep_for, name_prefix: prefix.to_owned() })
}

fn named(names: &[&str], force: bool) -> Removal {
    Removal::Named { names: names.iter().map(|name| name.parse().unwrap()).collect(), force }
}

#[tokio::test]
async fn plans_follow_overlapping_segments_and_stop_at_gaps() {
    let segments = [(8, 12, 12), (10, 15, 15), (11, 13, 13), (15, 22, 22), (22, 22, 29), (40, 45, 45), (50, 55, 55)];
    let store = store_of(&[("a", 10), ("b", 20), ("c", 30), ("d", 40)], &segments).await;
    let catalog = Catalog::read(&store, SERVICE).await.unwrap();
    let ranges: Vec<_> = catalog.ranges().iter().map(|it| (it.first.get(), it.last.get(), it.until)).collect();
    assert_eq!(ranges, [(10, 22, at(29)), (30, 30, at(30)), (40, 45, at(45))]);
    let gaps: Vec<_> = catalog.gaps().iter().map(|it| (it.first.get(), it.last.get())).collect();
    assert_eq!((gaps, catalog.archived_until()), (vec![(23, 29), (31, 39), (46, 55)], Some(at(45))));

    let plan = |name: Option<&str>, point| {
        let plan = catalog.plan(name.map(|name| name.parse().unwrap()).as_ref(), point).map_err(|it| it.to_string())?;
        Ok::<_, String>((plan.backup.height().get(), plan.segments.iter().map(|it| it.last.get()).collect::<Vec<_>>()))
    };
    let height = |height| Point::Height(Height::new(height));
    for (name, reached) in [(None, 45), (Some("a"), 22)] {
        let error = plan(name, Point::Newest).unwrap_err();
        assert!(error.contains(&format!("height 55, but a gap lies between that and height {reached}")), "{error}");
    }
    assert_eq!(plan(None, height(45)), Ok((40, vec![45])));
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
    let daily = |count| rules(Some(count), None, "daily-");
    assert_eq!(removed(&store, rules(None, None, "")).await, [""; 0]);
    assert_eq!(removed(&store, rules(Some(1), Some(Duration::MAX), "")).await, [""; 0]);
    assert_eq!(removed(&store, daily(4)).await, [""; 0]);
    assert_eq!(removed(&store, daily(2)).await, ["archive-2", "daily-1", "archive-1"]);
    let catalog = Catalog::read(&store, SERVICE).await.unwrap();
    assert_eq!((catalog.segments.len(), catalog.ranges()[0].first.get(), catalog.ranges()[0].last.get()), (2, 30, 60));
    let expired = rules(Some(0), Some(Duration::from_secs(1)), "");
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
    let newer = format::seal_as(format::VERSION + 1, |_| {}).to_vec();
    for (record, message) in [(newer, "was written by a newer release"), (vec![0; 100], "checksum does not match")] {
        let store = store_of(&[("first", 1), ("second", 2)], &[]).await;
        store.folder(SERVICE, BACKUPS).put("third", record.into()).await.unwrap();
        let error = prune(&store, SERVICE, &keep(1)).await.unwrap_err().to_string();
        assert!(error.starts_with("nothing was removed") && error.contains(message), "{error}");
        assert_eq!(intact_backups(&store, "").await, ["first", "second"]);
        let catalog = Catalog::read(&store, SERVICE).await.unwrap();
        assert!(catalog.plan(None, Point::Newest).unwrap_err().to_string().contains(message));
        assert!(catalog.plan(Some(&"first".parse().unwrap()), Point::Backup).is_ok());
        assert_eq!(removed(&store, named(&["third"], false)).await, ["third"]);
    }
}

#[tokio::test]
async fn every_moment_within_keep_for_stays_restorable() {
    let (backups, archive) = ([("a", 1000), ("b", 2000), ("c", 3000), ("d", 5000)], [(1000, 6000, 6000)]);
    let since_4000 = || rules(None, Some(Duration::from_millis(format::now().as_millis() - 4_000_000)), "");
    let store = store_of(&backups, &archive).await;
    assert_eq!(removed(&store, since_4000()).await, ["b", "a"]);
    assert!(Catalog::read(&store, SERVICE).await.unwrap().plan(None, Point::Time(at(4000))).is_ok());

    let damaged = store_of(&backups, &archive).await;
    damaged.folder(SERVICE, CHUNKS).delete(&[Digest::of(b"c").to_hex()]).await.unwrap();
    assert_eq!(removed(&damaged, since_4000()).await, ["a"]);
    assert_eq!(removed(&store_of(&backups, &[]).await, since_4000()).await, ["c", "b", "a"], "without an archive");
}

#[tokio::test]
async fn deletion_takes_exact_names_and_guards_the_last_base() {
    let store = store_of(&[("v1", 1), ("v10", 10), ("v11", 20)], &[(20, 30, 30)]).await;
    for (names, cause) in [
        (&["v1", "v2"][..], "no backup named v2"),
        (&["v11"], "no backup would lead to the archive's end"),
        (&["v1", "v10", "v11"], "no intact backup would be left"),
    ] {
        let error = prune(&store, SERVICE, &named(names, false)).await.unwrap_err().to_string();
        assert!(error.starts_with("nothing was removed") && error.contains(cause), "{error}");
    }
    assert_eq!(removed(&store, named(&["v1", "v1"], false)).await, ["v1"]);
    assert_eq!(intact_backups(&store, "").await, ["v10", "v11"]);
    assert_eq!(removed(&store, named(&["v10", "v11"], true)).await, ["v11", "v10"]);
    assert!(Catalog::read_all(&store, None).await.unwrap().is_empty());
}

#[tokio::test]
async fn archive_without_a_backup_is_listed_as_a_gap() {
    let catalog = Catalog::read_all(&store_of(&[], &[(5, 9, 9)]).await, None).await.unwrap().remove(0);
    assert_eq!((catalog.gaps().len(), catalog.archived_until()), (1, None));
    assert!(catalog.plan(None, Point::Newest).unwrap_err().to_string().contains("no usable backup"));
}

#[tokio::test]
async fn unverified_corrupt_backup_does_not_displace_an_intact_one() {
    for removal in [keep(1), named(&["first"], false)] {
        let store = store_of(&[("first", 1), ("second", 2)], &[]).await;
        store.folder(SERVICE, CHUNKS).put(&Digest::of(b"b").to_hex(), "x".into()).await.unwrap();
        for result in [preview(&store, SERVICE, &removal).await, prune(&store, SERVICE, &removal).await] {
            assert!(result.unwrap_err().to_string().contains("nothing was removed, because backup second is damaged"));
        }
        assert_eq!(removed(&store, keep(1)).await, [""; 0]);
    }
}

#[tokio::test]
async fn loss_of_a_backup_shows_after_the_deletion_of_a_newer_one() {
    let store = store_of(&[("first", 1), ("second", 2), ("third", 3)], &[]).await;
    removed(&store, named(&["third"], false)).await;
    store.folder(SERVICE, BACKUPS).delete(&["second".to_owned()]).await.unwrap();
    assert!(Catalog::read(&store, SERVICE).await.unwrap().plan(None, Point::Newest).is_err());
}

#[tokio::test]
async fn lost_newest_backup_differs_from_a_deleted_one() {
    let backups = [("first", 1), ("second", 2), ("third", 3)];
    let (lost, deleted) = (store_of(&backups, &[]).await, store_of(&backups, &[]).await);
    lost.folder(SERVICE, BACKUPS).delete(&["third".to_owned()]).await.unwrap();
    removed(&lost, named(&["first"], false)).await;
    removed(&deleted, named(&["third"], false)).await;
    for (store, is_complete) in [(lost, false), (deleted, true)] {
        let catalog = Catalog::read(&store, SERVICE).await.unwrap();
        assert_eq!([Point::Newest, Point::Backup].map(|point| catalog.plan(None, point).is_ok()), [is_complete; 2]);
        assert_eq!(catalog.gaps().is_empty(), is_complete);
        assert!(catalog.plan(Some(&"second".parse().unwrap()), Point::Newest).is_ok());
    }
}
