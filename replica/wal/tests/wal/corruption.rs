//! Tests of corrupt logs. After damage to one place, a log either opens with every committed batch or fails to open. It
//! never panics.

use std::sync::Arc;

use lockstep_wal::{Fault, OpenError, SegmentCheck, WalId, read_damaged, truncate_at};
use proptest::prelude::*;

use crate::common::{
    BLOCK, Batch, DATA_AT, ID, Image, MemDisk, SEAL_AT, SECTOR, batch, changed, log_of, near_content, open, open_err,
    open_with, small_log,
};

/// Asserts that the log either opens with all `batches` or fails to open. Returns true if it opened.
fn assert_all_or_error(disk: &Arc<MemDisk>, batches: &[Batch], what: &dyn Fn() -> String) -> bool {
    match open(disk) {
        Ok(opened) => {
            assert_eq!(opened.assert_prefix(batches), batches.len(), "{}: lost batches", what());
            true
        }
        Err(_) => false,
    }
}

#[test]
fn scrub_detects_every_harmful_bit_flip() {
    let (batches, image) = small_log();
    let (name, file) = image.first_key_value().unwrap();
    // Two batches at a time.
    let check = |disk: &Arc<MemDisk>| {
        let mut check = SegmentCheck::begin(&**disk, &ID, 1)?;
        while !check.advance(&**disk, &ID, 2 * BLOCK as u64, &mut drop)? {}
        Ok::<_, OpenError>(())
    };
    check(&MemDisk::of(image.clone())).unwrap();
    let mut found = 0;
    for at in near_content(file) {
        let disk = changed(&image, name, |file| file[at] ^= 1);
        match check(&disk) {
            Ok(()) => {
                assert!(assert_all_or_error(&disk, &batches, &|| format!("byte {at}")), "byte {at} was not detected")
            }
            Err(_) => found += 1,
        }
    }
    assert!(found > 1_000, "{found}");
}

#[test]
fn bit_flip_never_loses_batches_silently() {
    let (batches, image) = small_log();
    let (mut opened, mut refused) = (0, 0);
    for (name, file) in &image {
        for at in near_content(file) {
            for bit in 0..8 {
                let disk = changed(&image, name, |file| file[at] ^= 1 << bit);
                let fine = assert_all_or_error(&disk, &batches, &|| format!("bit {bit} of byte {at} of {name}"));
                *(if fine { &mut opened } else { &mut refused }) += 1;
            }
        }
    }
    // The counts show that the flips hit real content and produced both outcomes.
    assert!(opened > 1000 && refused > 10_000, "{opened} opened, {refused} refused");
}

#[test]
fn changed_byte_is_rejected_or_reported_and_repaired() {
    let (_, image) = small_log();
    let mut reported = 0;
    for (name, file) in &image {
        let is_used = |at: &usize| file[at - at % SECTOR..][..SECTOR].iter().any(|byte| *byte != 0);
        for at in (0..file.len()).filter(is_used) {
            let disk = changed(&image, name, |file| file[at] ^= 1);
            let Ok(opened) = open(&disk) else { continue };
            let [block] = opened.recovery.repaired[..] else { panic!("byte {at} of {name}: {:?}", opened.recovery) };
            assert_eq!((&lockstep_wal::segment_file(block.segment), block.offset as usize), (name, at - at % BLOCK));
            assert!(disk.power_cut(|_| false) == image, "byte {at} of {name} stays damaged");
            reported += 1;
        }
    }
    assert!(reported > 1_000, "{reported}");
}

#[test]
fn truncated_file_never_loses_batches_silently() {
    let (batches, image) = small_log();
    for (name, file) in &image {
        // Only the size of the spare segment matters, so sample its lengths.
        let step = if name == "wal-000000000003.log" { 509 } else { 1 };
        for len in (0..file.len()).step_by(step) {
            let disk = changed(&image, name, |file| file.truncate(len));
            assert_all_or_error(&disk, &batches, &|| format!("{name} truncated to {len} bytes"));
        }
    }
}

#[test]
fn truncated_sole_segment_looks_new_only_without_header() {
    let batches: Vec<Batch> = (1..=3).map(batch).collect();
    let image = log_of(&batches).killed();
    for len in 0..image["wal-000000000001.log"].len() {
        let disk = changed(&image, "wal-000000000001.log", |file| file.truncate(len));
        match open(&disk) {
            Ok(opened) => assert!(opened.recovery.created && opened.records.is_empty() && len < SECTOR, "at {len}"),
            Err(error) => assert!(matches!(error, OpenError::Corrupt { .. }), "at {len}: {error}"),
        }
    }
}

#[test]
fn lost_or_misplaced_sector_never_loses_batches_silently() {
    let (batches, image) = small_log();
    for (name, file) in &image {
        for to in (0..file.len()).step_by(SECTOR) {
            for value in [0, 0xff] {
                let disk = changed(&image, name, |file| file[to..to + SECTOR].fill(value));
                assert_all_or_error(&disk, &batches, &|| format!("sector at {to} of {name} set to {value}"));
            }
        }
        for to in (0..file.len()).step_by(BLOCK) {
            for (other, source) in &image {
                for from in (0..source.len()).step_by(BLOCK) {
                    let block = &source[from..from + BLOCK];
                    let disk = changed(&image, name, |file| file[to..to + BLOCK].copy_from_slice(block));
                    let what = || format!("block {from} of {other} written over {to} of {name}");
                    assert_all_or_error(&disk, &batches, &what);
                }
            }
        }
    }
}

#[test]
fn unreadable_block_is_treated_as_corrupt() {
    let (batches, image) = small_log();
    // Truncates at each corruption until the log opens. Returns the remaining batches and the number of truncations.
    let left = |disk: &Arc<MemDisk>| {
        for truncations in 0..4 {
            match open(disk) {
                Ok(opened) => return (opened.assert_prefix(&batches), truncations),
                Err(OpenError::Corrupt { segment, offset, .. }) => truncate_at(&**disk, &ID, segment, offset).unwrap(),
                Err(error) => panic!("{error}"),
            }
        }
        panic!("the log still does not open after four truncations");
    };
    let mut repairs = 0;
    for (name, file) in &image {
        for block in 0..file.len() / BLOCK {
            let unreadable = MemDisk::of(image.clone());
            unreadable.make_unreadable(name, block);
            let damaged = changed(&image, name, |file| file[block * BLOCK..][..BLOCK].fill(0xff));
            let (batches, truncations) = left(&unreadable);
            assert_eq!(batches, left(&damaged).0, "block {block} of {name}");
            repairs += truncations;
        }
    }
    assert!(repairs > 5, "{repairs}");
}

#[test]
fn unreadable_tail_is_not_treated_as_torn() {
    let (_, image) = small_log();
    let (name, _) = image.iter().nth(1).unwrap();
    let disk = MemDisk::of(image.clone());
    // Make the last batch and the whole trailer unreadable.
    disk.make_unreadable(name, DATA_AT / BLOCK + 1);
    (SEAL_AT / BLOCK..SEAL_AT / BLOCK + 5).for_each(|block| disk.make_unreadable(name, block));
    let error = open_err(&disk);
    assert!(matches!(error, OpenError::Corrupt { segment: 2, fault: Fault::Unreadable, .. }), "{error}");
    assert_eq!(disk.killed(), image);
}

#[test]
fn device_outage_is_not_treated_as_corruption() {
    let (batches, image) = small_log();
    let disk = MemDisk::of(image.clone());
    for (name, file) in &image {
        (0..file.len() / BLOCK).for_each(|block| disk.make_unreadable(name, block));
    }
    assert!(matches!(open_err(&disk), OpenError::Io(_)));
    assert_eq!(disk.killed(), image);
    assert_eq!(open(&MemDisk::of(disk.killed())).unwrap().assert_prefix(&batches), batches.len());
}

#[test]
fn missing_later_segment_is_corruption() {
    let image = log_of(&(1..=9).map(batch).collect::<Vec<_>>()).killed();
    assert_eq!(image.len(), 3);
    for (number, name) in [(2, "wal-000000000002.log"), (3, "wal-000000000003.log")] {
        let mut image = image.clone();
        image.remove(name);
        let error = open_err(&MemDisk::of(image));
        assert!(
            matches!(error, OpenError::Corrupt { segment, fault: Fault::SegmentMissing, .. } if segment == number),
            "{name}: {error}"
        );
    }
}

#[test]
fn missing_first_segment_is_reported_as_log_start() {
    let (batches, mut image) = small_log();
    image.remove("wal-000000000001.log");
    let opened = open(&MemDisk::of(image)).unwrap();
    assert_eq!((opened.recovery.first_segment, opened.recovery.segments), (2, 1));
    assert!(!opened.recovery.created);
    assert_eq!(opened.assert_prefix_without(&batches, 4), 6);
}

#[test]
fn zeroed_lowest_segment_is_corruption() {
    let (_, image) = small_log();
    // With all its contents gone, only its position below segment 2 shows that the segment was in use.
    let disk = changed(&image, "wal-000000000001.log", |file| file.fill(0));
    let error = open_err(&disk);
    assert!(matches!(error, OpenError::Corrupt { segment: 1, fault: Fault::SegmentHeader, .. }), "{error}");
}

#[test]
fn missing_last_segment_is_detected_by_seal() {
    // The log is never reopened, so the evidence must be the seal that the writer made durable.
    let disk = log_of(&(1..=5).map(batch).collect::<Vec<_>>());
    let mut image = disk.power_cut(|_| false);
    image.remove("wal-000000000002.log");
    let error = open_err(&MemDisk::of(image));
    assert!(matches!(error, OpenError::Corrupt { segment: 2, fault: Fault::SegmentMissing, .. }), "{error}");
    assert!(
        error
            .to_string()
            .starts_with("log batch 5 at byte 0 of wal-000000000002.log is damaged: the segment is missing;")
    );
}

#[test]
fn lost_seal_is_rewritten() {
    let batches: Vec<Batch> = (1..=5).map(batch).collect();
    let image = log_of(&batches).killed();
    let disk = changed(&image, "wal-000000000001.log", |file| file[SEAL_AT..SEAL_AT + BLOCK].fill(0));
    assert_eq!(open(&disk).unwrap().assert_prefix(&batches), 5);
    assert!(disk.power_cut(|_| false) == image);
}

#[test]
fn damaged_header_of_sole_segment_is_corruption() {
    let image = log_of(&[batch(1), batch(2)]).killed();
    let name = "wal-000000000001.log";
    for at in (0..SECTOR).filter(|at| *at < 104 || *at >= 480) {
        let error = open_err(&changed(&image, name, |file| file[at] ^= 0x10));
        assert!(matches!(error, OpenError::Corrupt { fault: Fault::SegmentHeader, .. }), "byte {at}: {error}");
    }
    // Without sync markers, the first batch is the only evidence that there was a log.
    let error = open_err(&changed(&image, name, |file| {
        file[..DATA_AT].fill(0);
        file[SEAL_AT..].fill(0);
    }));
    assert!(matches!(error, OpenError::Corrupt { fault: Fault::SegmentHeader, .. }), "{error}");
}

#[test]
fn damaged_batch_without_markers_is_detected_by_next_segment() {
    let (_, image) = small_log();
    let disk = changed(&image, "wal-000000000001.log", |file| {
        file[SEAL_AT + BLOCK..].fill(0);
        file[DATA_AT + 3 * BLOCK + 150] ^= 1;
    });
    let error = open_err(&disk);
    assert!(
        error.to_string().starts_with(
            "log batch 4 at byte 16384 of wal-000000000001.log is damaged: \
             the log continues with batch 5 in the next segment;"
        ),
        "{error}"
    );
}

#[test]
fn damaged_last_batch_is_corrupt_after_a_crash_of_the_process() {
    let disk = log_of(&[batch(1)]);
    open(&disk).unwrap().append(&batch(2)).unwrap();
    let damaged = changed(&disk.killed(), "wal-000000000001.log", |file| file[DATA_AT + BLOCK] ^= 1);
    assert!(matches!(open_err(&damaged), OpenError::Corrupt { fault: Fault::SyncMarker(_), .. }));
}

#[test]
fn damaged_last_batch_reads_as_torn_only_if_a_power_cut_precedes_the_sync_of_its_marker() {
    let batches: Vec<Batch> = (1..=3).map(batch).collect();
    let disk = log_of(&batches[..1]);
    let mut opened = open(&disk).unwrap();
    let damaged = |block: usize| {
        changed(&disk.power_cut(|_| false), "wal-000000000001.log", |file| file[DATA_AT + block * BLOCK] ^= 1)
    };

    opened.append(&batches[1]).unwrap();
    assert!(opened.writer.has_unsynced_marker());
    let shortened = open(&damaged(1)).unwrap();
    assert_eq!(shortened.assert_prefix(&batches), 1);
    assert!(shortened.recovery.torn_tail.is_some(), "the dropped batch is reported");

    opened.append(&batches[2]).unwrap();
    assert!(matches!(open_err(&damaged(1)), OpenError::Corrupt { .. }), "the next batch synced the marker");

    opened.writer.flush_marker().unwrap();
    assert!(!opened.writer.has_unsynced_marker());
    assert!(matches!(open_err(&damaged(2)), OpenError::Corrupt { .. }), "the idle flush synced the marker");
}

#[test]
fn corrupt_last_batch_fails_open_and_changes_nothing() {
    let (_, image) = small_log();
    let disk = changed(&image, "wal-000000000002.log", |file| file[DATA_AT + BLOCK + 200] ^= 1);
    let before = disk.killed();
    let error = open_err(&disk);
    assert_eq!(
        error.to_string(),
        "log batch 6 at byte 8192 of wal-000000000002.log is damaged: the sync marker of batch 6 proves that it was \
         durable; the replica stops and keeps its data; if other replicas are serving, replace this replica or its \
         volume; if it is the only replica, back up its data directory first, then check the disk"
    );
    let OpenError::Corrupt { segment: 2, fault: Fault::SyncMarker(seq), .. } = error else { panic!("{error}") };
    let metadata = read_damaged(&*disk, &ID, &mut &mut drop).unwrap();
    assert_eq!((seq.get(), metadata.as_deref()), (6, Some(&b"meta 6"[..])), "the sync marker has the latest metadata");
    assert!(disk.killed() == before);
}

#[test]
fn damaged_last_marker_is_rewritten() {
    let (batches, image) = small_log();
    let slot = SEAL_AT + BLOCK + 6 % 4 * BLOCK;
    let disk = changed(&image, "wal-000000000002.log", |file| file[slot + 80] ^= 1);
    assert_eq!(open(&disk).unwrap().assert_prefix(&batches), 6);
    assert!(disk.killed() == image, "the sync marker is restored");
}

#[test]
fn segment_of_newer_format_is_refused() {
    let (_, image) = small_log();
    let disk = changed(&image, "wal-000000000002.log", |file| {
        file[8] = 2;
        let digest = *blake3::hash(&file[..480]).as_bytes();
        file[480..512].copy_from_slice(&digest);
    });
    assert_eq!(
        open_err(&disk).to_string(),
        "log segment wal-000000000002.log has format version 2, and this release reads up to 1; \
         run the release that wrote it, or a newer one"
    );
}

#[test]
fn log_of_foreign_service_or_replica_is_refused() {
    let (_, image) = small_log();
    let before = image.clone();
    for id in [WalId { service: [1; 16], ..ID }, WalId { replica: [1; 16], ..ID }] {
        let disk = MemDisk::of(image.clone());
        let error = open_with(&disk, id, crate::common::SMALL).map(|_| ()).unwrap_err();
        assert!(matches!(error, OpenError::Foreign { .. }));
        assert_eq!(
            error.to_string(),
            format!(
                "log segment wal-000000000001.log belongs to {ID}, but this is {id}; \
                 give this replica its own data directory, or an empty one"
            )
        );
        assert!(disk.killed() == before);
    }
    assert_eq!(ID.to_string(), "service 5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e5e replica 4e4e4e4e4e4e4e4e4e4e4e4e4e4e4e4e");
}

#[test]
fn reader_detects_damage_after_open() {
    let disk = MemDisk::empty();
    let mut opened = open(&disk).unwrap();
    let locations = opened.append(&batch(7)).unwrap();
    assert_eq!(opened.wal.reader().read(locations[0]).unwrap(), vec![7; 40]);
    let image = disk.killed();
    for at in DATA_AT..DATA_AT + 300 {
        let disk = changed(&image, "wal-000000000001.log", |file| file[at] ^= 4);
        let Ok(opened) = open(&MemDisk::of(image.clone())) else { panic!("the log is intact") };
        // The log was opened before the damage, so only the reader can detect it.
        let healthy = opened.wal.reader().read(locations[0]).unwrap();
        let damaged = reader_on(&disk, &image).read(locations[0]);
        match damaged {
            Ok(bytes) => assert_eq!(bytes, healthy),
            Err(error) => assert!(error.to_string().contains("wal-000000000001.log is damaged"), "{error}"),
        }
    }
}

/// Returns a reader for a log that was opened as `intact` and then overwritten with `damaged`.
fn reader_on(damaged: &Arc<MemDisk>, intact: &Image) -> lockstep_wal::Reader<MemDisk> {
    use lockstep_wal::Disk;
    let disk = MemDisk::of(intact.clone());
    let reader = open(&disk).unwrap().wal.reader();
    for (name, file) in damaged.killed() {
        disk.write_at(&name, &[(0, &[&file])]).unwrap();
    }
    reader
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn widespread_damage_yields_prefix_or_error(
        damage in prop::collection::vec((0..3_usize, 0..SEAL_AT + 5 * BLOCK, any::<u8>(), 1..9000_usize), 1..12)
    ) {
        let (batches, image) = small_log();
        let mut image = image;
        for (file, at, value, len) in damage {
            let file = Arc::make_mut(image.values_mut().nth(file).unwrap());
            let end = file.len().min(at + len);
            file[at..end].fill(value);
        }
        if let Ok(opened) = open(&MemDisk::of(image)) {
            opened.assert_prefix(&batches);
        }
    }

    #[test]
    fn random_files_never_panic(
        files in prop::collection::btree_map(
            "wal-00000000000[1-3].log",
            prop::collection::vec(any::<u8>(), 0..40_000),
            0..3,
        )
    ) {
        let image = files.into_iter().map(|(name, bytes)| (name, Arc::new(bytes))).collect();
        if let Ok(opened) = open(&MemDisk::of(image)) {
            prop_assert!(opened.recovery.created && opened.records.is_empty());
        }
    }
}
