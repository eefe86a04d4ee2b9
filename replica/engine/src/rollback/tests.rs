//! Tests of boot reports, restarts and cloned volumes, in different orders of arrival.

use lockstep_types::codec::{Reader, Writer};
use lockstep_types::{ReplicaId, Slot};

use super::records::STORED_MAX;
use super::*;

const A: ReplicaId = ReplicaId::from_bytes([1; 16]);

fn at(height: u64, voted: u64) -> Watermark {
    let view = |round| View { round, leader: Slot::new(1) };
    Watermark { rank: (view(1), Height::new(height)), voted: view(voted) }
}

fn observe(records: &mut PeerRecords, report: BootReport, observed: Watermark) {
    records.merge(A, PeerRecord::new(report, observed));
}

fn report(boot: u64, watermark: Watermark) -> BootReport {
    BootReport { boot, nonce: boot * 7, at_boot: watermark }
}

#[test]
fn report_that_covers_observations_is_admitted() {
    let mut records = PeerRecords::default();
    assert_eq!(records.admit(A, report(1, Watermark::default())), Ok(()));
    observe(&mut records, report(1, Watermark::default()), at(9, 2));
    // The same process reconnects and presents its original report.
    assert_eq!(records.admit(A, report(1, Watermark::default())), Ok(()));
    assert_eq!(records.admit(A, report(2, at(9, 2))), Ok(()));
    assert_eq!(records.admit(A, report(5, at(12, 3))), Ok(()));
}

#[test]
fn rolled_back_disk_is_rejected_at_every_boot() {
    for at_boot in [at(8, 2), at(9, 1), Watermark::default()] {
        let mut records = PeerRecords::default();
        records.admit(A, report(1, Watermark::default())).expect("the first boot is admitted");
        observe(&mut records, report(1, Watermark::default()), at(9, 2));
        let data_lost = Rollback::DataLost { at_boot, observed: at(9, 2) };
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
    let mut records = PeerRecords::default();
    records.admit(A, original).expect("the original is admitted");
    observe(&mut records, original, at(9, 2));
    assert!(records.admit(A, copy).is_err());
    assert_eq!(records.admit(A, original), Ok(()), "the original reconnects");
    // A replica that knew nothing of the original admitted the copy, and now receives gossip.
    let mut other = PeerRecords::default();
    other.admit(A, copy).expect("no record contradicts the report");
    observe(&mut other, copy, at(5, 7));
    other.merge(A, records.get(A).expect("the record exists"));
    assert!(!other.trusts(A, copy.id()));
    assert_eq!(other.admit(A, original), Ok(()));
    let record = other.get(A).expect("the record exists");
    assert_eq!((record.report, record.observed), (original, at(9, 2)), "observations of the copy are dropped");
    // Both processes receive the record about their identity.
    assert_eq!(PeerRecord::new(original, at(10, 2)).rollback_shown_by(&record), None);
    assert!(PeerRecord::new(copy, at(5, 7)).rollback_shown_by(&record).is_some());
    assert!(
        PeerRecord::new(copy, at(20, 9)).rollback_shown_by(&record).is_some(),
        "catching up does not undo the rejection"
    );
}

#[test]
fn all_replicas_keep_the_same_of_two_duplicates() {
    let (first, second) = (report(4, at(3, 1)), BootReport { nonce: 99, ..report(4, at(3, 1)) });
    let mut observers = [PeerRecords::default(), PeerRecords::default()];
    observers[0].admit(A, first).expect("the first process is admitted");
    assert_eq!(observers[0].admit(A, second), Err(Rollback::Duplicate { boot: 4 }));
    observers[1].admit(A, second).expect("the first process is admitted");
    assert_eq!(observers[1].admit(A, first), Ok(()));
    let mut by_gossip = PeerRecords::default();
    by_gossip.admit(A, second).expect("the first process is admitted");
    by_gossip.merge(A, PeerRecord { report: first, observed: at(3, 1), rejected: None });
    for records in observers.iter().chain([&by_gossip]) {
        assert!(records.trusts(A, first.id()) && !records.trusts(A, second.id()));
        let record = records.get(A).expect("the record exists");
        let own = |report| PeerRecord::new(report, at(3, 1));
        assert_eq!(own(first).rollback_shown_by(&record), None);
        assert!(own(second).rollback_shown_by(&record).is_some());
    }
    assert_eq!(
        observers[0].admit(A, report(3, at(3, 1))),
        Err(Rollback::BootCountDecreased { reported: 3, observed: 4 })
    );
}

#[test]
fn conflicting_boots_are_both_rejected() {
    let duplicate = BootReport { nonce: 99, ..report(6, at(8, 2)) };
    for (one, other) in [
        // A copy from two restarts ago has voted, while the original acknowledged block 9 to another replica.
        (PeerRecord::new(report(7, at(8, 2)), at(9, 2)), PeerRecord::new(report(6, at(4, 1)), at(4, 5))),
        // A copy that some replicas admitted has cast a vote that the original did not.
        (PeerRecord::new(report(5, at(3, 1)), at(9, 2)), PeerRecord::new(report(6, at(4, 1)), at(4, 5))),
        (PeerRecord::new(duplicate, at(9, 2)), PeerRecord::new(report(6, at(4, 1)), at(4, 5))),
    ] {
        for order in [[one, other], [other, one]] {
            let mut records = PeerRecords::default();
            order.into_iter().for_each(|record| records.merge(A, record));
            let record = records.get(A).expect("the record exists");
            assert_eq!(record.observed, at(9, 5));
            for boot in order {
                assert!(!records.trusts(A, boot.report.id()));
                assert!(boot.rollback_shown_by(&record).is_some());
                assert!(records.clone().admit(A, boot.report).is_err());
                // Repeated gossip does not undo the rejection.
                records.merge(A, boot);
                assert!(!records.trusts(A, boot.report.id()));
            }
            assert!(records.admit(A, report(8, at(9, 2))).is_err(), "neither disk covers both watermarks");
        }
    }
}

#[test]
fn stale_duplicate_is_rejected_whatever_its_nonce() {
    for nonce in [1, 99] {
        let original =
            PeerRecord { report: BootReport { nonce: 50, ..report(6, at(8, 2)) }, observed: at(9, 2), rejected: None };
        let copy =
            PeerRecord { report: BootReport { nonce, ..report(6, at(4, 1)) }, observed: at(4, 1), rejected: None };
        for order in [[original, copy], [copy, original]] {
            let mut records = PeerRecords::default();
            order.into_iter().for_each(|record| records.merge(A, record));
            let record = records.get(A).expect("the record exists");
            assert!(records.trusts(A, original.report.id()), "{record:?}");
            assert_eq!(original.rollback_shown_by(&record), None);
            assert!(copy.rollback_shown_by(&record).is_some());
        }
    }
}

#[test]
fn vote_of_rejected_clone_does_not_bind_original() {
    let (original, copy) = (report(5, at(4, 1)), report(6, at(4, 1)));
    let mut informed = PeerRecords::default();
    informed.admit(A, original).expect("the original is admitted");
    observe(&mut informed, original, at(9, 2));
    assert!(informed.admit(A, copy).is_err());
    let mut late = PeerRecords::default();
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
        let own = PeerRecord { report: restarted, observed: at(9, 2), rejected: None };
        assert_eq!(own.rollback_shown_by(&records.get(A).expect("the record exists")), None);
    }
}

#[test]
fn rollback_is_detected_in_any_merge_order() {
    let before = PeerRecord { report: report(1, Watermark::default()), observed: at(9, 2), rejected: None };
    let after = PeerRecord { report: report(2, at(5, 2)), observed: at(6, 2), rejected: None };
    for order in [[before, after], [after, before]] {
        let mut records = PeerRecords::default();
        order.into_iter().for_each(|record| records.merge(A, record));
        assert!(!records.trusts(A, after.report.id()));
        assert!(records.admit(A, report(2, at(5, 2))).is_err());
        assert_eq!(records.get(A).expect("the record exists").observed, at(9, 2));
    }
}

#[test]
fn stale_boot_report_does_not_reject_newer_boot() {
    let (first, second) = (report(3, Watermark::default()), report(4, at(9, 0)));
    let mut records = PeerRecords::default();
    records.admit(A, second).expect("no record contradicts the report");
    // The record was dropped because the replica was not a member. Then outdated gossip about it arrives.
    records.retain(|_| false);
    records.merge(A, PeerRecord { report: first, observed: Watermark::default(), rejected: None });
    observe(&mut records, second, at(9, 7));
    assert_eq!(records.get(A), Some(PeerRecord { report: second, observed: at(9, 7), rejected: None }));
    assert_eq!(records.admit(A, second), Ok(()));
}

#[test]
fn observations_of_one_boot_accumulate() {
    let mut records = PeerRecords::default();
    records.admit(A, report(3, at(2, 1))).expect("the first boot is admitted");
    observe(&mut records, report(3, at(2, 1)), at(9, 1));
    records.merge(A, PeerRecord { report: report(3, at(2, 1)), observed: at(5, 4), rejected: None });
    let record = records.get(A).expect("the record exists");
    assert_eq!((record.observed, record.rejected), (at(9, 4), None));
    records.merge(A, PeerRecord { report: report(1, Watermark::default()), observed: at(2, 1), rejected: None });
    assert_eq!(records.get(A), Some(record), "the later boot covers the earlier observation");
}

#[test]
fn records_round_trip() {
    let mut records = PeerRecords::default();
    for number in 1..=STORED_MAX as u8 {
        let replica = ReplicaId::from_bytes([number; 16]);
        let rejected = (number == 2).then_some((3, 9));
        let record = PeerRecord { report: report(2, at(5, 1)), observed: at(u64::from(number), 3), rejected };
        records.merge(replica, record);
    }
    let mut out = Writer::default();
    records.encode(&mut out);
    let bytes = out.finish();
    assert_eq!(bytes.len(), ENCODED_BYTES_MAX);
    let mut reader = Reader::new(bytes.into());
    assert_eq!(PeerRecords::decode(&mut reader), Ok(records));
    assert_eq!(reader.finish("records"), Ok(()));
}
