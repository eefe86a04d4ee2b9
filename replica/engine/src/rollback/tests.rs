//! Tests of boot reports, restarts and cloned volumes, in different orders of arrival.

use lockstep_types::codec::{Reader, Writer};
use lockstep_types::{ReplicaId, Slot};

use super::records::STORED_MAX;
use super::*;

const A: ReplicaId = ReplicaId::from_bytes([1; 16]);

fn at(height: u64, voted: u64) -> Mark {
    let view = |round| View { round, leader: Slot::new(1) };
    Mark { rank: (view(1), Height::new(height)), promised: view(voted) }
}

fn observe(records: &mut Witness, report: Claim, observed: Mark) {
    records.merge(A, Remembered::new(report, observed));
}

fn report(boot: u64, watermark: Mark) -> Claim {
    Claim { boot, start: boot * 7, holds: watermark }
}

#[test]
fn report_that_covers_observations_is_admitted() {
    let mut records = Witness::default();
    assert_eq!(records.admit(A, report(1, Mark::default())), Ok(()));
    observe(&mut records, report(1, Mark::default()), at(9, 2));
    // The same process reconnects and presents its original report.
    assert_eq!(records.admit(A, report(1, Mark::default())), Ok(()));
    assert_eq!(records.admit(A, report(2, at(9, 2))), Ok(()));
    assert_eq!(records.admit(A, report(5, at(12, 3))), Ok(()));
}

#[test]
fn rolled_back_disk_is_rejected_at_every_boot() {
    for at_boot in [at(8, 2), at(9, 1), Mark::default()] {
        let mut records = Witness::default();
        records.admit(A, report(1, Mark::default())).expect("the first boot is admitted");
        observe(&mut records, report(1, Mark::default()), at(9, 2));
        let data_lost = Amnesia::DataLost { at_boot, observed: at(9, 2) };
        assert_eq!(records.admit(A, report(2, at_boot)), Err(data_lost));
        assert_eq!(records.admit(A, report(2, at_boot)), Err(data_lost));
        assert_eq!(records.admit(A, report(3, at_boot)), Err(data_lost));
        assert!(!records.trusts(A, report(3, at_boot).id()));
    }
}

#[test]
fn clone_is_rejected_and_original_is_kept() {
    let original = report(5, at(4, 1));
    let copy = report(6, at(4, 1));
    let mut records = Witness::default();
    records.admit(A, original).expect("the original is admitted");
    observe(&mut records, original, at(9, 2));
    assert!(records.admit(A, copy).is_err());
    assert_eq!(records.admit(A, original), Ok(()), "the original reconnects");
    // A replica that knew nothing of the original admitted the copy, and now receives gossip.
    let mut other = Witness::default();
    other.admit(A, copy).expect("no record contradicts the report");
    observe(&mut other, copy, at(5, 7));
    other.merge(A, records.get(A).expect("the record exists"));
    assert!(!other.trusts(A, copy.id()));
    assert_eq!(other.admit(A, original), Ok(()));
    let record = other.get(A).expect("the record exists");
    assert_eq!((record.claim, record.heard), (original, at(9, 2)), "observations of the copy are dropped");
    // Both processes receive the record about their identity.
    assert_eq!(Remembered::new(original, at(10, 2)).rollback_shown_by(&record), None);
    assert!(Remembered::new(copy, at(5, 7)).rollback_shown_by(&record).is_some());
    assert!(
        Remembered::new(copy, at(20, 9)).rollback_shown_by(&record).is_some(),
        "catching up does not undo the rejection"
    );
}

#[test]
fn all_replicas_keep_the_same_of_two_duplicates() {
    let (first, second) = (report(4, at(3, 1)), Claim { start: 99, ..report(4, at(3, 1)) });
    let mut observers = [Witness::default(), Witness::default()];
    observers[0].admit(A, first).expect("the first process is admitted");
    assert_eq!(observers[0].admit(A, second), Err(Amnesia::Duplicate { boot: 4 }));
    observers[1].admit(A, second).expect("the first process is admitted");
    assert_eq!(observers[1].admit(A, first), Ok(()));
    let mut by_gossip = Witness::default();
    by_gossip.admit(A, second).expect("the first process is admitted");
    by_gossip.merge(A, Remembered { claim: first, heard: at(3, 1), found_out: None });
    for records in observers.iter().chain([&by_gossip]) {
        assert!(records.trusts(A, first.id()) && !records.trusts(A, second.id()));
        let record = records.get(A).expect("the record exists");
        let own = |report| Remembered::new(report, at(3, 1));
        assert_eq!(own(first).rollback_shown_by(&record), None);
        assert!(own(second).rollback_shown_by(&record).is_some());
    }
    assert_eq!(
        observers[0].admit(A, report(3, at(3, 1))),
        Err(Amnesia::BootCountDecreased { reported: 3, observed: 4 })
    );
}

#[test]
fn conflicting_boots_are_both_rejected() {
    let duplicate = Claim { start: 99, ..report(6, at(8, 2)) };
    for (one, other) in [
        // A copy from two restarts ago has voted, while the original acknowledged block 9 to another replica.
        (Remembered::new(report(7, at(8, 2)), at(9, 2)), Remembered::new(report(6, at(4, 1)), at(4, 5))),
        // A copy that some replicas admitted has cast a vote that the original did not.
        (Remembered::new(report(5, at(3, 1)), at(9, 2)), Remembered::new(report(6, at(4, 1)), at(4, 5))),
        (Remembered::new(duplicate, at(9, 2)), Remembered::new(report(6, at(4, 1)), at(4, 5))),
    ] {
        for order in [[one, other], [other, one]] {
            let mut records = Witness::default();
            order.into_iter().for_each(|record| records.merge(A, record));
            let record = records.get(A).expect("the record exists");
            assert_eq!(record.heard, at(9, 5));
            for boot in order {
                assert!(!records.trusts(A, boot.claim.id()));
                assert!(boot.rollback_shown_by(&record).is_some());
                assert!(records.clone().admit(A, boot.claim).is_err());
                // Repeated gossip does not undo the rejection.
                records.merge(A, boot);
                assert!(!records.trusts(A, boot.claim.id()));
            }
            assert!(records.admit(A, report(8, at(9, 2))).is_err(), "neither disk covers both watermarks");
        }
    }
}

#[test]
fn stale_duplicate_is_rejected_whatever_its_nonce() {
    for nonce in [1, 99] {
        let original =
            Remembered { claim: Claim { start: 50, ..report(6, at(8, 2)) }, heard: at(9, 2), found_out: None };
        let copy =
            Remembered { claim: Claim { start: nonce, ..report(6, at(4, 1)) }, heard: at(4, 1), found_out: None };
        for order in [[original, copy], [copy, original]] {
            let mut records = Witness::default();
            order.into_iter().for_each(|record| records.merge(A, record));
            let record = records.get(A).expect("the record exists");
            assert!(records.trusts(A, original.claim.id()), "{record:?}");
            assert_eq!(original.rollback_shown_by(&record), None);
            assert!(copy.rollback_shown_by(&record).is_some());
        }
    }
}

#[test]
fn vote_of_rejected_clone_does_not_bind_original() {
    let (original, copy) = (report(5, at(4, 1)), report(6, at(4, 1)));
    let mut informed = Witness::default();
    informed.admit(A, original).expect("the original is admitted");
    observe(&mut informed, original, at(9, 2));
    assert!(informed.admit(A, copy).is_err());
    let mut late = Witness::default();
    late.admit(A, copy).expect("no record contradicts the report");
    observe(&mut late, copy, at(4, 7));
    // The original restarts twice. Then the two observers gossip in both directions.
    let restarted = report(7, at(9, 2));
    informed.admit(A, restarted).expect("the disk covers the record");
    let (one, other) = (informed.get(A).expect("the record exists"), late.get(A).expect("the record exists"));
    informed.merge(A, other);
    late.merge(A, one);
    for records in [informed, late] {
        assert!(records.trusts(A, restarted.id()) && !records.trusts(A, copy.id()));
        let own = Remembered { claim: restarted, heard: at(9, 2), found_out: None };
        assert_eq!(own.rollback_shown_by(&records.get(A).expect("the record exists")), None);
    }
}

#[test]
fn rollback_is_detected_in_any_merge_order() {
    let before = Remembered { claim: report(1, Mark::default()), heard: at(9, 2), found_out: None };
    let after = Remembered { claim: report(2, at(5, 2)), heard: at(6, 2), found_out: None };
    for order in [[before, after], [after, before]] {
        let mut records = Witness::default();
        order.into_iter().for_each(|record| records.merge(A, record));
        assert!(!records.trusts(A, after.claim.id()));
        assert!(records.admit(A, report(2, at(5, 2))).is_err());
        assert_eq!(records.get(A).expect("the record exists").heard, at(9, 2));
    }
}

#[test]
fn stale_boot_report_does_not_reject_newer_boot() {
    let (first, second) = (report(3, Mark::default()), report(4, at(9, 0)));
    let mut records = Witness::default();
    records.admit(A, second).expect("no record contradicts the report");
    // The record was dropped because the replica was not a member. Then outdated gossip about it arrives.
    records.retain(|_| false);
    records.merge(A, Remembered { claim: first, heard: Mark::default(), found_out: None });
    observe(&mut records, second, at(9, 7));
    assert_eq!(records.get(A), Some(Remembered { claim: second, heard: at(9, 7), found_out: None }));
    assert_eq!(records.admit(A, second), Ok(()));
}

#[test]
fn observations_of_one_boot_accumulate() {
    let mut records = Witness::default();
    records.admit(A, report(3, at(2, 1))).expect("the first boot is admitted");
    observe(&mut records, report(3, at(2, 1)), at(9, 1));
    records.merge(A, Remembered { claim: report(3, at(2, 1)), heard: at(5, 4), found_out: None });
    let record = records.get(A).expect("the record exists");
    assert_eq!((record.heard, record.found_out), (at(9, 4), None));
    records.merge(A, Remembered { claim: report(1, Mark::default()), heard: at(2, 1), found_out: None });
    assert_eq!(records.get(A), Some(record), "the later boot covers the earlier observation");
}

#[test]
fn records_round_trip() {
    let mut records = Witness::default();
    for number in 1..=STORED_MAX as u8 {
        let replica = ReplicaId::from_bytes([number; 16]);
        let rejected = (number == 2).then_some((3, 9));
        let record = Remembered { claim: report(2, at(5, 1)), heard: at(u64::from(number), 3), found_out: rejected };
        records.merge(replica, record);
    }
    let mut out = Writer::default();
    records.encode(&mut out);
    let bytes = out.finish();
    assert_eq!(bytes.len(), NOTE_BYTES_MAX);
    let mut reader = Reader::new(bytes.into());
    assert_eq!(Witness::decode(&mut reader), Ok(records));
    assert_eq!(reader.finish("records"), Ok(()));
}
