//! Tests of a corrupt log: reading past its damage, and truncating it if its end is lost.

use std::collections::BTreeSet;
use std::sync::Arc;

use lockstep_wal::{Gap, Loss, OpenError, RecoveredRecord, Replay, SegmentCheck, Wal, read_damaged, truncate_at};

use crate::common::{
    BLOCK, Batch, DATA_AT, ID, Image, MemDisk, Opened, SEAL_AT, SECTOR, SMALL, batch, changed, log_of, near_content,
    open, open_err, small_log,
};

const FIRST: &str = "wal-000000000001.log";
const SECOND: &str = "wal-000000000002.log";

/// A record as (batch, kind, payload).
type Written = (u64, u8, Vec<u8>);

/// The records and the gaps of a log, in order.
#[derive(Default)]
struct Contents(Vec<Result<Written, Gap>>);

impl Replay for Contents {
    fn record(&mut self, record: RecoveredRecord) {
        self.0.push(Ok((record.seq.get(), record.kind, record.payload.to_vec())));
    }

    fn gap(&mut self, gap: Gap) {
        self.0.push(Err(gap));
    }
}

fn written(batches: &[Batch]) -> Vec<Written> {
    let numbered = (1..).zip(batches);
    numbered
        .flat_map(|(seq, batch)| batch.records.iter().map(move |(kind, bytes)| (seq, *kind, bytes.clone())))
        .collect()
}

/// Opens a log past its damage. Checks that it yields only what was written, and that a gap explains each lost record.
fn open_damaged(disk: &Arc<MemDisk>, batches: &[Batch]) -> Result<Opened<MemDisk>, OpenError> {
    let mut contents = Contents::default();
    let (wal, recovery) = Wal::open_damaged(Arc::clone(disk), ID, SMALL, &mut contents)?;
    let count = recovery.last.map_or(0, |seq| seq.get() as usize);
    let mut expected = written(&batches[..count]).into_iter();
    let mut may_skip = recovery.first_segment > 1;
    for item in &contents.0 {
        match item {
            Ok(record) if may_skip => assert!(expected.any(|next| next == *record), "{record:?} was not written"),
            Ok(record) => assert_eq!(expected.next().as_ref(), Some(record), "a record is lost without a gap"),
            Err(Gap { loss: Loss::Record { kind }, .. }) if !may_skip => {
                assert_eq!(expected.next().map(|(_, written_kind, _)| written_kind), Some(*kind));
            }
            Err(_) => {}
        }
        may_skip = item.as_ref().is_err_and(|gap| may_skip || gap.loss == Loss::Unknown);
    }
    assert!(may_skip || expected.next().is_none(), "the last record is lost without a gap");
    let metadata = count.checked_sub(1).map(|last| &batches[last].metadata[..]);
    assert_eq!(recovery.metadata.as_deref(), metadata);
    let records = contents.0.into_iter().flatten().collect();
    Ok(Opened { writer: wal.writer(), wal, recovery, records })
}

/// Checks that the log takes more batches, opens again with the same records, and loses its damage by compaction.
fn check_stays_usable(disk: &Arc<MemDisk>, mut opened: Opened<MemDisk>, batches: &[Batch]) {
    let count = opened.recovery.last.map_or(0, |seq| seq.get() as usize);
    let batches = [&batches[..count], &[batch(77)]].concat();
    opened.wal.close_segment();
    let location = opened.append(&batches[count]).unwrap()[0];
    opened.records.extend(written(&batches).into_iter().filter(|(seq, ..)| *seq > count as u64));

    let again = open_damaged(&MemDisk::of(disk.killed()), &batches).unwrap();
    assert!(again.records == opened.records, "a record was lost or reappeared");

    let compaction = opened.wal.compact_below(location.segment()).unwrap();
    opened.writer.compact(&compaction).unwrap();
    open(&MemDisk::of(disk.killed())).unwrap().assert_prefix_without(&batches, count);
}

#[test]
fn flipped_bit_costs_at_most_one_record() {
    let (batches, image) = small_log();
    let mut losses = BTreeSet::new();
    for (name, file) in &image {
        for at in near_content(file).into_iter().step_by(3) {
            let disk = changed(&image, name, |file| file[at] ^= 0x10);
            let opened = open_damaged(&disk, &batches).unwrap_or_else(|error| panic!("byte {at} of {name}: {error}"));
            assert_eq!(opened.recovery.last.map(|seq| seq.get()), Some(6), "byte {at} of {name}");
            losses.insert(written(&batches).len() - opened.records.len());
            check_stays_usable(&disk, opened, &batches);
        }
    }
    assert_eq!(losses, BTreeSet::from([0, 1]));
}

#[test]
fn replaced_header_does_not_hide_the_end_of_a_truncated_predecessor() {
    let (batches, image) = small_log();
    let image = changed(&image, FIRST, |file| {
        file[DATA_AT..][..SECTOR].fill(0xaa);
        file.truncate(SEAL_AT);
    });
    let disk = changed(&image.killed(), SECOND, |file| {
        file[..SECTOR].fill(0);
        file[DATA_AT..][..SECTOR].fill(0xaa);
    });
    let opened = open_damaged(&disk, &batches).unwrap();
    assert!(opened.records.iter().any(|(seq, ..)| (2..=4).contains(seq)), "the first segment has intact batches");
    check_stays_usable(&disk, opened, &batches);
}

/// The payloads of the proven records.
struct Proven(Vec<Vec<u8>>);

impl Replay for Proven {
    fn record(&mut self, record: RecoveredRecord) {
        self.0.push(record.payload.to_vec());
    }

    fn unproven_record(&mut self, _: RecoveredRecord) {}
}

#[test]
fn batch_that_a_value_imitates_is_never_proven_and_never_ends_the_log() {
    let imitation_at = DATA_AT + 2 * BLOCK;
    let model = log_of(&[batch(1), batch(2), batch(66)]).killed();
    let imitation = &model[FIRST][imitation_at..][..SECTOR];

    // The second batch takes two blocks, and its value has the imitation where the second one starts.
    let mut carrier = Batch { records: vec![(1, vec![0x77; BLOCK + SECTOR])], metadata: b"carrier".to_vec() };
    let plain = log_of(&[batch(1), carrier.clone()]).killed();
    let value_at = plain[FIRST].windows(64).position(|window| window == [0x77; 64]).unwrap();
    carrier.records[0].1[imitation_at - value_at..][..SECTOR].copy_from_slice(imitation);

    let all = [batch(1), carrier, batch(3)];
    for batches in [&all[..2], &all[..]] {
        let image = log_of(batches).killed();
        let with_flipped_value = changed(&image, FIRST, |file| file[value_at] ^= 1);
        let without_header = changed(&image, FIRST, |file| file[DATA_AT + BLOCK..][..SECTOR].fill(0));
        for disk in [with_flipped_value, without_header] {
            let mut proven = Proven(Vec::new());
            let (_, recovery) = Wal::open_damaged(disk, ID, SMALL, &mut proven).unwrap();
            assert_eq!(recovery.metadata.as_deref(), Some(&batches[batches.len() - 1].metadata[..]));
            let others = written(batches).into_iter().filter(|(seq, ..)| *seq != 2);
            assert_eq!(proven.0, others.map(|(.., payload)| payload).collect::<Vec<_>>());
        }
    }
}

#[test]
fn batch_after_several_damaged_ones_is_proven_without_a_sync_marker() {
    let batches: Vec<Batch> =
        (1..=4).map(|number| Batch { records: vec![(1, vec![number; 64])], ..batch(1) }).collect();
    let image = log_of(&batches).killed();
    let disk = changed(&image, FIRST, |file| {
        for damaged in [2, 3] {
            let value_at = file.windows(64).position(|window| window == [damaged; 64]).unwrap();
            file[value_at] ^= 1;
        }
        file[SEAL_AT + BLOCK..].fill(0);
    });
    let mut proven = Proven(Vec::new());
    Wal::open_damaged(disk, ID, SMALL, &mut proven).unwrap();
    assert_eq!(proven.0, [[1; 64], [4; 64]]);
}

#[test]
fn flipped_bit_in_a_batch_header_costs_nothing() {
    let (batches, image) = small_log();
    let last_batch = DATA_AT + BLOCK;
    for at in last_batch..last_batch + 144 {
        let mut contents = Contents::default();
        read_damaged(&*changed(&image, SECOND, |file| file[at] ^= 0x04), &ID, &mut contents).unwrap();
        let is_harmless = |item: &Result<Written, Gap>| item.as_ref().err().is_none_or(|gap| gap.loss == Loss::Nothing);
        assert!(contents.0.iter().all(is_harmless), "byte {at}");
        assert_eq!(contents.0.into_iter().flatten().collect::<Vec<_>>(), written(&batches), "byte {at}");
    }
}

#[test]
fn misdirected_copy_of_a_small_batch_hides_no_record() {
    let large = Batch { records: vec![(1, vec![1; SECTOR]), (2, vec![2; 64])], ..batch(1) };
    for small in [batch(2), Batch { records: Vec::new(), ..batch(2) }] {
        let batches = [large.clone(), small, batch(3)];
        let image = log_of(&batches).killed();
        let disk = changed(&image, FIRST, |file| file.copy_within(DATA_AT + BLOCK..DATA_AT + BLOCK + SECTOR, DATA_AT));
        let opened = open_damaged(&disk, &batches).unwrap();
        assert_eq!(opened.records, written(&batches)[1..]);
    }
}

#[test]
fn any_two_lost_sectors_leave_the_other_batches() {
    let (batches, image) = small_log();
    let sectors = |(name, file): (&String, &Arc<Vec<u8>>)| {
        let is_written = |at: &usize| file[*at..][..SECTOR].iter().any(|byte| *byte != 0);
        (0..file.len()).step_by(SECTOR).filter(is_written).map(|at| (name.clone(), at)).collect::<Vec<_>>()
    };
    let sectors: Vec<(String, usize)> = image.iter().flat_map(sectors).collect();
    let destroy = |image: &Image, (name, at): &(String, usize)| {
        changed(image, name, |file| file[*at..][..SECTOR].fill(0xaa)).killed()
    };
    let last_batch = (SECOND.to_owned(), DATA_AT + BLOCK);
    let last_marker = (SECOND.to_owned(), SEAL_AT + BLOCK + 6 % 4 * BLOCK);
    for (index, one) in sectors.iter().enumerate() {
        for other in &sectors[index + 1..] {
            let disk = MemDisk::of(destroy(&destroy(&image, one), other));
            let opened = open_damaged(&disk, &batches).unwrap_or_else(|error| panic!("{one:?}, {other:?}: {error}"));
            // Nothing distinguishes this one pair from a torn write.
            let expected_last = if (one, other) == (&last_batch, &last_marker) { 5 } else { 6 };
            assert_eq!(opened.recovery.last.map(|seq| seq.get()), Some(expected_last), "{one:?}, {other:?}");
            let hits_batch = |(_, at): &&(String, usize)| (DATA_AT..SEAL_AT).contains(at);
            let lost_batches = [one, other].iter().filter(|sector| hits_batch(sector)).count();
            assert_eq!(opened.records.len(), 2 * (6 - lost_batches), "{one:?}, {other:?}");
            check_stays_usable(&disk, opened, &batches);
        }
    }
}

#[test]
fn missing_or_short_full_segment_costs_only_its_own_records() {
    let batches: Vec<Batch> = (1..=10).map(batch).collect();
    let image = log_of(&batches).killed();
    let mut without_second = image.clone();
    without_second.remove(SECOND);
    let short = changed(&image, SECOND, |file| file.truncate(DATA_AT + 2 * BLOCK + 100));
    for (disk, lost_batches) in [(MemDisk::of(without_second), 4), (short, 2)] {
        let opened = open_damaged(&disk, &batches).unwrap();
        assert_eq!(opened.records.len(), 2 * (10 - lost_batches));
        check_stays_usable(&disk, opened, &batches);
    }
}

#[test]
fn numbers_in_a_value_hide_no_record_of_a_truncated_segment_without_a_successor() {
    // The first damage leaves the length of the value's record, and the second one does not.
    let in_value = DATA_AT + BLOCK + SECTOR..DATA_AT + BLOCK + SECTOR + 1;
    let first_sector = DATA_AT + BLOCK..DATA_AT + BLOCK + SECTOR;
    for (damaged, batch_number) in [(in_value, 2_u64), (first_sector, 1_000_000)] {
        // Each pair has the layout of a frame's batch number and length.
        let numbers = [&batch_number.to_le_bytes()[..], &2_000_u32.to_le_bytes()].concat().repeat(160);
        let last_intact = vec![2; 3_000];
        let mut batches: Vec<Batch> = (1..=8).map(batch).collect();
        batches[1].records = vec![(1, numbers), (2, last_intact.clone()), (3, vec![3; 5_000])];

        let mut image = log_of(&batches).killed();
        image.remove(SECOND);
        let disk = changed(&image, FIRST, |file| {
            file[damaged].fill(0xaa);
            file.truncate(DATA_AT + 3 * BLOCK);
        });
        let opened = open_damaged(&disk, &batches).unwrap();
        assert!(opened.records.contains(&(2, 2, last_intact)), "with the number {batch_number}");
        check_stays_usable(&disk, opened, &batches);
    }
}

#[test]
fn damaged_segment_header_is_rewritten() {
    let (batches, image) = small_log();
    for name in [FIRST, SECOND] {
        let disk = changed(&image, name, |file| file[60] ^= 1);
        open_damaged(&disk, &batches).unwrap();
        assert_eq!(open(&MemDisk::of(disk.killed())).unwrap().assert_prefix(&batches), 6);
    }
}

#[test]
fn flipped_bit_in_the_header_of_an_empty_last_segment_costs_nothing() {
    let (batches, image) = small_log();
    // A crash came after the header of the second segment was written, and the next start has sealed the first one.
    let disk = changed(&image, SECOND, |file| file[DATA_AT..].fill(0));
    assert_eq!(open(&disk).unwrap().assert_prefix(&batches), 4);
    let image = disk.killed();

    for at in [0, 50, 252, SECTOR - 1] {
        let disk = changed(&image, SECOND, |file| file[at] ^= 1);
        assert!(matches!(open_err(&disk), OpenError::Corrupt { .. }));
        let opened = open_damaged(&disk, &batches).unwrap_or_else(|error| panic!("byte {at}: {error}"));
        assert_eq!(opened.recovery.last.map(|seq| seq.get()), Some(4));
        assert_eq!(open(&MemDisk::of(disk.killed())).unwrap().assert_prefix(&batches), 4);
    }
}

#[test]
fn log_that_lost_its_end_keeps_the_batches_before_it() {
    let (batches, image) = small_log();
    let image = changed(&image, FIRST, |file| file[DATA_AT + BLOCK + 200] ^= 1).killed();
    let both_copies = changed(&image, SECOND, |file| {
        file[DATA_AT + BLOCK + 200] ^= 1;
        file[SEAL_AT + BLOCK + 6 % 4 * BLOCK + 80] ^= 1;
    });
    let short = changed(&image, SECOND, |file| file.truncate(DATA_AT + BLOCK + 100));
    let mut only_first = image.clone();
    only_first.retain(|name, _| name == FIRST);
    for (disk, kept) in [(both_copies, 5), (short, 5), (MemDisk::of(only_first), 4)] {
        let Err(OpenError::Corrupt { segment, offset, .. }) = open_damaged(&disk, &batches) else {
            panic!("a log without batch {} opens", kept + 1);
        };
        truncate_at(&*disk, &ID, segment, offset).unwrap();
        let opened = open_damaged(&disk, &batches).unwrap();
        assert_eq!(opened.records.len(), 2 * kept - 1);
        check_stays_usable(&disk, opened, &batches);
    }
}

#[test]
fn damage_to_a_batch_and_to_its_evidence_is_not_a_torn_write() {
    let (_, image) = small_log();
    let with_marker = changed(&image, SECOND, |file| {
        file[DATA_AT + BLOCK + 200] ^= 1;
        file[SEAL_AT + BLOCK + 6 % 4 * BLOCK + 80] ^= 1;
    });
    assert!(matches!(open_err(&with_marker), OpenError::Corrupt { segment: 2, .. }));

    let batches: Vec<Batch> = (1..=4).map(batch).collect();
    let with_trailer = changed(&log_of(&batches).killed(), FIRST, |file| {
        file[DATA_AT + 2 * BLOCK + 200] ^= 1;
        file[SEAL_AT..].fill(0xaa);
    });
    assert!(matches!(open_err(&with_trailer), OpenError::Corrupt { segment: 1, .. }));
}

#[test]
fn check_of_the_active_segment_covers_its_durable_batches() {
    let (_, image) = small_log();
    let check = |disk: Arc<MemDisk>, durable_end: usize| {
        let mut check = SegmentCheck::begin_until(&*disk, &ID, 2, Some(durable_end as u64))?;
        check.advance(&*disk, &ID, 1 << 20, &mut drop)
    };
    assert!(check(MemDisk::of(image.clone()), DATA_AT + 2 * BLOCK).unwrap());
    let damaged = || changed(&image, SECOND, |file| file[DATA_AT + BLOCK + 200] ^= 1);
    assert!(matches!(check(damaged(), DATA_AT + 2 * BLOCK), Err(OpenError::Corrupt { .. })));
    assert!(check(damaged(), DATA_AT + BLOCK).unwrap(), "a batch that is being written is not checked");
}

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
        let metadata = read_damaged(&*disk, &ID, &mut Contents::default()).unwrap();
        assert_eq!(metadata.as_deref(), Some(&batches[count - 1].metadata[..]), "killed after {budget}");
        kept.insert(count);
        if done {
            break;
        }
    }
    assert_eq!(kept, BTreeSet::from([4, 5]));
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
