//! Tests of the correction of flipped bits in a damaged batch.

use std::sync::Arc;

use lockstep_wal::{BatchPlace, CORRECTED_PAYLOAD_MAX, Gap, Loss, Options, RecoveredRecord, Replay, read_damaged};

use crate::common::{
    BLOCK, Batch, DATA_AT, ID, Image, MemDisk, SMALL, TRAILER, batch, changed, log_of, open, open_with, sized_batch,
};

const SEGMENT: &str = "wal-000000000001.log";

#[derive(Default)]
struct Damage {
    places: Vec<BatchPlace>,
    has_loss: bool,
}

impl Replay for Damage {
    fn record(&mut self, _: RecoveredRecord) {}

    fn gap(&mut self, gap: Gap) {
        self.has_loss |= gap.loss != Loss::Nothing;
    }

    fn damaged_batch(&mut self, place: BatchPlace) {
        self.places.push(place);
    }
}

fn damage_of(disk: &MemDisk) -> Damage {
    let mut damage = Damage::default();
    read_damaged(disk, &ID, &mut damage).unwrap();
    damage
}

fn correct(disk: &MemDisk) -> bool {
    damage_of(disk).places.iter().any(|place| place.correct(disk, &ID).unwrap())
}

fn durable(disk: &Arc<MemDisk>) -> Image {
    disk.power_cut(|_| false)
}

fn value_at(image: &Image, byte: u8) -> usize {
    image[SEGMENT].windows(40).position(|window| window == [byte; 40]).unwrap()
}

#[test]
fn no_flipped_bit_in_a_small_batch_costs_a_record() {
    let batches: Vec<Batch> = (1..=3).map(batch).collect();
    let image = log_of(&batches).killed();
    let mut corrected = 0;
    for start in [DATA_AT + BLOCK, DATA_AT + 2 * BLOCK] {
        let len = image[SEGMENT][start..][..BLOCK].iter().rposition(|byte| *byte != 0).unwrap() + 1;
        for at in start..start + len {
            let disk = changed(&image, SEGMENT, |file| file[at] ^= 1 << (at % 8));
            if correct(&disk) {
                assert!(durable(&disk) == image, "byte {at}");
                corrected += 1;
            }
            assert!(!damage_of(&disk).has_loss, "byte {at}");
        }
    }
    assert_eq!(corrected, 2 * (2 * 45 + 40 + 4), "two frames without their padding, and two payloads, in each batch");
}

#[test]
fn each_record_may_have_a_flipped_bit() {
    let batches = [batch(1), Batch { records: vec![(1, vec![7; 40]), (1, vec![8; 40])], ..batch(2) }];
    let image = log_of(&batches).killed();
    let disk = changed(&image, SEGMENT, |file| {
        file[value_at(&image, 7) - 8] ^= 1;
        file[value_at(&image, 8) + 5] ^= 1;
    });
    assert!(correct(&disk));
    assert_eq!(open(&disk).unwrap().assert_prefix(&batches), 2);
}

#[test]
fn batch_with_other_damage_is_left_as_it_is() {
    let image = log_of(&[batch(1), batch(7)]).killed();
    let value = value_at(&image, 7);
    let metadata = DATA_AT + BLOCK + 144;
    for other in [value + 1, metadata] {
        let disk = changed(&image, SEGMENT, |file| {
            file[value] ^= 1;
            file[other] ^= 1;
        });
        let damaged = disk.killed();
        assert!(!correct(&disk));
        assert!(disk.killed() == damaged);
    }
}

#[test]
fn only_the_frame_of_a_large_record_is_corrected() {
    let options = Options { segment_bytes: SMALL.segment_bytes + (2 * TRAILER) as u64 };
    for (len, is_payload_corrected) in [(CORRECTED_PAYLOAD_MAX, true), (CORRECTED_PAYLOAD_MAX + 1, false)] {
        let disk = MemDisk::empty();
        open_with(&disk, ID, options).unwrap().append(&sized_batch(7, len)).unwrap();
        let image = disk.killed();
        let value = value_at(&image, 7);
        assert!(correct(&changed(&image, SEGMENT, |file| file[value - 8] ^= 2)));
        assert_eq!(correct(&changed(&image, SEGMENT, |file| file[value] ^= 2)), is_payload_corrected);
    }
}
