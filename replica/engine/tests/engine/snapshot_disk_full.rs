//! Tests of a lagging replica whose disk cannot store the snapshot that it needs. It must put little load on its peers.

use crate::group::volume::Condition;
use crate::group::{Group, with_laggard};
use lockstep_engine::snapshot_files::manifest::is_manifest;

/// Runs a lagging replica for ten seconds on a disk in this condition, checks that it backs off, and then lets it catch
/// up on a healthy disk.
fn check_backoff_then_catch_up(condition: Condition) -> (Group, u32) {
    let (mut group, laggard) = with_laggard();
    group.until_quiescent_except(laggard);
    group.set_disk(laggard, condition);
    group.up(laggard);
    (0..10_000).for_each(|_| group.turn());
    let attempts = group.status(laggard).snapshots.counters.not_installed;
    assert_eq!(attempts, 4, "four attempts, with backoffs of 1, 2 and 4 seconds");
    group.set_disk(laggard, Condition::Healthy);
    group.until_equal();
    (group, laggard)
}

#[test]
fn laggard_without_space_for_chunks_backs_off() {
    check_backoff_then_catch_up(Condition::LowSpace);
}

#[test]
fn laggard_that_cannot_write_the_manifest_fetches_no_chunk_twice() {
    let (group, laggard) = check_backoff_then_catch_up(Condition::FailsOn(is_manifest));
    let served: u64 = (1..=3).map(|number| group.status(number).snapshots.counters.served).sum();
    assert_eq!(served, group.manifests(laggard)[0].chunks.len() as u64);
}

#[test]
fn laggard_reports_failing_disk_and_later_catches_up() {
    let (mut group, laggard) = with_laggard();
    group.up(laggard);
    group.set_disk(laggard, Condition::FailsOn(|_| true));
    group.until("two installations have failed", |group| group.status(laggard).snapshots.counters.not_installed > 1);
    let status = group.status(laggard);
    assert!(status.not_ready.is_some() && status.snapshots.last_error.is_some(), "{status:?}");
    group.set_disk(laggard, Condition::Healthy);
    group.until_equal();
}
