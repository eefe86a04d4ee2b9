//! A replica serves nothing from a state that is older than one that it has served before.

use lockstep_engine::{Answer, Operation, Refusal, StateDoubt};
use lockstep_machine::KeyValueWithFaults;
use lockstep_proof::Request;
use lockstep_types::Height;

use crate::byzantine::has_precommit;
use crate::group::byzantine::ADMIN;
use crate::group::divergence::{has_state, put};
use crate::group::machine::{TIME, start};
use crate::group::{Group, slot, small_segments, with_laggard};

const REFUSED: Answer = Answer::Refused(Refusal::Rebuilding);

fn served(group: &Group, number: u32) -> Option<Height> {
    group.running(number).engine.state().map(|state| state.applied())
}

/// Returns the first height that a replica serves. It must not be ready before that.
fn first_served(group: &mut Group, number: u32) -> Height {
    group.until("the replica serves", |it| served(it, number).is_some() || it.status(number).not_ready.is_none());
    served(group, number).expect("a ready replica serves its state")
}

#[test]
fn replica_that_returns_alone_serves_nothing() {
    let mut group = Group::start(3);
    group.write(3);
    group.until_equal();
    let before = served(&group, 1).unwrap();
    (1..=3).for_each(|number| group.down(number));
    group.up(1);
    group.run_for_ms(3_000);
    assert_eq!((served(&group, 1), group.status(1).is_rebuilding), (None, true));
    group.up(2);
    assert!(first_served(&mut group, 1) >= before);
}

#[test]
fn first_query_after_a_restart_sees_what_the_last_one_saw() {
    let mut group = Group::start(3);
    let follower = group.follower();
    group.hosts.get_mut(&slot(follower)).unwrap().stalled = true;
    group.put(follower, "key".into(), 1);
    let before = group.get(follower, "key");
    group.down(follower);
    group.hosts.get_mut(&slot(follower)).unwrap().stalled = false;
    group.up(follower);
    assert_eq!(group.get(follower, "key"), before);
}

#[test]
fn restarted_follower_rebuilds_until_it_has_replayed_its_log() {
    let (mut group, _) = start();
    let follower = group.follower();
    group.write(3);
    group.until_equal();
    let before = group.status(follower).applied;
    group.down(follower);
    group.pause_task(follower, true);
    group.up(follower);
    group.run_for_ms(500);
    assert!(group.status(follower).is_rebuilding);
    group.pause_task(follower, false);
    assert!(first_served(&mut group, follower) >= before);
}

#[test]
fn replica_does_not_go_back_after_a_divergence() {
    let (mut group, _) = start();
    let diverged = group.follower();
    let (leader, other) = group.leader_and_other(diverged);
    // The others have no digests to compare until this replica is past the wrong block.
    [leader, other].into_iter().for_each(|number| group.pause_task(number, true));
    for key in [KeyValueWithFaults::key(&format!("r{diverged}"), false), "later".into()] {
        group.send(leader, put(key));
        group.run_for_ms(200);
    }
    let before = served(&group, diverged).unwrap();
    [leader, other].into_iter().for_each(|number| group.pause_task(number, false));
    group.until("the state is right again", |group| {
        let status = group.status(diverged);
        assert!(status.applied >= before || status.is_rebuilding, "{status:?}");
        has_state(group, diverged, StateDoubt::Over)
    });
    assert!(first_served(&mut group, diverged) >= before);
}

#[test]
fn follower_does_not_go_back_to_what_its_own_disk_had() {
    let mut group = Group::start(3);
    let follower = group.follower();
    group.hosts.get_mut(&slot(follower)).unwrap().stalled = true;
    group.write(3);
    group.until_equal();
    let before = served(&group, follower).unwrap();
    group.down(follower);
    group.hosts.get_mut(&slot(follower)).unwrap().stalled = false;
    group.up(follower);
    assert!(group.status(follower).head < before);
    assert!(first_served(&mut group, follower) >= before);
}

#[test]
fn byzantine_voter_does_not_take_its_floor_from_the_heads_that_peers_claim() {
    let mut group = Group::byzantine(small_segments());
    group.hosts.get_mut(&slot(4)).unwrap().stalled = true;
    group.signed(4, ADMIN, Request::MachineStatus).unwrap();
    let before = served(&group, 4).unwrap();
    (1..=4).for_each(|number| group.down(number));
    group.hosts.get_mut(&slot(4)).unwrap().stalled = false;
    group.up(4);
    let head = group.status(4).head;
    assert!(head < before);

    // One voter lags or has lost its last decision, and one lies.
    let (base, epoch) = (Height::ZERO, lockstep_types::Epoch::FIRST);
    let status = lockstep_bft::Status { head, base, epoch, declines: false, wants_block: false };
    (1..=2).for_each(|from| group.inject(from, 4, lockstep_bft::Message::Status(status)));
    group.run_for_ms(100);
    assert_eq!(served(&group, 4), None);
    (1..=3).for_each(|number| group.up(number));
    assert!(first_served(&mut group, 4) >= before);
}

#[test]
fn restarted_byzantine_voter_is_ready_only_after_a_new_block() {
    let mut group = Group::byzantine(small_segments());
    group.down(4);
    group.byzantine.drops = Some(has_precommit);
    group.up(4);
    group.run_for_ms(1_000);
    assert_eq!(served(&group, 4), None);
    group.byzantine.drops = None;
    group.until_ready(&[4]);
}

#[test]
fn replica_refuses_reads_at_once_while_it_compiles() {
    let (mut group, machines) = start();
    let follower = group.follower();
    machines[follower as usize - 1].set_unavailable(true);
    group.down(follower);
    group.up(follower);
    let read = group.send(follower, Operation::Read(TIME.into()));
    group.turn();
    assert_eq!(group.answers.get(&read), Some(&REFUSED));

    machines[follower as usize - 1].set_unavailable(false);
    group.until_ready(&[follower]);
    assert!(matches!(group.ask(follower, Operation::Read(TIME.into())), Answer::Read(_)));
}

#[test]
fn waiting_read_is_refused_once_the_replica_turns_out_to_be_far_behind() {
    let (mut group, laggard) = with_laggard();
    group.hosts.get_mut(&slot(laggard)).unwrap().jobs_paused = true;
    group.up(laggard);
    assert_eq!(group.ask(laggard, Operation::Barrier), REFUSED);
}
