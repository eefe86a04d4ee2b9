//! The log of a disk that lies: bytes say what becomes of the sectors of a valid log. It is refused, or brings back whole batches as they
//! were written, from the first of its lowest segment on and without a gap; then it can be written to and opened again. Without damage it
//! has all. Damage in one place never costs its end in silence, and letting go of that damage keeps the segments below.
#![no_main]

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use lockstep_fuzz::fuzz_target;
use lockstep_wal::{BatchSeq, OpenError, RecoveredRecord, last_note, let_go};

#[path = "../../../replica/wal/tests/common/mod.rs"]
mod common;

use common::{Batch, ID, Image, MemDisk, SECTOR, log_of, open, sized_batch};

/// Bytes that say one deed.
const DEED: usize = 5;

/// A log of several segments, whose last batch has its identifier.
struct Written {
    image: Image,
    batches: Vec<Batch>,
    /// The segment of each batch, by its number.
    segments: BTreeMap<u64, u64>,
}

impl Written {
    /// How many batches lie in the segments below this one.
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
    lockstep_wal::read(&*disk, &ID, &mut place).expect("it was just written");
    Written { image: disk.killed(), batches, segments }
});

fuzz_target!(|data: &[u8]| {
    // Most is demanded after one deed, and few inputs are as short as that.
    if data.len() >= 2 * DEED {
        check(&WRITTEN, &data[..DEED]);
    }
    check(&WRITTEN, data);
});

fn check(written: &Written, deeds: &[u8]) {
    let image = damaged(written.image.clone(), deeds);
    let (is_whole, is_single) = (image == written.image, deeds.len() < 2 * DEED);
    let disk = MemDisk::of(image);
    let note = last_note(&*disk, &ID).ok().flatten();
    if is_whole || is_single && note.is_some() {
        assert_eq!(note.as_deref(), written.batches.last().map(|last| &last.note[..]), "it is not the last note");
    }
    let (opened, kept) = match open(&disk) {
        Err(error) if is_whole => panic!("a log without damage is refused: {error}"),
        Err(OpenError::Faulty { segment, offset, .. }) if let_go(&*disk, &ID, segment, offset).is_ok() => {
            (open(&disk), written.below(segment))
        }
        opened => (opened, written.batches.len() as u64),
    };
    let Ok(mut opened) = opened else { return };

    // A log cannot tell lost segments at its beginning from cut ones: it says where it begins, and its caller judges.
    let cut = written.below(opened.recovery.first_segment);
    let last = opened.recovery.last.map_or(0, BatchSeq::get);
    let records = |seq: u64| {
        let batch = &written.batches[usize::try_from(seq).expect("few") - 1];
        batch.records.iter().map(move |(kind, payload)| (seq, *kind, payload.clone()))
    };
    let expected: Vec<_> = (cut + 1..=last).flat_map(records).collect();
    assert!(opened.records == expected, "these are not the batches above {cut} and up to {last}, each of them whole");
    assert!(cut == 0 || !is_whole, "a log without damage lost its beginning");
    // Two deeds may take a batch and its identifier, which is what a crash before its sync leaves.
    assert!(last >= kept || !(is_whole || is_single), "it ends with batch {last} and says nothing, not with {kept}");

    let next = sized_batch(99, 40);
    let seq = opened.wal.next_seq().get();
    opened.append(&next).expect("the disk is fine now");
    opened.records.extend(next.records.into_iter().map(|(kind, payload)| (seq, kind, payload)));
    let again = open(&disk).unwrap_or_else(|error| panic!("what was opened and written to is refused: {error}"));
    assert!(again.records == opened.records, "a record was lost or came up again");
}

/// Does to the files what the bytes say.
fn damaged(mut image: Image, data: &[u8]) -> Image {
    let names: Vec<String> = image.keys().cloned().collect();
    for deed in data.chunks_exact(DEED) {
        let [what, file, sector, other, value] = [0, 1, 2, 3, 4].map(|at| usize::from(deed[at]));
        let name = &names[file % names.len()];
        let from = image.get(&names[other % names.len()]).cloned().unwrap_or_default();
        let Some(file) = image.get_mut(name) else { continue };
        let file = Arc::make_mut(file);
        let at = sector * SECTOR;
        let sectors = at.min(file.len())..(at + (1 + value % 8) * SECTOR).min(file.len());
        match what % 6 {
            // A bit, or a byte.
            0 => file.get_mut(at + 2 * other).into_iter().for_each(|byte| *byte ^= value as u8),
            // Never written.
            1 => file[sectors].fill(0),
            // Written to the same place of another file, or read from there.
            2 if sectors.end <= from.len() => file[sectors.clone()].copy_from_slice(&from[sectors]),
            // Written to another place.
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
