//! Compares a store that spills with one that stays in memory, and lets its files fail.

use std::ops::Bound::{Excluded, Included, Unbounded};

use proptest::prelude::*;

use super::*;

#[derive(Clone, Debug)]
enum Step {
    /// The first key, the number of keys, and the distance between them.
    Put(u16, u8, usize),
    Delete(u16, u8, usize),
    RollBack,
    Restart,
    Freeze,
    Seal,
    Flush,
    Write(usize),
    Apply(usize),
}

/// Returns keys of several lengths, of which some are prefixes of others. The first is empty.
fn key(number: u16) -> Vec<u8> {
    if number == 0 {
        Vec::new()
    } else {
        [&[number.div_ceil(4) as u8][..], &[0, 0xff, 0][..number as usize % 4]].concat()
    }
}

fn step() -> impl Strategy<Value = Step> {
    let level = || prop::sample::select(&[0, 1, 2, COMPACTION_LEVELS][..]);
    let stride = || prop::sample::select(&[1, 1, 2, 17][..]);
    prop_oneof![
        6 => (0..300_u16, 1..60_u8, stride()).prop_map(|(first, count, stride)| Step::Put(first, count, stride)),
        6 => (0..300_u16, 1..90_u8, stride()).prop_map(|(first, count, stride)| Step::Delete(first, count, stride)),
        2 => Just(Step::RollBack),
        1 => Just(Step::Restart),
        1 => Just(Step::Freeze),
        1 => Just(Step::Seal),
        8 => Just(Step::Flush),
        2 => level().prop_map(Step::Write),
        2 => level().prop_map(Step::Apply),
    ]
}

fn listed<'a>(entries: impl Iterator<Item = (Key<'a>, Stored<'a>)>) -> Vec<(Vec<u8>, Vec<u8>)> {
    entries.map(|(key, value)| (key.to_vec(), value.to_vec())).collect()
}

fn compare(actual: &Store, expected: &Store, [low, high]: [&[u8]; 2]) {
    assert_eq!((actual.len(), actual.bytes(), actual.writes()), (expected.len(), expected.bytes(), expected.writes()));
    assert!(actual.uncommitted().eq(expected.uncommitted()));
    assert_eq!([actual.get(low), actual.get(high)], [expected.get(low), expected.get(high)]);
    for (start, end) in [(Included(low), Excluded(high)), (Excluded(low), Included(high)), (Unbounded, Unbounded)] {
        assert_eq!(listed(actual.range(start, end)), listed(expected.range(start, end)));
    }
    for end in [Some(high), None] {
        assert_eq!(listed(actual.range_back(low, end)), listed(expected.range_back(low, end)));
    }
    assert_eq!(listed(actual.under(low)), listed(expected.under(low)));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn layers_change_no_result(
        steps in prop::collection::vec((step(), 0..300_u16, 0..300_u16), 0..150),
        cache in prop::sample::select(&[0, 2000, 1 << 20][..]),
    ) {
        let (mut actual, mut expected, mut frozen) = (Spilling::new(cache), Store::default(), Vec::new());
        for (index, (step, low, high)) in steps.into_iter().enumerate() {
            for store in [&mut actual.store, &mut expected] {
                let keys = |first, count, stride| (first..first + u16::from(count)).step_by(stride).map(key);
                let value = vec![7; index % 50];
                match step {
                    Step::Put(first, count, stride) => {
                        keys(first, count, stride).for_each(|key| store.put(&key, &value));
                    }
                    Step::Delete(first, count, stride) => {
                        keys(first, count, stride).for_each(|key| _ = store.delete(&key));
                    }
                    Step::RollBack => store.roll_back(),
                    _ => store.commit(),
                }
            }
            match step {
                Step::Freeze => frozen.push((actual.store.freeze(), listed(expected.iter()))),
                Step::Seal => actual.store.seal(&actual.volume),
                Step::Flush => actual.flush(),
                Step::Restart => actual.restart(),
                Step::Write(level) => actual.write_table(level),
                Step::Apply(level) => actual.apply_table(level),
                Step::Put(..) | Step::Delete(..) | Step::RollBack => {}
            }
            compare(&actual.store, &expected, [&key(low), &key(high)]);
        }
        assert!((0..400).map(key).all(|key| actual.store.get(&key) == expected.get(&key)));
        for (frozen, expected) in frozen {
            assert_eq!(listed(frozen.range(Unbounded, Unbounded)), expected);
        }
    }
}

/// Returns a store that has a base and a run.
fn filled(keys: u16) -> Spilling {
    let mut spilling = Spilling::new(0);
    (0..keys).for_each(|number| spilling.store.put(&number.to_be_bytes(), b"old"));
    spilling.rebase();
    (0..keys).step_by(3).for_each(|number| spilling.store.put(&number.to_be_bytes(), b"new"));
    spilling.flush();
    spilling
}

#[test]
fn no_flipped_bit_and_no_misplaced_file_becomes_a_result() {
    let Spilling { store, memory, volume, .. } = filled(40);
    let read = || {
        // A copy of the layers remembers no lookups.
        let mut store = store.share();
        store.entries.layers_mut();
        let get = |number: u16| store.get(&number.to_be_bytes()).map(|value| value.to_vec());
        (listed(store.iter()), Vec::from_iter((0..40).map(get)))
    };
    let (expected, intact) = (read(), memory.files.lock().unwrap().clone());
    for (file, contents) in &intact {
        // No reader needs the kind of a chunk.
        let flipped = (usize::from(matches!(file, FileId::Chunk(_)))..contents.len()).map(|position| {
            let mut contents = contents.clone();
            contents[position] ^= 1 << (position % 8);
            contents
        });
        for damaged in flipped.chain(intact.values().filter(|other| *other != contents).cloned()).chain([Vec::new()]) {
            memory.files.lock().unwrap().insert(*file, damaged);
            assert_eq!(try_reading(read).unwrap_err().file, *file);
            assert_eq!(volume.take_events().unwrap().faults[0].file, *file);
        }
        memory.files.lock().unwrap().insert(*file, contents.clone());
    }
    assert_eq!(read(), expected);
}

#[test]
fn snapshot_releases_the_runs_once_no_copy_reads_them() {
    let mut spilling = filled(300);
    let (before, frozen) =
        (Vec::from_iter(spilling.memory.files.lock().unwrap().keys().copied()), spilling.store.freeze());
    spilling.rebase();
    assert!(before.iter().all(|file| spilling.volume.is_in_use(*file) && !spilling.store.reads_from(*file)));
    drop(frozen);
    assert!(!before.iter().any(|file| spilling.volume.is_in_use(*file)));
}

#[test]
fn cached_page_does_not_stand_in_for_a_longer_one() {
    let file = Spilling::new(1000).volume.open(FileId::Pack(0));
    file.write(b"page").unwrap();
    for contents in [&b"pa"[..], b"page"] {
        assert_eq!(*file.page(volume::Block::of(0, contents)), *contents);
    }
}

#[test]
fn call_holds_no_value_that_it_deletes_or_gives_back() {
    let mut spilling = Spilling::new(0);
    (0..50).for_each(|number| spilling.store.put(&[number], &[number; 10_000]));
    spilling.flush();
    let store = &mut spilling.store;
    (0..50)
        .for_each(|number| if number % 2 == 0 { assert!(store.delete(&[number])) } else { store.put(&[number], &[]) });
    assert!(store.undo.iter().all(|(_, replaced)| matches!(replaced, Replaced::Below(_))));
    assert!(store.uncommitted().all(|(key, before)| **before.unwrap() == [key[0]; 10_000]));
    store.roll_back();
    assert_eq!((store.recent_bytes(), store.len(), store.iter().count()), (0, 50, 50));
}

#[test]
fn store_announces_the_pages_that_are_not_in_memory() {
    // The smaller store fits into the cache, but that is empty after a restart.
    for keys in [10, 200] {
        let mut spilling = Spilling::new(2_000);
        (0..keys).for_each(|number| spilling.store.put(&[number], &[number; 100]));
        spilling.flush();
        spilling.store.put(&[1], &[]);
        assert!(spilling.store.get(&[2]).is_some());
        spilling.store.prefetch([0, 1, 2, 3, 4, 250].chunks(1));
        assert_eq!(spilling.memory.announced.load(Relaxed), 2);
        assert!([3, 4].iter().all(|key| spilling.store.get(&[*key]).is_some_and(|value| value[0] == *key)));
    }
}
