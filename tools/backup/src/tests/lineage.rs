//! Tests of the choice between a service and those that were restored from it.

use object_store::memory::InMemory;

use super::*;
use crate::lineage::Link;
use crate::{Choice, Lineage};

fn id(letter: char) -> ServiceId {
    ServiceId::from_bytes([letter as u8; 16])
}

/// Returns the catalogs of services whose backups have these times in seconds.
async fn catalogs(services: &[(char, &[u64])]) -> Vec<Catalog> {
    let store = Store::of(InMemory::new(), "memory");
    for (letter, second) in services.iter().flat_map(|(letter, times)| times.iter().map(move |time| (letter, time))) {
        let mut backup = backup(&format!("at-{second}"), *second, "a");
        (backup.genesis.service, backup.manifest.service) = (id(*letter), id(*letter));
        write(&store, &backup).await.unwrap();
    }
    Catalog::read_all(&store, None).await.unwrap()
}

fn lineage(links: &[(char, char, u64)]) -> Lineage {
    let link = |&(source, target, second): &(char, char, u64)| Link {
        source: id(source),
        target: id(target),
        time: LogTime::from_millis(second * 1000),
    };
    Lineage(links.iter().map(link).collect())
}

#[tokio::test]
async fn successor_replaces_a_service_that_has_ended() {
    let stored = catalogs(&[('a', &[10, 20]), ('b', &[40]), ('c', &[60])]).await;
    for (links, origin, expected) in [
        (&[('a', 'b', 30), ('b', 'c', 50)][..], Some('a'), Some('c')),
        (&[('a', 'b', 30), ('b', 'c', 50)], None, Some('c')),
        (&[('a', 'b', 30), ('a', 'c', 50)], None, Some('c')),
        // The backups of the first service, or of one in between, are gone.
        (&[('z', 'y', 25), ('y', 'b', 30)], Some('z'), Some('b')),
        // The store was copied, so the times of its objects are late.
        (&[('a', 'b', 900), ('b', 'c', 900)], Some('a'), Some('c')),
        (&[('a', 'b', 30)], Some('a'), Some('b')),
        (&[('a', 'b', 30)], None, None),
        (&[], Some('a'), Some('a')),
        (&[], Some('z'), None),
    ] {
        let latest = lineage(links).latest(&stored, origin.map(id)).unwrap();
        assert_eq!(latest, expected.map(id), "{links:?} from {origin:?}");
    }
}

#[tokio::test]
async fn copy_that_ran_beside_its_source_does_not_replace_it() {
    let copied = lineage(&[('a', 'b', 30)]);
    let copy_is_newest = catalogs(&[('a', &[50]), ('b', &[51])]).await;
    for origin in [Some(id('a')), None] {
        assert!(copied.latest(&copy_is_newest, origin).unwrap_err().to_string().contains("ran at the same time"));
    }
    assert_eq!(copied.latest(&copy_is_newest, Some(id('b'))).unwrap(), Some(id('b')));
    let source_is_newest = catalogs(&[('a', &[52]), ('b', &[51])]).await;
    assert_eq!(copied.latest(&source_is_newest, Some(id('a'))).unwrap(), Some(id('a')));
    assert!(copied.latest(&source_is_newest, None).is_err());
}

#[tokio::test]
async fn restore_of_an_older_service_gets_a_warning() {
    for (others, links, expected) in [
        (&[('b', &[40][..])][..], &[('a', 'b', 30)][..], Some("newer backups")),
        (&[('b', &[40])], &[], Some("newer backups")),
        (&[], &[('a', 'b', 30)], Some("lacks its writes")),
        (&[('b', &[15, 40])], &[], None),
        (&[], &[('a', 'b', 15)], None),
        (&[('t', &[40])], &[('a', 't', 30)], None),
    ] {
        let stored = catalogs(&[&[('a', &[10, 20][..])], others].concat()).await;
        let warning = lineage(links).staleness_warning(&stored, &stored[0], id('t'));
        assert_eq!(warning.is_some(), expected.is_some(), "{others:?} {links:?}: {warning:?}");
        assert!(warning.zip(expected).is_none_or(|(warning, part)| warning.contains(part)), "{others:?} {links:?}");
    }
}

#[tokio::test]
async fn restores_of_this_and_the_last_release_are_found() {
    let store = Store::of(InMemory::new(), "memory");
    store.record_choice(id('a'), id('b'), &Choice { height: Height::new(1), missing: None }).await.unwrap();
    store.record_successor(id('b'), id('c')).await.unwrap();
    let mut links: Vec<_> = Lineage::read(&store).await.unwrap().0.iter().map(|it| (it.source, it.target)).collect();
    links.sort();
    assert_eq!(links, [(id('a'), id('b')), (id('b'), id('c'))]);
}
