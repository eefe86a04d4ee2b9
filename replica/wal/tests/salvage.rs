//! Tests of salvaging a corrupt log: reading its latest metadata and truncating it at the damage.
#![allow(missing_docs)]

mod common;

use std::collections::BTreeSet;
use std::sync::Arc;

use common::{
    BLOCK, Batch, DATA_AT, ID, MemDisk, SEAL_AT, batch, changed, log_of, near_content, open, open_err, small_log,
};
use lockstep_wal::{OpenError, last_metadata, truncate_at};

/// Truncates at each corruption until the log opens. Returns the number of remaining batches.
fn truncate_until_open(disk: &Arc<MemDisk>, batches: &[Batch], what: &dyn Fn() -> String) -> usize {
    for _ in 0..4 {
        match open(disk) {
            Ok(opened) => return opened.assert_prefix(batches),
            Err(OpenError::Corrupt { segment, offset, .. }) => truncate_at(&**disk, &ID, segment, offset).unwrap(),
            Err(error) => panic!("{}: {error}", what()),
        }
    }
    panic!("{}: the log still does not open after four truncations", what())
}

#[test]
fn single_corruption_keeps_metadata_and_earlier_batches() {
    let (batches, image) = small_log();
    let mut left = BTreeSet::new();
    for (name, file) in &image {
        for at in near_content(file).into_iter().step_by(7) {
            let what = || format!("byte {at} of {name}");
            let disk = changed(&image, name, |file| file[at] ^= 0x10);
            let Err(error) = open(&disk) else { continue };
            if matches!(error, OpenError::Corrupt { .. }) {
                let metadata = last_metadata(&*disk, &ID).unwrap();
                assert_eq!(metadata.as_deref(), Some(&b"meta 6"[..]), "{}: {error}", what());
                left.insert(truncate_until_open(&disk, &batches, &what));
            }
        }
    }
    assert_eq!(left, BTreeSet::from([0, 1, 2, 3, 4, 5]), "every batch and every header was damaged once");
}

#[test]
fn recovery_restores_second_copy_of_last_metadata() {
    let batches: Vec<Batch> = (1..=5).map(batch).collect();
    let mut kept = BTreeSet::new();
    for budget in 0.. {
        let disk = log_of(&batches[..3]);
        let mut opened = open(&disk).unwrap();
        opened.append(&batches[3]).unwrap();
        // This batch starts a segment, so the previous batch's marker is synced with the seal, in a separate sync.
        disk.die_after(budget);
        let done = opened.append(&batches[4]).is_ok();
        let disk = MemDisk::of(disk.killed());
        let count = open(&disk).unwrap().assert_prefix(&batches);
        let (name, at) = if count == 4 { ("wal-000000000001.log", 3) } else { ("wal-000000000002.log", 0) };
        let disk = changed(&disk.killed(), name, |file| file[DATA_AT + at * BLOCK + 200] ^= 1);
        assert!(matches!(open_err(&disk), OpenError::Corrupt { .. }), "killed after {budget}");
        let metadata = last_metadata(&*disk, &ID).unwrap();
        assert_eq!(metadata.as_deref(), Some(&batches[count - 1].metadata[..]), "killed after {budget}");
        kept.insert(count);
        if done {
            break;
        }
    }
    assert_eq!(kept, BTreeSet::from([4, 5]));
}

#[test]
fn last_metadata_is_unknown_when_both_copies_are_lost() {
    let (_, image) = small_log();
    let both = changed(&image, "wal-000000000002.log", |file| {
        file[DATA_AT + BLOCK + 200] ^= 1;
        file[SEAL_AT + BLOCK + 6 % 4 * BLOCK + 80] ^= 1;
    });
    assert_eq!(last_metadata(&*both, &ID).unwrap(), None);
    let mut missing = image.clone();
    missing.remove("wal-000000000002.log");
    missing.remove("wal-000000000003.log");
    assert_eq!(last_metadata(&*MemDisk::of(missing), &ID).unwrap(), None);
}

#[test]
fn interrupted_truncation_can_be_repeated() {
    let (batches, image) = small_log();
    let damaged = || changed(&image, "wal-000000000001.log", |file| file[DATA_AT + 2 * BLOCK + 150] ^= 1);
    for budget in 0.. {
        let disk = damaged();
        disk.die_after(budget);
        let done = truncate_at(&*disk, &ID, 1, (DATA_AT + 2 * BLOCK) as u64).is_ok();
        let disk = MemDisk::of(disk.power_cut(|sector| sector % 2 == 0));
        assert_eq!(truncate_until_open(&disk, &batches, &|| format!("killed after {budget}")), 2);
        if done {
            assert!(budget > 3, "the truncation was never interrupted");
            return;
        }
    }
}
