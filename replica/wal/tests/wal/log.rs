//! Tests of normal operation: appending, reading and reopening.

use bytes::Bytes;
use lockstep_wal::{Disk, MAX_METADATA, OpenError, Options, PrepareError, RECORD_OVERHEAD, Record, Wal};
use proptest::prelude::*;

use crate::common::{
    BLOCK, Batch, DATA_AT, ID, MemDisk, SMALL, TRAILER, batch, log_of, open, open_with, records, sized_batch,
};

#[test]
fn empty_directory_becomes_an_empty_log() {
    let disk = MemDisk::empty();
    let opened = open(&disk).unwrap();
    let recovery = &opened.recovery;
    assert!(recovery.created && recovery.last.is_none() && recovery.metadata.is_none() && recovery.torn_tail.is_none());
    assert_eq!(opened.wal.next_seq().get(), 1);
    drop(opened);
    let opened = open(&disk).unwrap();
    assert!(!opened.recovery.created && opened.records.is_empty());
}

#[test]
fn batches_prepared_ahead_are_recovered_in_order() {
    let batches: Vec<Batch> = (1..=20).map(|number| sized_batch(number, usize::from(number) * 300)).collect();
    let disk = MemDisk::empty();
    let mut opened = open(&disk).unwrap();
    let mut queue = Vec::new();
    for batch in &batches {
        queue.push(opened.wal.prepare(records(batch), Bytes::copy_from_slice(&batch.metadata)).unwrap());
    }
    let reader = opened.wal.reader();
    for ((prepared, locations), batch) in queue.iter().zip(&batches) {
        assert_eq!(prepared.bytes() % BLOCK as u64, 0);
        opened.writer.commit(prepared).unwrap();
        for (location, (_, payload)) in locations.iter().zip(&batch.records) {
            assert_eq!(reader.read(*location).unwrap(), payload);
        }
    }
    let opened = open(&disk).unwrap();
    assert_eq!(opened.assert_prefix(&batches), 20);
    assert!(opened.recovery.segments > 5, "{} segments", opened.recovery.segments);
    assert_eq!(opened.wal.next_seq().get(), 21);
}

#[test]
fn recovered_locations_can_be_read() {
    let disk = log_of(&[batch(1), sized_batch(2, 4000), batch(3), batch(4), batch(5)]);
    let mut found = Vec::new();
    let (wal, _) = Wal::open(disk, ID, SMALL, &mut |record| found.push(record)).unwrap();
    assert_eq!(found.len(), 10);
    for record in found {
        assert_eq!(wal.reader().read(record.location).unwrap(), record.payload);
    }
}

#[test]
fn read_visits_all_records_without_modifying_the_log() {
    let empty = MemDisk::empty();
    assert_eq!(lockstep_wal::read(&*empty, &ID, &mut |_| unreachable!("the disk is empty")).unwrap(), None);
    assert!(empty.files().is_empty(), "reading must not create a log");

    // Tear the last batch. `Wal::open` would zero it.
    let disk = log_of(&[batch(1)]);
    let mut opened = open(&disk).unwrap();
    disk.die_after(3);
    opened.append(&sized_batch(2, 3000)).unwrap_err();
    let disk = MemDisk::of(disk.killed());
    let (before, mut found) = (disk.killed(), Vec::new());
    let metadata = lockstep_wal::read(&*disk, &ID, &mut |record| found.push(record)).unwrap();
    assert_eq!(metadata.as_deref(), Some(&batch(1).metadata[..]));
    assert!(disk.killed() == before, "reading modified the log");

    let mut recovered = Vec::new();
    let (_, recovery) = Wal::open(disk, ID, SMALL, &mut |record| recovered.push(record)).unwrap();
    assert!(recovery.torn_tail.is_some(), "nothing was torn");
    assert_eq!(found, recovered);
}

#[test]
fn largest_batch_fits_and_one_byte_more_does_not() {
    let disk = MemDisk::empty();
    let mut opened = open(&disk).unwrap();
    opened.append(&batch(1)).unwrap();
    let payload = usize::try_from(opened.wal.max_batch_bytes() - RECORD_OVERHEAD).unwrap();
    let record = |len: usize| vec![Record { kind: 1, payload: vec![Bytes::from(vec![7; len])] }];
    let metadata = Bytes::from(vec![8; MAX_METADATA]);

    let error = opened.wal.prepare(record(payload + 1), metadata.clone()).map(|_| ()).unwrap_err();
    let max = opened.wal.max_batch_bytes();
    assert_eq!(error, PrepareError::TooLarge { bytes: max + 1, max });
    assert_eq!(
        error.to_string(),
        "batch of 13681 bytes is too large; a batch has at most 13680 bytes, framing included"
    );
    let error = opened.wal.prepare(Vec::new(), vec![8; MAX_METADATA + 1].into()).map(|_| ()).unwrap_err();
    assert_eq!(error.to_string(), "batch metadata of 2561 bytes is too large; the limit is 2560 bytes");

    // The rejected batches used no sequence number.
    let (prepared, _) = opened.wal.prepare(record(payload), metadata.clone()).unwrap();
    assert_eq!((prepared.seq().get(), prepared.bytes()), (2, 4 * BLOCK as u64));
    opened.writer.commit(&prepared).unwrap();
    let opened = open(&disk).unwrap();
    assert_eq!(opened.records.last().unwrap().2, vec![7; payload]);
    assert_eq!(opened.recovery.metadata, Some(metadata));
}

#[test]
fn batch_without_records_keeps_its_metadata() {
    let disk = log_of(&[batch(1), Batch { records: Vec::new(), metadata: b"only this".to_vec() }]);
    let opened = open(&disk).unwrap();
    assert_eq!(
        (opened.recovery.last.unwrap().get(), opened.recovery.metadata.as_deref()),
        (2, Some(&b"only this"[..]))
    );
}

#[test]
fn uncommitted_batch_leaves_no_trace() {
    let disk = log_of(&[batch(1)]);
    let mut opened = open(&disk).unwrap();
    for number in 2..8 {
        opened.wal.prepare(records(&batch(number)), Bytes::new()).unwrap();
    }
    let mut opened = open(&disk).unwrap();
    assert_eq!(opened.assert_prefix(&[batch(1)]), 1);
    opened.append(&batch(9)).unwrap();
    assert_eq!(open(&disk).unwrap().assert_prefix(&[batch(1), batch(9)]), 2);
}

#[test]
fn segment_size_may_change_between_starts() {
    let disk = log_of(&[batch(1), batch(2)]);
    open(&disk).unwrap().writer.allocate_ahead().unwrap();
    let larger = Options { segment_bytes: (DATA_AT + 16 * BLOCK + TRAILER) as u64 };
    let mut opened = open_with(&disk, ID, larger).unwrap();
    assert_eq!(disk.files().len(), 1, "the spare of the old size is gone");
    let mut written = vec![batch(1), batch(2)];
    for number in 3..13 {
        written.push(sized_batch(number, 6000));
        opened.append(written.last().unwrap()).unwrap();
    }
    let opened = open(&disk).unwrap();
    assert_eq!(opened.assert_prefix(&written), 12);
    assert_eq!(opened.recovery.segments, 3, "one small, two large");
}

#[test]
fn minimum_segment_size_is_tight() {
    for batch in [0, 1, 7024, 7025, 2 << 20, (2 << 20) + 1] {
        let segment_bytes = Options::min_segment_bytes(batch);
        assert!(Options { segment_bytes }.max_batch_bytes() >= batch, "{batch} in {segment_bytes}");
        let less = Options { segment_bytes: segment_bytes - BLOCK as u64 };
        assert!(less.max_batch_bytes() < batch || segment_bytes == 32_768, "{batch} in {segment_bytes}");
        let opened = open_with(&MemDisk::empty(), ID, Options { segment_bytes }).unwrap();
        assert_eq!(opened.wal.max_batch_bytes(), Options { segment_bytes }.max_batch_bytes());
    }
}

#[test]
fn invalid_segment_size_is_refused() {
    for segment_bytes in [0, 4096, 28_672, 40_000, 2 << 30] {
        let error = open_with(&MemDisk::empty(), ID, Options { segment_bytes }).map(|_| ()).unwrap_err();
        assert!(matches!(error, OpenError::SegmentBytes { .. }), "{error}");
    }
}

#[test]
fn other_files_in_the_directory_are_left_alone() {
    use lockstep_wal::Disk;
    let disk = MemDisk::empty();
    for name in ["identity", "wal-1.log", "wal-000000000000.log", "wal-00000000000x.log", "wal-000000000001.log.bak"] {
        disk.replace(name, b"not ours").unwrap();
    }
    open(&disk).unwrap().append(&batch(1)).unwrap();
    assert_eq!(open(&disk).unwrap().assert_prefix(&[batch(1)]), 1);
    assert_eq!(disk.files().len(), 6);
}

#[test]
#[should_panic(expected = "a log has one writer")]
fn second_writer_panics() {
    let opened = open(&MemDisk::empty()).unwrap();
    opened.wal.writer();
}

#[test]
#[should_panic(expected = "batch 2 committed out of sequence, expected 1")]
fn batch_out_of_sequence_panics() {
    let mut opened = open(&MemDisk::empty()).unwrap();
    opened.wal.prepare(Vec::new(), Bytes::new()).unwrap();
    let (second, _) = opened.wal.prepare(Vec::new(), Bytes::new()).unwrap();
    let _ = opened.writer.commit(&second);
}

fn any_batch() -> impl Strategy<Value = Batch> {
    let payload = prop_oneof![
        prop::collection::vec(any::<u8>(), 0..80),
        (any::<u8>(), 0..6000_usize).prop_map(|(byte, len)| vec![byte; len]),
    ];
    let records = prop::collection::vec((any::<u8>(), payload), 0..3);
    let metadata = (any::<u8>(), 0..=MAX_METADATA).prop_map(|(byte, len)| vec![byte; len]);
    (records, metadata).prop_map(|(records, bytes)| Batch { records, metadata: bytes })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn random_batches_survive_reopening(
        steps in prop::collection::vec((any_batch(), 0..4_u8), 1..25)
    ) {
        let disk = MemDisk::empty();
        let mut opened = open(&disk).unwrap();
        let mut written = Vec::new();
        for (batch, then) in steps {
            let locations = opened.append(&batch).unwrap();
            for (location, (_, payload)) in locations.iter().zip(&batch.records) {
                prop_assert_eq!(&opened.wal.reader().read(*location).unwrap(), payload);
            }
            written.push(batch);
            match then {
                0 => {
                    opened = open(&disk).unwrap();
                    prop_assert_eq!(opened.assert_prefix(&written), written.len());
                    prop_assert!(opened.recovery.torn_tail.is_none());
                }
                1 => opened.writer.allocate_ahead().unwrap(),
                _ => {}
            }
        }
        prop_assert_eq!(open(&disk).unwrap().assert_prefix(&written), written.len());
        let lost_power = MemDisk::of(disk.power_cut(|_| false));
        prop_assert_eq!(open(&lost_power).unwrap().assert_prefix(&written), written.len());
    }
}

#[test]
fn intact_log_opens_despite_unreadable_marker_slot() {
    let batches = [batch(1), batch(2)];
    let image = log_of(&batches).killed();
    let (name, file) = image.first_key_value().unwrap();
    let blocks = file.len() / 4096;
    // The four sync marker slots.
    for block in blocks - 4..blocks {
        let disk = MemDisk::of(image.clone());
        // A second, readable file shows that the device as a whole works.
        disk.replace("identity", b"mine").unwrap();
        disk.make_unreadable(name, block);
        assert_eq!(open(&disk).unwrap().assert_prefix(&batches), 2, "block {block} of {blocks}");
    }
}
