//! Byzantine voters whose logs are damaged. The group fails a test in which a voter signs two ballots for one step.

use std::fs;

use lockstep_bft::Message;
use lockstep_engine::EngineOptions;
use lockstep_proof::Encoding;
use lockstep_types::kv::KvRequest;
use lockstep_types::{Change, Epoch, NotReadyCode};

use crate::byzantine::has_precommit;
use crate::group::byzantine::{ADMIN, Session, put, signer};
use crate::group::{Group, slot};

const OLD: &str = "the value in an old block";
const NEW: &str = "the value in the last proposal";

fn marked(value: &'static str) -> KvRequest {
    KvRequest::Put { key: "k".into(), value: value.into() }
}

/// Returns an idle group that has written `k` three times.
fn start() -> (Group, Session) {
    let wal = lockstep_wal::Options { segment_bytes: 256 << 10 };
    let mut group = Group::byzantine(EngineOptions { wal, block_bytes: 32 << 10, ..EngineOptions::default() });
    let mut session = group.open_session(1, ADMIN);
    group.signed(1, ADMIN, session.next(marked(OLD))).unwrap();
    group.signed_puts(1, &mut session, 2);
    group.run_for_ms(50);
    (group, session)
}

/// Lets every voter lock on a fourth write without deciding it.
fn lock(group: &mut Group, session: &mut Session) {
    group.byzantine.drops = Some(has_precommit);
    let frame = group.frame(ADMIN, &[session.next(marked(NEW))]);
    group.submit(1, &frame);
    group.run_for_ms(50);
}

/// Inverts the first byte of `contents` in the log of a stopped replica.
fn damage(group: &Group, number: u32, contents: &[u8]) {
    let file = group.folder(number).join(lockstep_wal::segment_file(1));
    let mut bytes = fs::read(&file).unwrap();
    let at = bytes.windows(contents.len()).position(|window| window == contents).unwrap();
    bytes[at] ^= 0xff;
    fs::write(file, bytes).unwrap();
}

/// Restarts all replicas, with one byte of `value` inverted in the logs of r1 and r2.
fn restart_with_damage(group: &mut Group, value: &str) {
    (1..=4).for_each(|number| group.down(number));
    for number in 1..=2 {
        damage(group, number, value.as_bytes());
    }
    group.byzantine.drops = None;
    (1..=4).for_each(|number| group.up(number));
    assert!(is_silent(group));
}

fn is_silent(group: &Group) -> bool {
    (1..=2).all(|number| group.status(number).not_ready_code == Some(NotReadyCode::RecoveringLog))
}

fn has_saved_ballots(group: &Group) -> bool {
    (1..=2).any(|number| group.folder(number).join("ballots").exists())
}

#[test]
fn damage_to_an_old_block_in_two_logs_does_not_stop_the_service() {
    let (mut group, _) = start();
    restart_with_damage(&mut group, OLD);
    assert_eq!(group.version(3), 3);
    assert_eq!(group.version(1), 3);
    group.until("the recovery has ended", |group| !has_saved_ballots(group));
}

#[test]
fn ballots_behind_the_damage_still_bind_after_further_restarts() {
    let (mut group, mut session) = start();
    lock(&mut group, &mut session);
    restart_with_damage(&mut group, OLD);
    // The voters get the decided blocks back, and nothing that would remind them of their ballots.
    group.byzantine.drops = Some(|it| matches!(it, Message::Proposal(_) | Message::Ballots(_) | Message::Polka(_)));
    for _ in 0..2 {
        (1..=2).for_each(|number| group.down(number));
        (1..=2).for_each(|number| group.up(number));
        group.until("the recovery has ended", |group| !has_saved_ballots(group));
        let frame = group.frame(ADMIN, &[lockstep_proof::Request::MachineStatus]);
        group.submit(1, &frame);
        group.run_for_ms(1_000);
    }
    group.byzantine.drops = None;
    assert_eq!(group.version(3), 4);
}

#[test]
fn block_that_only_the_damaged_logs_have_decided_is_kept() {
    let (mut group, mut session) = start();
    let head = group.status(1).head;
    let frame = group.frame(ADMIN, &[session.next(put())]);
    group.submit(1, &frame);
    group.until("r3 has decided", |group| group.status(3).head > head);
    (3..=4).for_each(|number| group.hosts.get_mut(&slot(number)).unwrap().stalled = true);
    group.run_for_ms(20);
    (3..=4).for_each(|number| group.hosts.get_mut(&slot(number)).unwrap().stalled = false);
    restart_with_damage(&mut group, OLD);
    assert_eq!([group.status(3).head, group.status(4).head], [head; 2]);
    assert_eq!(group.version(3), 4);
}

#[test]
fn intact_ballots_for_a_damaged_proposal_still_count() {
    let (mut group, mut session) = start();
    lock(&mut group, &mut session);
    restart_with_damage(&mut group, NEW);
    assert!(!has_saved_ballots(&group));
    assert_eq!(group.version(3), 4);
}

#[test]
fn voters_whose_latest_ballots_are_damaged_stay_silent() {
    let (mut group, mut session) = start();
    lock(&mut group, &mut session);
    (1..=4).for_each(|number| group.down(number));
    for number in 1..=2 {
        let file = group.folder(number).join(lockstep_wal::segment_file(1));
        let mut bytes = fs::read(&file).unwrap();
        let last_batch = bytes.chunks_mut(4096).rfind(|block| block.starts_with(b"LSTEPBAT")).unwrap();
        last_batch.fill(0);
        fs::write(file, bytes).unwrap();
    }
    group.byzantine.drops = None;
    (1..=4).for_each(|number| group.up(number));
    assert!(!has_saved_ballots(&group));
    group.run_for_ms(2_000);
    assert!(is_silent(&group));
    assert_eq!(group.status(3).not_ready_code, Some(NotReadyCode::NoLeader), "the others are no quorum");
}

/// Restarts all replicas with one flipped bit in each log. `choose` gets the replica's number and the offsets of the
/// nonzero bytes in its last batch.
fn restart_with_flipped_bit(group: &mut Group, choose: impl Fn(u32, &[usize]) -> usize) {
    (1..=4).for_each(|number| group.down(number));
    for number in 1..=4 {
        let file = group.folder(number).join(lockstep_wal::segment_file(1));
        let mut bytes = fs::read(&file).unwrap();
        let last_batch = bytes.chunks_mut(4096).rfind(|block| block.starts_with(b"LSTEPBAT")).unwrap();
        let written: Vec<usize> = (0..last_batch.len()).filter(|at| last_batch[*at] != 0).collect();
        last_batch[choose(number, &written)] ^= 0x10;
        fs::write(file, bytes).unwrap();
    }
    group.byzantine.drops = None;
    (1..=4).for_each(|number| group.up(number));
}

#[test]
fn flipped_bit_in_the_latest_ballots_of_every_voter_does_not_stop_the_service() {
    for from_end in [1, 30, 60, 90, 120, 150] {
        let (mut group, mut session) = start();
        lock(&mut group, &mut session);
        restart_with_flipped_bit(&mut group, |number, written| written[written.len() - from_end - number as usize]);
        assert_eq!(group.version(3), 4, "{from_end} bytes from the end");
    }
}

#[test]
fn flipped_bit_in_the_last_certificate_of_every_voter_does_not_stop_the_service() {
    let (mut group, _) = start();
    restart_with_flipped_bit(&mut group, |_, written| written[written.len() - 1]);
    assert!(!has_saved_ballots(&group));
    assert_eq!(group.version(3), 3);
}

#[test]
fn blocks_are_repaired_although_every_voter_has_lost_its_note_of_a_membership_change() {
    let wal = lockstep_wal::Options { segment_bytes: 1 << 20 };
    let mut group = Group::byzantine(EngineOptions { wal, block_bytes: 32 << 10, ..EngineOptions::default() });
    let mut session = group.open_session(1, ADMIN);
    group.signed_change(1, Change::AddStandby { replica: signer(5).public_key().replica_id() });
    let values = ["the first value", "the second value", "the third value"];
    for value in values {
        group.signed(1, ADMIN, session.next(marked(value))).unwrap();
    }
    group.run_for_ms(50);

    // No chain reaches the second value, so each voter needs a block whose certificate is of the second epoch.
    let notes = [1, 2, 3, 4].map(|number| group.history(number).changes_from(Epoch::FIRST)[0].encode());
    (1..=4).for_each(|number| group.down(number));
    for (number, note) in (1..=4).zip(notes) {
        damage(&group, number, &note);
        let lost = if number <= 2 { vec![values[0], values[2]] } else { vec![values[1]] };
        lost.into_iter().for_each(|value| damage(&group, number, value.as_bytes()));
    }
    (1..=4).for_each(|number| group.up(number));
    assert_eq!(group.version(1), 3);
    assert_eq!(group.history(4).newest().epoch(), Epoch::new(2));
}
