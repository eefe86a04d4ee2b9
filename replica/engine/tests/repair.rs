//! Logs that are damaged while a replica is down: what lies behind the damage comes back from the others, and nobody is told less
//! than was acknowledged. PROTOCOL §8, schedules S7 and S9.

mod group;

use std::fs;
use std::sync::Arc;

use group::volume::{Condition, is_set_aside};
use group::{Group, slot, with_laggard};
use lockstep_engine::snapshots::manifest::is_manifest;
use lockstep_engine::{Engine, Identity, Status, sealed};
use lockstep_types::Change;
use lockstep_types::kv::KvReply;
use lockstep_wal::{FileDisk, is_segment};

/// Flips a bit of the last batch that is in the log of a replica that is down.
fn damage_last_batch(group: &Group, number: u32) {
    let file = group.files(number, is_segment).into_iter().next().expect("one segment is in use");
    let path = group.folder(number).join(file);
    let mut bytes = fs::read(&path).unwrap();
    let last = bytes.chunks(4096).rposition(|block| block.starts_with(b"LSTEPBAT")).expect("there is a batch");
    bytes[last * 4096 + 150] ^= 1;
    fs::write(path, bytes).unwrap();
}

fn owes(group: &Group, number: u32) -> bool {
    group.folder(number).join("owed").exists()
}

/// Three of which one has just started with a damaged log. Gives that one, and what it was before.
fn under_repair() -> (Group, u32, Status) {
    let mut group = Group::start(3);
    group.write(3);
    group.quiet();
    let victim = group.follower();
    let before = group.status(victim);
    group.down(victim);
    damage_last_batch(&group, victim);
    group.up(victim);
    (group, victim, before)
}

fn until_settled(group: &mut Group, victim: u32) {
    group.until("nothing is kept of the damaged log", |group| {
        !owes(group, victim) && group.files(victim, is_set_aside).is_empty()
    });
}

#[test]
fn damaged_log_is_made_whole_by_the_others() {
    let (mut group, victim, before) = under_repair();
    assert!(group.status(victim).head < before.head, "the last batch is gone");
    assert_eq!(group.files(victim, is_set_aside).len(), 1, "the log is kept as it was until then");
    group.quiet();
    let after = group.status(victim);
    assert!(after.head >= before.head && group.hosts[&slot(victim)].retired.is_none());
    group.write(1);
    until_settled(&mut group, victim);
}

#[test]
fn damaged_log_that_could_not_be_removed_once_is_removed_later() {
    let (mut group, victim, _) = under_repair();
    group.set_disk(victim, Condition::Refuses(is_set_aside));
    group.until("removing it fails", |group| group.status(victim).snapshots.trouble.is_some());
    assert!(owes(&group, victim));
    group.set_disk(victim, Condition::Well);
    until_settled(&mut group, victim);
}

#[test]
fn damaged_log_that_fills_the_disk_gives_way_to_a_fetched_snapshot() {
    let (mut group, away) = with_laggard();
    damage_last_batch(&group, away);
    group.up(away);
    assert_eq!(group.files(away, is_set_aside).len(), 1);
    group.set_disk(away, Condition::Crowded);
    group.until("it installs", |group| group.status(away).snapshots.counters.installed == 1);
    group.until_equal();
}

#[test]
fn damaged_log_that_fills_the_disk_keeps_no_start_from_its_note() {
    let (mut group, victim, _) = under_repair();
    group.down(victim);
    group.set_disk(victim, Condition::Crowded);
    group.up(victim);
    assert_eq!(group.files(victim, is_set_aside).len(), 1, "a note that is there is written in place");
    group.down(victim);
    // Now it takes a new file.
    fs::remove_file(group.folder(victim).join(sealed::copy_of("owed"))).unwrap();
    group.up(victim);
    assert!(owes(&group, victim) && group.files(victim, is_set_aside).is_empty());
    until_settled(&mut group, victim);
}

/// Takes the last segment of a replica that is down, and the newest note with it, or the half of it where both places of that are.
fn lose_end(group: &Group, number: u32, how: &str) {
    let in_use = |name: &str| is_segment(name) && fs::read(group.folder(number).join(name)).unwrap()[..8] != [0; 8];
    let last = group.folder(number).join(group.files(number, in_use).pop().expect("one segment is in use"));
    match how {
        "removed" => fs::remove_file(last).unwrap(),
        _ => fs::OpenOptions::new().write(true).open(last).unwrap().set_len(5000).unwrap(),
    }
}

#[test]
fn log_that_lost_its_end_and_newest_promise_is_made_whole_by_the_others() {
    for how in ["removed", "cut short"] {
        let mut group = Group::start(3);
        group.write(3);
        group.quiet();
        let (victim, view) = (group.follower(), group.status(group.leader().unwrap()).view);
        group.down(victim);
        lose_end(&group, victim, how);
        group.up(victim);
        assert!(owes(&group, victim), "{how}: it votes for nobody until it has a block of a later view");
        group.until("a later view begins", |group| {
            group.leader().is_some_and(|leader| group.status(leader).view > view) && !owes(group, victim)
        });
        group.until_equal();
        // Its vote counts again.
        let away = (1..=3).find(|number| *number != victim).unwrap();
        group.down(away);
        group.until("someone leads", |group| group.leader().is_some_and(|leader| leader != away));
        group.write(1);
        assert!(group.hosts[&slot(victim)].retired.is_none());
    }
}

#[test]
fn log_that_is_gone_is_told_from_a_new_one_whatever_is_left_of_its_spares() {
    let mut group = Group::start(3);
    group.write(3);
    group.quiet();
    let victim = group.follower();
    let before = group.status(victim);
    group.down(victim);
    group.files(victim, is_segment).iter().for_each(|file| fs::remove_file(group.folder(victim).join(file)).unwrap());
    let spare = fs::File::create(group.folder(victim).join(lockstep_wal::segment_file(2))).unwrap();
    spare.set_len(group.options.wal.segment_bytes).unwrap();
    group.up(victim);
    assert!(owes(&group, victim), "it knows that it promised something");
    group.until("it has all again", |group| !owes(group, victim));
    assert!(group.status(victim).head >= before.head && group.hosts[&slot(victim)].retired.is_none());
}

#[test]
fn snapshots_stay_when_the_logs_of_all_are_gone() {
    let mut group = Group::start(3);
    group.write(60);
    group.quiet();
    let manifests = |group: &Group| (1..=3).map(|number| group.files(number, is_manifest)).collect::<Vec<_>>();
    let before = manifests(&group);
    assert!(before.iter().all(|files| !files.is_empty()));
    for number in 1..=3 {
        group.down(number);
        let logs = group.files(number, is_segment);
        logs.iter().for_each(|file| fs::remove_file(group.folder(number).join(file)).unwrap());
    }
    (1..=3).for_each(|number| group.up(number));
    (0..5_000).for_each(|_| group.turn());
    assert_eq!(group.leader(), None, "nobody knows what was acknowledged above");
    assert_eq!(manifests(&group), before);
}

/// Harms the log of one of two that acknowledged a write, while the other is down: the third, which lacks it, must not lead.
fn elects_nobody_who_lacks_a_write(harm: impl FnOnce(&Group, u32)) {
    let mut group = Group::start(3);
    group.write(1);
    group.quiet();
    let away = group.follower();
    let (leader, victim) = group.beside(away);
    group.down(away);
    group.put(leader, "only".to_owned(), 7);
    group.down(victim);
    harm(&group, victim);
    group.down(leader);
    group.up(away);
    group.up(victim);
    (0..5_000).for_each(|_| group.turn());
    assert_eq!(group.leader(), None, "the two that are up lack an acknowledged write");
    group.up(leader);
    group.until("someone leads", |group| group.leader().is_some());
    group.until_equal();
    for number in 1..=3 {
        assert!(matches!(group.get(number, "only"), KvReply::Found(_)), "r{number}");
    }
}

#[test]
fn replica_that_lost_the_end_of_its_log_elects_nobody_who_lacks_what_it_acknowledged() {
    elects_nobody_who_lacks_a_write(|group, victim| lose_end(group, victim, "removed"));
}

#[test]
fn replica_that_lost_what_it_acknowledged_elects_nobody_who_lacks_it() {
    elects_nobody_who_lacks_a_write(damage_last_batch);
}

#[test]
fn damaged_log_that_nobody_else_has_stays_as_it_is() {
    let mut group = Group::start(1);
    group.write(3);
    group.down(1);
    damage_last_batch(&group, 1);
    let files = |group: &Group| {
        let read = |name: String| fs::read(group.folder(1).join(&name)).unwrap();
        group.files(1, is_segment).into_iter().map(read).collect::<Vec<_>>()
    };
    let before = files(&group);
    let disk = Arc::new(FileDisk::open(group.folder(1)).unwrap());
    let identity = Identity::start(&*disk, [1; 16]).unwrap();
    let refused = Engine::start(disk, &identity, group.options.clone(), group.now).map(|_| ());
    let error = refused.expect_err("the log is damaged").to_string();
    assert!(error.contains("is damaged") && error.contains("its data is kept"), "{error}");
    assert!(files(&group) == before && !owes(&group, 1));
}

#[test]
fn damaged_log_of_the_last_voter_stays_as_it_is_whatever_the_genesis_says() {
    let mut group = Group::start(3);
    group.write(1);
    let last = group.leader().unwrap();
    for gone in (1..=3).filter(|number| *number != last) {
        group.change(last, Change::Remove { slot: slot(gone) }).expect("it can go");
        group.until("it is gone for good", |group| {
            let membership = group.status(last).membership;
            membership.settled && membership.committed.voter(slot(gone)).is_none()
        });
    }
    group.put(last, "alone".to_owned(), 7);
    group.down(last);
    damage_last_batch(&group, last);
    let error = group.try_up(last).expect_err("nobody else has it").to_string();
    assert!(error.contains("its data is kept") && !owes(&group, last), "{error}");
}

#[test]
fn replica_that_cannot_read_what_a_laggard_lacks_goes_on_and_offers_a_snapshot() {
    let mut group = Group::start(3);
    group.write(30);
    group.quiet();
    let away = group.follower();
    let (leader, other) = group.beside(away);
    group.down(away);
    group.put(leader, "this one rots".to_owned(), 256);
    let held = group.status(leader).head;
    // The log reaches down to the second newest snapshot.
    group.until("they are at rest", |group| group.status(leader).applied == group.status(other).applied);
    while group.status(leader).snapshots.agreed.is_none_or(|agreed| agreed < held) {
        group.write(1);
        (0..50).for_each(|_| group.turn());
    }
    assert!(group.status(leader).snapshots.log_begins_above < held);
    let rots = |number: u32| {
        let path = group.folder(number).join("wal-000000000001.log");
        let mut log = fs::read(&path).unwrap();
        let at = log.windows(13).position(|bytes| bytes == b"this one rots").expect("it is in the log");
        log[at] ^= 1;
        fs::write(path, log).unwrap();
    };
    rots(leader);
    group.down(other);
    group.up(away);
    group.until("it has caught up", |group| {
        group.leader().is_some() && group.status(away).applied == group.status(leader).applied
    });
    assert_eq!(group.status(away).snapshots.counters.installed, 1);
    group.write(3);
}

#[test]
fn note_of_a_repair_that_is_damaged_itself_is_reported_and_the_other_one_serves() {
    for file in ["owed", "owed.copy"] {
        let (mut group, victim, _) = under_repair();
        group.down(victim);
        fs::write(group.folder(victim).join(file), b"rot").unwrap();
        group.up(victim);
        group.quiet();
        assert_eq!(group.reported(victim), [file]);
        group.write(1);
        until_settled(&mut group, victim);
    }
}
