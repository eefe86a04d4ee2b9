//! Tests of compaction and segment recycling, including crashes during both.

use std::sync::Arc;

use lockstep_wal::{CommitError, CompactionStats, Fault, FileDisk, OpenError, Options, SPARES};
use proptest::prelude::*;

use crate::common::{
    BLOCK, Batch, DATA_AT, DiskFault, ID, Image, MemDisk, Opened, SECTOR, SMALL, TRAILER, batch, changed, log_of, open,
    open_err, open_with, sized_batch,
};

/// Returns batches of one block each, so that four fill a segment.
fn one_block_batches(count: u8) -> Vec<Batch> {
    (1..=count).map(batch).collect()
}

/// Returns a log of `count` one-block batches that has not been reopened.
fn opened_log(count: u8) -> (Arc<MemDisk>, Opened<MemDisk>) {
    let disk = MemDisk::empty();
    let mut opened = open(&disk).unwrap();
    for batch in one_block_batches(count) {
        opened.append(&batch).unwrap();
    }
    (disk, opened)
}

/// Returns the file names of these segments.
fn names(segments: &[u64]) -> Vec<String> {
    segments.iter().map(|segment| lockstep_wal::segment_file(*segment)).collect()
}

/// Returns the number of one-block batches below `segment`.
fn batches_below(segment: u64) -> usize {
    (segment as usize - 1) * 4
}

#[test]
fn compaction_keeps_the_given_segment_and_all_above() {
    let disk = MemDisk::empty();
    let mut opened = open(&disk).unwrap();
    let mut written = one_block_batches(18);
    let locations: Vec<_> = written.iter().map(|batch| opened.append(batch).unwrap()[0]).collect();
    // Batch 11 is in the middle of the third segment, which is kept whole.
    assert_eq!(locations[10].segment(), 3);
    let compaction = opened.wal.compact_below(locations[10].segment()).unwrap();
    assert_eq!((compaction.first_kept(), opened.wal.first_segment()), (3, 3));
    assert_eq!(opened.writer.compact(&compaction).unwrap(), CompactionStats { recycled: 2, removed: 0 });
    assert_eq!(disk.files(), names(&[3, 4, 5, 6, 7]));
    for (index, location) in locations.iter().enumerate() {
        let read = opened.wal.reader().read(*location);
        assert_eq!(read.is_ok(), index >= 8, "batch {}", index + 1);
    }

    let mut opened = open(&disk).unwrap();
    assert_eq!(opened.assert_prefix_without(&written, 8), 18);
    let recovery = &opened.recovery;
    assert_eq!((recovery.first_segment, recovery.segments, opened.wal.first_segment()), (3, 3, 3));
    assert!(!recovery.created);
    // The log continues through both recycled segments and into new ones.
    for number in 19..=40 {
        written.push(batch(number));
        opened.append(&batch(number)).unwrap();
    }
    assert_eq!(open(&disk).unwrap().assert_prefix_without(&written, 8), 40);
    assert_eq!(disk.files(), names(&[3, 4, 5, 6, 7, 8, 9, 10]));
}

#[test]
fn compaction_is_idempotent() {
    let (disk, mut opened) = opened_log(10);
    let compaction = opened.wal.compact_below(2).unwrap();
    assert_eq!(opened.wal.compact_below(2), None);
    assert_eq!(opened.wal.compact_below(1), None);
    assert_eq!(opened.writer.compact(&compaction).unwrap(), CompactionStats { recycled: 1, removed: 0 });
    let image = disk.killed();
    assert_eq!(opened.writer.compact(&compaction).unwrap(), CompactionStats { recycled: 0, removed: 0 });
    assert!(disk.killed() == image);

    // After a restart, the host may request the same compaction again.
    let mut opened = open(&disk).unwrap();
    assert_eq!(opened.wal.compact_below(2), None);
    let compaction = opened.wal.compact_below(3).unwrap();
    assert_eq!(opened.writer.compact(&compaction).unwrap(), CompactionStats { recycled: 1, removed: 0 });
    assert_eq!(open(&disk).unwrap().assert_prefix_without(&one_block_batches(10), batches_below(3)), 10);
}

#[test]
fn compaction_keeps_last_batch_and_its_metadata() {
    for count in 1..=13 {
        let (disk, mut opened) = opened_log(count);
        let last = u64::from(count).div_ceil(4);
        let compaction = opened.wal.compact_below(u64::MAX);
        assert_eq!(compaction.as_ref().map(|compaction| compaction.first_kept()), (last > 1).then_some(last));
        if let Some(compaction) = compaction {
            opened.writer.compact(&compaction).unwrap();
        }
        let opened = open(&disk).unwrap();
        assert_eq!(opened.assert_prefix_without(&one_block_batches(count), batches_below(last)), usize::from(count));
        assert_eq!(opened.recovery.metadata.as_deref(), Some(format!("meta {count}").as_bytes()));
    }
}

#[test]
fn empty_log_has_nothing_to_compact() {
    let mut opened = open(&MemDisk::empty()).unwrap();
    assert_eq!(opened.wal.compact_below(1), None);
    assert_eq!(opened.wal.compact_below(7), None);
}

#[test]
fn compaction_keeps_segment_before_empty_active_one() {
    // Crash during the fifth batch, which can leave segment 2 started but empty.
    let durable = log_of(&one_block_batches(4)).killed();
    for sectors in 0.. {
        let disk = MemDisk::of(durable.clone());
        let mut opened = open(&disk).unwrap();
        opened.writer.allocate_ahead().unwrap();
        disk.die_after(sectors);
        opened.append(&batch(5)).unwrap_err();
        let disk = MemDisk::of(disk.power_cut(|_| false));
        let mut opened = open(&disk).unwrap();
        if opened.assert_prefix(&one_block_batches(5)) == 5 {
            // The crash has interrupted only the write of the sync marker.
            break;
        }
        assert_eq!(opened.wal.compact_below(u64::MAX), None, "after {sectors} sectors");
        opened.append(&batch(5)).unwrap();
        let compaction = opened.wal.compact_below(u64::MAX).unwrap();
        opened.writer.compact(&compaction).unwrap();
        assert_eq!(open(&disk).unwrap().assert_prefix_without(&one_block_batches(5), 4), 5);
    }
}

#[test]
fn compaction_accounts_for_prepared_batches() {
    let (disk, mut opened) = opened_log(3);
    let prepare = |opened: &mut Opened<MemDisk>, number| {
        opened.wal.prepare(crate::common::records(&batch(number)), metadata(number)).unwrap().0
    };
    let ahead: Vec<_> = (4..=9).map(|number| prepare(&mut opened, number)).collect();
    // The writer is still in segment 1, while the last prepared batch is in segment 3.
    let compaction = opened.wal.compact_below(u64::MAX).unwrap();
    assert_eq!(compaction.first_kept(), 3);
    for batch in &ahead {
        opened.writer.commit(batch).unwrap();
    }
    opened.writer.compact(&compaction).unwrap();
    assert_eq!(open(&disk).unwrap().assert_prefix_without(&one_block_batches(9), batches_below(3)), 9);
}

fn metadata(number: u8) -> bytes::Bytes {
    batch(number).metadata.into()
}

#[test]
#[should_panic(expected = "compaction below segment 2 while writing segment 1")]
fn compaction_before_earlier_commits_panics() {
    let (_, mut opened) = opened_log(4);
    opened.wal.prepare(Vec::new(), metadata(5)).unwrap();
    let compaction = opened.wal.compact_below(2).unwrap();
    let _ = opened.writer.compact(&compaction);
}

#[test]
fn compaction_recycles_up_to_the_spare_limit() {
    let (disk, mut opened) = opened_log(30);
    let compaction = opened.wal.compact_below(8).unwrap();
    assert_eq!(
        opened.writer.compact(&compaction).unwrap(),
        CompactionStats { recycled: SPARES as u64, removed: 7 - SPARES as u64 }
    );
    assert_eq!(disk.files(), names(&[8, 9, 10]));
    assert_eq!(open(&disk).unwrap().assert_prefix_without(&one_block_batches(30), batches_below(8)), 30);
}

#[test]
fn spare_limit_can_be_raised_and_lowered() {
    let (disk, mut opened) = opened_log(30);
    let allocator = opened.writer.allocator();
    allocator.keep_spares(5).unwrap();
    let compaction = opened.wal.compact_below(8).unwrap();
    assert_eq!(opened.writer.compact(&compaction).unwrap(), CompactionStats { recycled: 5, removed: 2 });
    allocator.keep_spares(4).unwrap();
    assert_eq!(disk.files(), names(&[8, 9, 10, 11, 12]));
    assert_eq!([0; 3].map(|limit| allocator.keep_spares(limit).unwrap()), [true, true, false]);
    assert_eq!((disk.files(), allocator.spares()), (names(&[8, 9, 10]), (8, SPARES as u64)));
    assert_eq!(open(&disk).unwrap().assert_prefix_without(&one_block_batches(30), batches_below(8)), 30);
}

#[test]
fn segment_of_another_size_is_removed_and_not_recycled() {
    let disk = log_of(&one_block_batches(5));
    let larger = Options { segment_bytes: (DATA_AT + 16 * BLOCK + TRAILER) as u64 };
    let mut opened = open_with(&disk, ID, larger).unwrap();
    let compaction = opened.wal.compact_below(2).unwrap();
    assert_eq!(opened.writer.compact(&compaction).unwrap(), CompactionStats { recycled: 0, removed: 1 });
    assert_eq!(disk.files(), names(&[2]));
    assert_eq!(open_with(&disk, ID, larger).unwrap().assert_prefix_without(&one_block_batches(5), 4), 5);
}

#[test]
fn interrupted_compaction_leaves_no_gap() {
    let written = one_block_batches(26);
    let durable = log_of(&written).killed();
    let mut seen = Vec::new();
    for operations in 0.. {
        let disk = MemDisk::of(durable.clone());
        let mut opened = open(&disk).unwrap();
        disk.die_after(operations);
        let compaction = opened.wal.compact_below(6).unwrap();
        let done = opened.writer.compact(&compaction).is_ok();
        for image in [disk.killed(), disk.power_cut(|_| false)] {
            let disk = MemDisk::of(image);
            let mut opened = open(&disk).unwrap_or_else(|error| panic!("after {operations} operations: {error}"));
            let first = opened.recovery.first_segment;
            assert_eq!(opened.assert_prefix_without(&written, batches_below(first)), 26);
            seen.push(first);
            // Repeat the compaction, then continue through the recycled segments.
            if let Some(compaction) = opened.wal.compact_below(6) {
                opened.writer.compact(&compaction).unwrap();
            }
            let mut all = written.clone();
            for number in 27..=40 {
                all.push(batch(number));
                opened.append(&batch(number)).unwrap();
            }
            assert_eq!(open(&disk).unwrap().assert_prefix_without(&all, batches_below(6)), 40);
        }
        if done {
            break;
        }
    }
    assert_eq!(seen, [1, 1, 2, 2, 3, 3, 4, 4, 5, 5, 6, 6]);
}

/// Returns a log of 18 batches. Its active segment 5 and its spare segment 6 are recycled files.
fn recycled_log() -> (Vec<Batch>, Image) {
    let (disk, mut opened) = opened_log(14);
    let compaction = opened.wal.compact_below(3).unwrap();
    opened.writer.compact(&compaction).unwrap();
    for number in 15..=18 {
        opened.append(&batch(number)).unwrap();
    }
    opened.writer.flush_marker().unwrap();
    assert_eq!(disk.files(), names(&[3, 4, 5, 6]));
    (one_block_batches(18), disk.killed())
}

#[test]
fn dropped_batch_is_reported_but_old_contents_of_a_recycled_segment_are_not() {
    let (written, image) = recycled_log();
    assert_eq!(open(&MemDisk::of(image.clone())).unwrap().recovery.torn_tail, None);

    // A power cut loses the marker of batch 18, and a bit flips in any field of that batch.
    for byte in 0..200 {
        let disk = crate::common::changed(&image, "wal-000000000005.log", |file| {
            file[crate::common::SEAL_AT + (1 + 18 % 4) * crate::common::BLOCK..][..crate::common::BLOCK].fill(0);
            file[crate::common::DATA_AT + crate::common::BLOCK + byte] ^= 1;
        });
        let opened = open(&disk).unwrap();
        assert_eq!(opened.assert_prefix_without(&written, batches_below(3)), 17);
        assert_eq!(opened.recovery.torn_tail.map(|tail| tail.sequence.get()), Some(18), "byte {byte}");
    }
}

#[test]
fn crash_in_recycled_segment_does_not_revive_old_data() {
    let (written, image) = recycled_log();
    for sectors in 0.. {
        let disk = MemDisk::of(image.clone());
        let mut opened = open(&disk).unwrap();
        disk.die_after(sectors);
        let mut all = written.clone();
        let mut committed = written.len();
        for number in 19..=24 {
            all.push(sized_batch(number, usize::from(number) % 2 * 5000));
            if opened.append(&all[committed]).is_err() {
                break;
            }
            committed += 1;
        }
        for image in [
            disk.killed(),
            disk.power_cut(|_| false),
            disk.power_cut(|at| at % 2 == 0),
            disk.power_cut(|at| at % 5 > 0),
        ] {
            let opened = open(&MemDisk::of(image)).unwrap_or_else(|error| panic!("after {sectors} sectors: {error}"));
            let count = opened.assert_prefix_without(&all, batches_below(3));
            assert!(count == committed || count == committed + 1, "{count} batches of {committed} committed");
        }
        if committed == written.len() + 6 {
            break;
        }
    }
}

#[test]
fn damage_to_recycled_log_never_loses_batches_silently() {
    let (written, image) = recycled_log();
    let check = |disk: &Arc<MemDisk>, what: &dyn Fn() -> String| {
        if let Ok(opened) = open(disk) {
            assert_eq!(opened.assert_prefix_without(&written, batches_below(3)), 18, "{}: lost batches", what());
        }
    };
    for (name, file) in &image {
        for to in (0..file.len()).step_by(SECTOR) {
            for value in [0, 0xff] {
                let disk = changed(&image, name, |file| file[to..to + SECTOR].fill(value));
                check(&disk, &|| format!("sector at {to} of {name} set to {value}"));
            }
        }
        for to in (0..file.len()).step_by(BLOCK) {
            for (other, source) in &image {
                for from in (0..source.len()).step_by(BLOCK) {
                    let block = &source[from..from + BLOCK];
                    let disk = changed(&image, name, |file| file[to..to + BLOCK].copy_from_slice(block));
                    check(&disk, &|| format!("block {from} of {other} written over {to} of {name}"));
                }
            }
        }
    }
}

#[test]
fn gap_in_compacted_log_is_corruption() {
    let (_, mut image) = recycled_log();
    image.remove("wal-000000000004.log");
    let error = open_err(&MemDisk::of(image));
    assert!(matches!(error, OpenError::Corrupt { segment: 4, fault: Fault::SegmentMissing, .. }), "{error}");
}

#[test]
fn missing_segment_of_last_batch_is_corruption() {
    // Segment 2 is started but empty. Compaction never leaves only such a segment.
    let disk = log_of(&one_block_batches(5));
    let image = changed(&disk.killed(), "wal-000000000002.log", |file| file[DATA_AT..].fill(0)).killed();
    assert_eq!(open(&MemDisk::of(image.clone())).unwrap().assert_prefix(&one_block_batches(4)), 4);
    let mut image = image;
    image.remove("wal-000000000001.log");
    let error = open_err(&MemDisk::of(image));
    assert_eq!(
        error.to_string(),
        "log batch 4 at byte 0 of wal-000000000001.log is damaged: the segment is missing; the replica stops and keeps \
         its data; if other replicas are serving, replace this replica or its volume; if it is the only replica, back \
         up its data directory first, then check the disk"
    );
}

#[test]
fn failed_rename_poisons_the_writer() {
    let (disk, mut opened) = opened_log(9);
    disk.inject(DiskFault::Renames(5));
    let compaction = opened.wal.compact_below(3).unwrap();
    assert_eq!(
        opened.writer.compact(&compaction).unwrap_err().to_string(),
        "failed to rename wal-000000000001.log: Input/output error (os error 5); the device is failing and unsynced \
         writes may be lost; restart the replica, and if the error recurs, replace the replica and its volume"
    );
    disk.inject(DiskFault::None);
    assert!(matches!(opened.append(&batch(10)), Err(CommitError::Poisoned { .. })));
    assert!(matches!(opened.writer.compact(&compaction), Err(CommitError::Poisoned { .. })));
    assert_eq!(open(&disk).unwrap().assert_prefix(&one_block_batches(9)), 9);
}

#[test]
fn compacted_log_survives_reopening_on_file_system() {
    let dir = tempfile::tempdir().unwrap();
    let mut written = Vec::new();
    let mut first_segment = 1;
    for number in 1..=30 {
        let disk = Arc::new(FileDisk::open(dir.path()).unwrap());
        let mut opened = open_with(&disk, ID, SMALL).unwrap();
        assert_eq!(opened.recovery.first_segment, first_segment);
        opened.assert_prefix_without(&written, batches_below(first_segment));
        written.push(batch(number));
        let location = opened.append(&batch(number)).unwrap()[0];
        assert_eq!(opened.wal.reader().read(location).unwrap(), vec![number; 40]);
        if number % 6 == 0
            && let Some(compaction) = opened.wal.compact_below(location.segment() - 1)
        {
            opened.writer.compact(&compaction).unwrap();
            first_segment = compaction.first_kept();
        }
    }
    assert_eq!(first_segment, 7);
    let files = std::fs::read_dir(dir.path()).unwrap().count();
    // Segments 7 and 8, the spares and the lock file.
    assert!(files <= 2 + SPARES + 1, "{files} files");
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Append(usize),
    Compact(u64),
    AllocateAhead,
    Reopen,
    Kill,
}

fn any_action() -> impl Strategy<Value = Action> {
    prop_oneof![
        6 => (0..9000_usize).prop_map(Action::Append),
        2 => (0..4_u64).prop_map(Action::Compact),
        1 => Just(Action::AllocateAhead),
        1 => Just(Action::Reopen),
        1 => Just(Action::Kill),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn random_compactions_and_crashes_keep_committed_batches(
        steps in prop::collection::vec((any_action(), 0..60_usize), 1..40)
    ) {
        let mut disk = MemDisk::empty();
        let mut opened = open(&disk).unwrap();
        // `segments` holds the segment of each written batch.
        let (mut written, mut segments): (Vec<Batch>, Vec<u64>) = (Vec::new(), Vec::new());
        for (step, sectors) in steps {
            match step {
                Action::Append(bytes) => {
                    written.push(sized_batch(written.len() as u8, bytes));
                    segments.push(opened.append(written.last().unwrap()).unwrap()[0].segment());
                }
                Action::Compact(back) => {
                    let below = segments.last().map_or(1, |last| last.saturating_sub(back));
                    if let Some(compaction) = opened.wal.compact_below(below) {
                        opened.writer.compact(&compaction).unwrap();
                    }
                }
                Action::AllocateAhead => opened.writer.allocate_ahead().unwrap(),
                Action::Reopen => opened = open(&disk).unwrap(),
                // Crash during a commit or a compaction. Some of the unsynced sectors reach the disk.
                Action::Kill => {
                    disk.die_after(sectors);
                    let first_segment = opened.wal.first_segment();
                    let batch = sized_batch(written.len() as u8, sectors * 50);
                    let appended = opened.append(&batch);
                    if let Ok(locations) = &appended {
                        segments.push(locations[0].segment());
                        written.push(batch.clone());
                        if let Some(compaction) = opened.wal.compact_below(u64::MAX) {
                            let _ = opened.writer.compact(&compaction);
                        }
                    }
                    disk = MemDisk::of(disk.power_cut(|at| (at ^ sectors) % 3 > 0));
                    opened = open(&disk).unwrap();
                    if opened.recovery.last.map_or(0, |last| last.get() as usize) > written.len() {
                        written.push(batch);
                        let reread = open(&disk).unwrap();
                        segments.push(reread.recovery.first_segment + reread.recovery.segments - 1);
                    }
                    prop_assert!(opened.recovery.first_segment >= first_segment);
                }
            }
            let first_segment = opened.wal.first_segment();
            let compacted = segments.iter().filter(|segment| **segment < first_segment).count();
            let reread = open(&MemDisk::of(disk.power_cut(|_| false))).unwrap();
            prop_assert_eq!(reread.assert_prefix_without(&written, compacted), written.len());
        }
    }
}
