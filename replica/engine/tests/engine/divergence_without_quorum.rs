//! Tests of divergence in which no side has a quorum. Both sides stop applying until it is known which is correct,
//! except for a replica whose state a quorum has already confirmed. See `docs/internals/protocol.md#divergence`.

use std::fs;
use std::sync::Arc;

use crate::group::Group;
use crate::group::divergence::{difference, diverge, divergence_of, has_state, key, put, state};
use bytes::Bytes;
use lockstep_engine::{EngineOptions, StateDoubt};
use lockstep_machine::KeyValueWithFaults;
use lockstep_types::{Height, Slot};

#[test]
fn two_replicas_resume_after_transient_divergence() {
    for leader_diverges in [false, true] {
        let mut group = Group::start(3);
        group.write(3);
        group.until_quiescent();
        let laggard = group.follower();
        let (leader, other) = group.leader_and_other(laggard);
        group.down(laggard);
        let diverged = if leader_diverges { leader } else { other };
        let (block, key) = diverge(&mut group, diverged, false);
        group.until("both stop", |group| {
            [leader, other].iter().all(|number| has_state(group, *number, StateDoubt::Open))
        });
        assert_eq!(difference(divergence_of(&group, leader).unwrap()).0, block);
        group.until("both resume", |group| {
            [leader, other].iter().all(|number| has_state(group, *number, StateDoubt::Over))
        });
        assert_eq!(self::key(&group, diverged), Some(key));
        group.write(3);
        group.up(laggard);
        group.write(1);
        group.until_quiescent();
        assert!((1..=3).all(|number| group.status(number).divergences.fences == 0), "no replica was fenced");
    }
}

#[test]
fn repeated_divergence_waits_for_third_replica() {
    let mut group = Group::start(3);
    group.write(3);
    group.until_quiescent();
    let laggard = group.follower();
    let (leader, diverged) = group.leader_and_other(laggard);
    group.down(laggard);
    let (block, key) = diverge(&mut group, diverged, true);
    group.until("both diverge again after a rebuild", |group| {
        [leader, diverged].iter().all(|number| has_state(group, *number, StateDoubt::OpenAgain))
    });
    group.until("the key is known", |group| self::key(group, leader).as_ref() == Some(&key));
    // The leader applies nothing more, so a new request waits.
    let applied = group.status(leader).applied;
    assert_eq!(applied, block);
    let late = group.send(leader, put(Bytes::from_static(b"late")));
    (0..2_000).for_each(|_| group.turn());
    assert!(!group.answers.contains_key(&late));
    assert_eq!(group.status(leader).applied, applied);
    group.until("the leader reports the stall", |group| group.status(leader).symptoms.stalled_for.is_some());
    group.up(laggard);
    group.until("the waiting request is answered", |group| group.answers.contains_key(&late));
    group.until("the diverged replica is fenced", |group| has_state(group, diverged, StateDoubt::FencedAgain));
    assert_eq!(state(&group, leader), Some(StateDoubt::Over));
    group.write(1);
}

#[test]
fn state_confirmed_by_agreed_snapshot_is_not_suspect() {
    // The third replica stops before digests are first compared.
    let mut group = Group::start_with(3, EngineOptions { digest_interval: 10_000_000, ..EngineOptions::default() });
    group.write(3);
    let diverged = group.follower();
    let (leader, gone) = group.leader_and_other(diverged);
    // A snapshot of the diverged state would reveal the difference earlier.
    group.pause_jobs(diverged, true);
    let (block, _) = diverge(&mut group, diverged, false);
    // Compact the block away, so that the leader could not execute it again.
    while group.status(leader).snapshots.log_begins_above <= block {
        group.write(1);
    }
    group.down(gone);
    assert_eq!(state(&group, diverged), None);
    group.pause_jobs(diverged, false);
    group.until("the diverged replica is rebuilt", |group| has_state(group, diverged, StateDoubt::Over));
    assert_eq!(state(&group, leader), None);
    group.write(1);
}

/// Two replicas diverge while the third is down, and one of them has no readable snapshot to rebuild from. Both must
/// resume.
fn check_divergence_with_unreadable_snapshot(unreadable_diverges: bool) {
    let mut group = Group::start(3);
    group.write(60);
    group.until_quiescent();
    let diverged = group.follower();
    let (leader, gone) = group.leader_and_other(diverged);
    group.down(gone);
    let unreadable = if unreadable_diverges { diverged } else { leader };
    for chunk in group.files(unreadable, |file| file.starts_with("chunk-")) {
        fs::write(group.folder(unreadable).join(chunk), b"rot").unwrap();
    }
    assert!(group.status(unreadable).snapshots.log_begins_above > Height::ZERO, "the log is compacted");
    diverge(&mut group, diverged, false);
    group.until("both stop", |group| {
        [leader, diverged].iter().all(|number| has_state(group, *number, StateDoubt::Open))
    });
    group.until("both resume", |group| {
        [leader, diverged].iter().all(|number| has_state(group, *number, StateDoubt::Over))
    });
    group.up(gone);
    group.write(60);
    group.until_quiescent();
}

#[test]
fn correct_state_without_snapshot_is_kept_until_confirmed() {
    check_divergence_with_unreadable_snapshot(false);
}

#[test]
fn diverged_state_without_snapshot_is_fetched_from_peer() {
    check_divergence_with_unreadable_snapshot(true);
}

#[test]
fn three_way_divergence_waits_for_a_quorum() {
    let mut group = Group::start(3);
    group.write(3);
    group.until_quiescent();
    let leader = group.leader().unwrap();
    let others: Vec<u32> = (1..=3).filter(|number| *number != leader).collect();
    // Both faults go into one block, so that no two replicas ever agree on it.
    for diverged in &others {
        group.send(leader, put(KeyValueWithFaults::key(&format!("r{diverged}"), true)));
    }
    group.until("all diverge again after a rebuild", |group| {
        (1..=3).all(|number| has_state(group, number, StateDoubt::OpenAgain))
    });
    let late = group.send(leader, put(Bytes::from_static(b"late")));
    (0..3_000).for_each(|_| group.turn());
    assert!((1..=3).all(|number| has_state(&group, number, StateDoubt::OpenAgain)), "no state has a quorum");
    assert!(!group.answers.contains_key(&late), "nothing is answered");
    // One of the two faulty replicas restarts with a corrected state machine.
    let (corrected, diverged) = (others[0], others[1]);
    group.down(corrected);
    group.hosts.get_mut(&Slot::new(corrected)).unwrap().machine =
        Arc::new(KeyValueWithFaults::named("well".to_owned()));
    group.up(corrected);
    group.until("the waiting request is answered", |group| group.answers.contains_key(&late));
    group.until("the third is fenced", |group| has_state(group, diverged, StateDoubt::FencedAgain));
    assert_eq!(state(&group, leader), Some(StateDoubt::Over));
    group.write(3);
    group.until_quiescent_except(diverged);
}
