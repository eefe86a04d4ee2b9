//! Fuzzes log recovery on a faulty disk. The input describes faults in the sectors of a valid log.
//!
//! - The log is either refused, or yields complete batches as they were written, without gaps, starting from its lowest
//!   segment. It can then be appended to and reopened.
//! - An undamaged log yields all batches.
//! - A single fault never loses the log's tail silently, and discarding the damaged part keeps the earlier segments.
#![no_main]

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use lockstep_fuzz::fuzz_target;
use lockstep_wal::{BatchSeq, OpenError, RecoveredRecord, read_damaged, truncate_at};

#[path = "../../../replica/wal/tests/wal/common.rs"]
mod common;

use common::{Batch, ID, Image, MemDisk, SECTOR, log_of, open, sized_batch};

/// The input bytes that describe one fault.
const FAULT_BYTES: usize = 5;

/// A log of several segments whose last batch has its identifier written.
struct Written {
    image: Image,
    batches: Vec<Batch>,
    /// The segment of each batch, by batch number.
    segments: BTreeMap<u64, u64>,
}

impl Written {
    /// Returns the number of batches in the segments below `segment`.
    fn below(&self, segment: u64) -> u64 {
        self.segments.values().filter(|of_batch| **of_batch < segment).count() as u64
    }
}

static WRITTEN: LazyLock<Written> = LazyLock::new(|| {
    let sizes = [40, 5_000, 40, 700, 9_000, 40, 40, 600, 40];
    let batches: Vec<Batch> = (1..).zip(sizes).map(|(number, bytes)| sized_batch(number, bytes)).collect();
    let disk = log_of(&batches);
    let mut segments = BTreeMap::new();
    let mut place = |record: RecoveredRecord| _ = segments.insert(record.seq.get(), record.location.segment());
    lockstep_wal::read(&*disk, &ID, &mut place).expect("an undamaged log is readable");
    Written { image: disk.killed(), batches, segments }
});

fuzz_target!(|data: &[u8]| {
    // The checks are strictest for a single fault, and few inputs are that short.
    if data.len() >= 2 * FAULT_BYTES {
        check(&WRITTEN, &data[..FAULT_BYTES]);
    }
    check(&WRITTEN, data);
});

fn check(written: &Written, faults: &[u8]) {
    let image = damaged(written.image.clone(), faults);
    let (is_intact, is_single) = (image == written.image, faults.len() < 2 * FAULT_BYTES);
    let disk = MemDisk::of(image);
    let mut check_record = |record: RecoveredRecord| {
        let batch = usize::try_from(record.seq.get() - 1).ok().and_then(|index| written.batches.get(index));
        let was_written = batch.is_some_and(|batch| batch.records.contains(&(record.kind, record.payload.to_vec())));
        assert!(was_written, "reading past the damage invents a record");
    };
    let metadata = read_damaged(&*disk, &ID, &mut &mut check_record).ok().flatten();
    if is_intact || is_single && metadata.is_some() {
        assert_eq!(
            metadata.as_deref(),
            written.batches.last().map(|last| &last.metadata[..]),
            "not the last batch's metadata"
        );
    }
    let (opened, kept) = match open(&disk) {
        Err(error) if is_intact => panic!("a log without damage is refused: {error}"),
        Err(OpenError::Corrupt { segment, offset, .. }) if truncate_at(&*disk, &ID, segment, offset).is_ok() => {
            (open(&disk), written.below(segment))
        }
        opened => (opened, written.batches.len() as u64),
    };
    let Ok(mut opened) = opened else { return };

    // The log cannot distinguish lost leading segments from compacted ones. It reports where it starts, and its caller
    // decides.
    let cut = written.below(opened.recovery.first_segment);
    let last = opened.recovery.last.map_or(0, BatchSeq::get);
    let records = |seq: u64| {
        let batch = &written.batches[usize::try_from(seq).expect("few") - 1];
        batch.records.iter().map(move |(kind, payload)| (seq, *kind, payload.clone()))
    };
    let expected: Vec<_> = (cut + 1..=last).flat_map(records).collect();
    assert!(opened.records == expected, "expected the complete batches above {cut} and up to {last}");
    assert!(cut == 0 || !is_intact, "a log without damage lost its first batches");
    // Two faults can destroy both a batch and its identifier, which looks like a crash before the sync.
    assert!(last >= kept || !(is_intact || is_single), "the log silently ends at batch {last} instead of {kept}");

    let next = sized_batch(99, 40);
    let seq = opened.wal.next_seq().get();
    opened.append(&next).expect("the disk is fine now");
    opened.records.extend(next.records.into_iter().map(|(kind, payload)| (seq, kind, payload)));
    let again = open(&disk).unwrap_or_else(|error| panic!("failed to reopen the log: {error}"));
    assert!(again.records == opened.records, "a record was lost or reappeared");
}

/// Applies the faults in `data` to the files.
fn damaged(mut image: Image, data: &[u8]) -> Image {
    let names: Vec<String> = image.keys().cloned().collect();
    for fault in data.as_chunks::<FAULT_BYTES>().0 {
        let [what, file, sector, other, value] = [0, 1, 2, 3, 4].map(|at| usize::from(fault[at]));
        let name = &names[file % names.len()];
        let from = image.get(&names[other % names.len()]).cloned().unwrap_or_default();
        let Some(file) = image.get_mut(name) else { continue };
        let file = Arc::make_mut(file);
        let at = sector * SECTOR;
        let sectors = at.min(file.len())..(at + (1 + value % 8) * SECTOR).min(file.len());
        match what % 6 {
            // Flip bits in one byte.
            0 => file.get_mut(at + 2 * other).into_iter().for_each(|byte| *byte ^= value as u8),
            // Lose a write.
            1 => file[sectors].fill(0),
            // Misdirect a read or write to the same offset of another file.
            2 if sectors.end <= from.len() => file[sectors.clone()].copy_from_slice(&from[sectors]),
            // Misdirect a write to another offset.
            3 => {
                let to = (other * SECTOR).min(file.len() - sectors.len());
                file.copy_within(sectors, to);
            }
            4 => file.truncate(at),
            5 if value == 0 => drop(image.remove(name)),
            _ => {}
        }
    }
    image
}
