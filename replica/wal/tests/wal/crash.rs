//! Tests of crashes and disk failures. At worst, a crash loses the batch whose commit had not returned.

use lockstep_wal::{CommitError, IoFailure, truncate_at};
use proptest::prelude::*;

use crate::common::{
    BLOCK, Batch, DATA_AT, DiskFault, ID, Image, MemDisk, SEAL_AT, SECTOR, batch, changed, log_of, open, open_err,
    sized_batch,
};

/// Appends until an operation fails. Returns the number of commits that succeeded.
fn append_until_crash(disk: &std::sync::Arc<MemDisk>, batches: &[Batch]) -> usize {
    let Ok(mut opened) = open(disk) else { return 0 };
    for (count, batch) in batches.iter().enumerate() {
        if opened.append(batch).is_err() {
            return count;
        }
        // Allocate ahead, as an idle host would. The next commit reports any error.
        if count % 3 == 1 {
            let _ = opened.writer.allocate_ahead();
        }
    }
    batches.len()
}

/// Asserts that a crash image holds the committed batches and at most one more, and that the log accepts new ones.
fn assert_recovers(image: Image, batches: &[Batch], committed: usize) {
    let disk = MemDisk::of(image);
    let mut opened = open(&disk).unwrap_or_else(|error| panic!("{committed} committed: {error}"));
    let count = opened.assert_prefix(batches);
    assert!(count == committed || count == committed + 1, "{count} batches of {committed} committed");
    assert_eq!(opened.recovery.repaired, [], "a crash must not be reported as corruption");
    let mut written = batches[..count].to_vec();
    for number in 100..106 {
        written.push(batch(number));
        opened.append(&batch(number)).unwrap();
    }
    drop(opened);
    assert_eq!(open(&disk).unwrap().assert_prefix(&written), written.len());
}

/// Returns a mix of small and large batches that spans several segments.
fn script() -> Vec<Batch> {
    (1..=9).map(|number| sized_batch(number, usize::from(number) % 3 * 3000)).collect()
}

#[test]
fn kill_at_any_sector_loses_at_most_the_current_batch() {
    let batches = script();
    let mut sectors = 0;
    loop {
        let disk = MemDisk::empty();
        disk.die_after(sectors);
        let committed = append_until_crash(&disk, &batches);
        // The cache survives a kill, while a power cut may lose every unsynced sector.
        assert_recovers(disk.killed(), &batches, committed);
        assert_recovers(disk.power_cut(|_| false), &batches, committed);
        if committed == batches.len() {
            break;
        }
        sectors += 1;
    }
    assert!(sectors > 200, "{sectors} sectors are too few for the whole script");
}

#[test]
fn interrupted_recovery_can_be_repeated() {
    let batches = script();
    for first in (60..400).step_by(23) {
        let disk = MemDisk::empty();
        disk.die_after(first);
        let committed = append_until_crash(&disk, &batches);
        let image = disk.killed();
        for second in 0.. {
            let disk = MemDisk::of(image.clone());
            disk.die_after(second);
            let recovered = open(&disk).is_ok();
            assert_recovers(disk.killed(), &batches, committed);
            assert_recovers(disk.power_cut(|sector| sector % 3 == 0), &batches, committed);
            if recovered {
                break;
            }
        }
    }
}

#[test]
fn torn_last_batch_is_discarded() {
    let batches = [batch(1), batch(2), sized_batch(3, 5000)];
    let disk = log_of(&batches[..2]);
    let before = disk.killed();
    let whole = 2 * BLOCK / SECTOR;
    for sectors in 0..whole {
        let disk = MemDisk::of(before.clone());
        let mut opened = open(&disk).unwrap();
        disk.die_after(sectors);
        assert!(opened.append(&batches[2]).is_err());
        drop(opened);

        let disk = MemDisk::of(disk.killed());
        let mut opened = open(&disk).unwrap();
        let count = opened.assert_prefix(&batches);
        let significant = 5000_usize.div_ceil(SECTOR);
        assert!(count == 2 || sectors >= significant, "{count} batches after {sectors} sectors");
        let torn = count == 2 && sectors > 0;
        assert_eq!(opened.recovery.torn_tail.is_some(), torn, "after {sectors} sectors");
        if let Some(tail) = opened.recovery.torn_tail {
            assert_eq!(
                tail.to_string(),
                format!("batch 3 at byte 12288 of wal-000000000001.log, {} bytes, no sync marker", tail.bytes)
            );
            let file = &disk.killed()["wal-000000000001.log"];
            assert!(file[DATA_AT + 2 * BLOCK..SEAL_AT].iter().all(|byte| *byte == 0), "the torn tail is zeroed");
        }
        let mut written = batches[..count].to_vec();
        written.push(batch(4));
        opened.append(&batch(4)).unwrap();
        drop(opened);
        assert_eq!(open(&disk).unwrap().assert_prefix(&written), written.len());
    }
}

#[test]
fn old_contents_of_recycled_segment_are_ignored() {
    let first: Vec<Batch> = (1..=8).map(batch).collect();
    let disk = log_of(&first);
    // Segment 3 is a byte-for-byte copy of segment 1, as if it had been recycled.
    let mut image = disk.killed();
    image.insert("wal-000000000003.log".to_owned(), image["wal-000000000001.log"].clone());
    let disk = MemDisk::of(image);
    let mut written = first;
    for number in 9..=13 {
        let mut opened = open(&disk).unwrap();
        opened.assert_prefix(&written);
        written.push(batch(number));
        opened.append(&batch(number)).unwrap();
    }
    assert_eq!(open(&disk).unwrap().assert_prefix(&written), 13);
    assert!(disk.files().len() == 4);
}

#[test]
fn late_sectors_of_discarded_batch_are_ignored() {
    // A two-block batch 2 is torn in its first sector and discarded. Its second block reaches the disk late.
    let disk = log_of(&[batch(1)]);
    let mut opened = open(&disk).unwrap();
    let (prepared, _) = opened.wal.prepare(crate::common::records(&sized_batch(2, 5000)), "".into()).unwrap();
    opened.writer.commit(&prepared).unwrap();
    let with_second = disk.killed();
    let disk = log_of(&[batch(1), batch(9)]);
    let mut image = disk.killed();
    let file = std::sync::Arc::make_mut(image.get_mut("wal-000000000001.log").unwrap());
    let late = DATA_AT + 2 * BLOCK..DATA_AT + 3 * BLOCK;
    file[late.clone()].copy_from_slice(&with_second["wal-000000000001.log"][late]);
    let opened = open(&MemDisk::of(image)).unwrap();
    assert_eq!(opened.assert_prefix(&[batch(1), batch(9)]), 2);
    assert_eq!(opened.recovery.torn_tail.map(|tail| tail.bytes), Some(BLOCK as u64));
}

#[test]
fn batch_from_another_history_is_discarded() {
    let name = "wal-000000000001.log";
    let other = log_of(&[batch(1), batch(2), batch(3), batch(4)]).killed();
    let written = [batch(1), batch(9)];
    let image = log_of(&written).killed();
    // Put a batch of the other log at the third position: first its batch 3, which has the wrong predecessor, then its
    // batch 4, which also has the wrong number and offset.
    for (from, to) in [(2, 2), (3, 2)] {
        let (from, to) = (DATA_AT + from * BLOCK, DATA_AT + to * BLOCK);
        let disk = crate::common::changed(&image, name, |file| {
            file[to..to + BLOCK].copy_from_slice(&other[name][from..from + BLOCK]);
        });
        let opened = open(&disk).unwrap();
        assert_eq!(opened.assert_prefix(&written), 2);
        assert!(opened.recovery.torn_tail.is_some());
    }
}

#[test]
fn torn_metadata_discards_its_batch() {
    let written = [batch(1), Batch { records: Vec::new(), metadata: vec![7; 1000] }];
    for sectors in 1..3 {
        let disk = log_of(&written[..1]);
        let mut opened = open(&disk).unwrap();
        disk.die_after(sectors);
        assert!(opened.append(&written[1]).is_err());
        assert_eq!(open(&MemDisk::of(disk.killed())).unwrap().assert_prefix(&written), 1);
    }
}

#[test]
fn recovery_rewrites_batches_read_from_stale_cache() {
    // Batch 4 is the last of segment 1 and batch 5 the first of segment 2. Both are only in the cache.
    let batches: Vec<Batch> = (1..=5).map(batch).collect();
    let cache = log_of(&batches).killed();
    let mut durable = cache.clone();
    for (name, block) in [("wal-000000000001.log", 3), ("wal-000000000002.log", 0)] {
        let at = DATA_AT + block * BLOCK;
        std::sync::Arc::make_mut(durable.get_mut(name).unwrap())[at..at + BLOCK].fill(0);
    }
    let disk = MemDisk::with_stale_cache(cache, durable);
    disk.inject(DiskFault::StickyCache);
    assert_eq!(open(&disk).unwrap().assert_prefix(&batches), 5);
    assert_eq!(open(&MemDisk::of(disk.power_cut(|_| false))).unwrap().assert_prefix(&batches), 5);
}

#[test]
fn failed_sync_poisons_writer_and_restart_bypasses_cache() {
    let disk = log_of(&[batch(1)]);
    let mut opened = open(&disk).unwrap();
    disk.inject(DiskFault::FailedSync);
    let error = opened.append(&batch(2)).unwrap_err();
    assert_eq!(
        error.to_string(),
        "failed to sync wal-000000000001.log: Input/output error (os error 5); the device is failing and unsynced \
         writes may be lost; restart the replica, and if the error recurs, replace the replica and its volume"
    );
    assert!(matches!(error, CommitError::Io(IoFailure::Device { .. })));

    // The disk works again, but the writer stays poisoned.
    let error = opened.writer.allocate_ahead().unwrap_err();
    assert!(error.to_string().starts_with("log writer stopped after an earlier failure (failed to sync"), "{error}");
    let (prepared, _) = opened.wal.prepare(Vec::new(), "".into()).unwrap();
    assert!(matches!(opened.writer.commit(&prepared), Err(CommitError::Poisoned { .. })));
    drop(opened);

    // The cache holds a valid batch 2 that is not on the device.
    assert_eq!(open(&MemDisk::of(disk.killed())).unwrap().assert_prefix(&[batch(1), batch(2)]), 2);
    assert_eq!(open(&disk).unwrap().assert_prefix(&[batch(1), batch(2)]), 1);
}

#[test]
fn failed_write_poisons_the_writer() {
    for (number, text) in [
        (
            30,
            "failed to write wal-000000000001.log: the file system is read-only; check the kernel log for disk errors, \
             remount the volume read-write or replace it, then restart the replica",
        ),
        (
            28,
            "no space left for log segment wal-000000000001.log; free space or grow the volume, then restart the \
             replica",
        ),
        (9, "failed to write wal-000000000001.log: Bad file descriptor (os error 9)"),
    ] {
        let disk = log_of(&[batch(1)]);
        let mut opened = open(&disk).unwrap();
        disk.inject(DiskFault::Writes(number));
        assert_eq!(opened.append(&batch(2)).unwrap_err().to_string(), text);
        disk.inject(DiskFault::None);
        assert!(matches!(opened.writer.allocate_ahead(), Err(CommitError::Poisoned { .. })));
        assert_eq!(open(&disk).unwrap().assert_prefix(&[batch(1)]), 1);
    }
}

#[test]
fn full_disk_stops_writer_and_keeps_committed_batches() {
    let mut written: Vec<Batch> = (1..=3).map(batch).collect();
    let disk = log_of(&written);
    let mut opened = open(&disk).unwrap();
    disk.inject(DiskFault::Full);
    let text =
        "no space left for log segment wal-000000000002.log; free space or grow the volume, then restart the replica";
    // A failed allocation ahead of time is not fatal: the active segment still has space for a fourth batch.
    assert_eq!(opened.writer.allocate_ahead().unwrap_err().to_string(), text);
    written.push(batch(4));
    opened.append(&batch(4)).unwrap();

    let error = opened.append(&batch(5)).unwrap_err();
    assert_eq!(error.to_string(), text);
    assert!(matches!(error, CommitError::Io(IoFailure::NoSpace { .. })));
    assert!(matches!(opened.writer.allocate_ahead(), Err(CommitError::Poisoned { .. })));
    drop(opened);

    // The log can be opened and read while the disk is still full.
    let mut opened = open(&disk).unwrap();
    assert_eq!(opened.assert_prefix(&written), 4);
    disk.inject(DiskFault::None);
    opened.writer.allocate_ahead().unwrap();
    written.push(batch(5));
    opened.append(&batch(5)).unwrap();
    assert_eq!(open(&disk).unwrap().assert_prefix(&written), 5);
}

#[test]
fn full_disk_reclaims_quarantined_segments() {
    let written: Vec<Batch> = (1..=10).map(batch).collect();
    let image = log_of(&written).killed();
    let disk = changed(&image, "wal-000000000001.log", |file| file[DATA_AT + 2 * BLOCK + 150] ^= 1);
    disk.inject(DiskFault::Capacity(image.values().map(|file| file.len()).sum()));
    let quarantined = || disk.files().into_iter().filter(|file| file.starts_with("damaged-")).collect::<Vec<_>>();
    // There is no space to quarantine a copy of the truncated segment.
    truncate_at(&*disk, &ID, 1, (DATA_AT + 2 * BLOCK) as u64).unwrap();
    assert!(!quarantined().is_empty() && !quarantined().contains(&"damaged-wal-000000000001.log".to_owned()));
    let mut opened = open(&disk).unwrap();
    assert_eq!(opened.assert_prefix(&written), 2);
    written[2..].iter().for_each(|batch| drop(opened.append(batch).unwrap()));
    assert_eq!(quarantined(), [""; 0]);
    assert_eq!(open(&disk).unwrap().assert_prefix(&written), 10);
}

#[test]
fn full_disk_cannot_create_log() {
    let disk = MemDisk::empty();
    disk.inject(DiskFault::Full);
    assert_eq!(
        open_err(&disk).to_string(),
        "no space left for log segment wal-000000000001.log; free space or grow the volume, then restart the replica"
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn power_cut_keeps_committed_batches(
        sectors in 30..420_usize,
        survives in prop::collection::vec(any::<bool>(), 64),
    ) {
        let batches = script();
        let disk = MemDisk::empty();
        disk.die_after(sectors);
        let committed = append_until_crash(&disk, &batches);
        let image = disk.power_cut(|sector| survives[sector % 64]);
        assert_recovers(image, &batches, committed);
    }
}

#[test]
fn torn_multi_sector_marker_is_not_corruption() {
    let with_metadata =
        |number: u8| Batch { metadata: vec![number; 300 + usize::from(number) % 3 * 500], ..batch(number) };
    let batches: Vec<Batch> = (1..=7).map(with_metadata).collect();
    for sectors in 0.. {
        let disk = MemDisk::empty();
        disk.die_after(sectors);
        let committed = append_until_crash(&disk, &batches);
        for half in 0..2 {
            assert_recovers(disk.power_cut(|sector| sector % 2 == half), &batches, committed);
        }
        if committed == batches.len() {
            break;
        }
    }
}
