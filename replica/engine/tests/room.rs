//! A replica that needs a snapshot and whose disk does not take it: that costs the others little.

mod group;

use group::volume::Condition;
use group::{Group, with_laggard};
use lockstep_engine::snapshots::manifest::is_manifest;

/// A laggard tries for ten seconds with such a disk, which is well then.
fn fetches_rarely_until_its_disk_is_well(condition: Condition) -> (Group, u32) {
    let (mut group, away) = with_laggard();
    group.quiet_but(away);
    group.set_disk(away, condition);
    group.up(away);
    (0..10_000).for_each(|_| group.turn());
    let attempts = group.status(away).snapshots.counters.not_installed;
    assert_eq!(attempts, 4, "with pauses of 1, 2 and 4 seconds");
    group.set_disk(away, Condition::Well);
    group.until_equal();
    (group, away)
}

#[test]
fn laggard_without_room_for_chunks_asks_ever_more_rarely() {
    fetches_rarely_until_its_disk_is_well(Condition::Tight);
}

#[test]
fn laggard_that_cannot_write_the_manifest_fetches_no_chunk_twice() {
    let (group, away) = fetches_rarely_until_its_disk_is_well(Condition::Refuses(is_manifest));
    let served: u64 = (1..=3).map(|number| group.status(number).snapshots.counters.served).sum();
    assert_eq!(served, group.manifests(away)[0].chunks.len() as u64);
}

#[test]
fn laggard_whose_disk_takes_no_file_says_so_and_catches_up_once_it_does() {
    let (mut group, away) = with_laggard();
    group.up(away);
    group.set_disk(away, Condition::Refuses(|_| true));
    group.until("it has tried twice", |group| group.status(away).snapshots.counters.not_installed > 1);
    let status = group.status(away);
    assert!(status.not_ready.is_some() && status.snapshots.trouble.is_some(), "{status:?}");
    group.set_disk(away, Condition::Well);
    group.until_equal();
}
