//! The workload: keys, self-verifying values, and the order of requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};

/// The usual number of keys.
pub(crate) const KEYS: u64 = 100_000;
/// The largest number of keys.
pub(crate) const KEYS_MAX: u64 = 1_000_000_000;
/// The usual and largest size of a key.
pub(crate) const KEY_BYTES: usize = 32;
/// The usual size of a value.
pub(crate) const VALUE_BYTES: usize = 256;

/// The start of every key of the usual size.
pub(crate) const KEY_PREFIX: &[u8] = b"lockstep-bench/";
const NUMBER_BYTES: usize = 8;
const POOL_BYTES: usize = 1 << 20;
/// A prime above [`KEYS_MAX`]. Its multiples visit every key once before they repeat one.
const STRIDE: u64 = 2_654_435_761;

/// Returns the key of the usual size with this index, which must be below [`KEYS_MAX`].
pub(crate) fn key(index: u64) -> [u8; KEY_BYTES] {
    debug_assert!(index < KEYS_MAX);
    let mut key = [b'0'; KEY_BYTES];
    key[..KEY_PREFIX.len()].copy_from_slice(KEY_PREFIX);
    let mut rest = index;
    for digit in key.iter_mut().rev().take(KEYS_MAX.ilog10() as usize) {
        *digit = b'0' + (rest % 10) as u8;
        rest /= 10;
    }
    key
}

/// Keys and pseudorandom values of fixed sizes. A value starts with a number that determines the rest, so a reader can
/// verify it.
pub(crate) struct Values {
    pool: Vec<u8>,
    pub(crate) key_bytes: usize,
    pub(crate) value_bytes: usize,
}

impl Values {
    /// Returns keys and values of the usual sizes.
    pub(crate) fn new() -> Self {
        Values::sized(KEY_BYTES, VALUE_BYTES)
    }

    pub(crate) fn sized(key_bytes: usize, value_bytes: usize) -> Self {
        assert!((KEYS_MAX.ilog10() as usize..=KEY_BYTES).contains(&key_bytes), "a key holds its index");
        assert!((NUMBER_BYTES..POOL_BYTES).contains(&value_bytes), "a value holds its number");
        let mut random = Random::new(1);
        let pool = (0..POOL_BYTES / 8).flat_map(|_| random.next().to_le_bytes()).collect();
        Values { pool, key_bytes, value_bytes }
    }

    /// Appends the key with this index. A short key is the end of the usual one.
    pub(crate) fn put_key(&self, out: &mut Vec<u8>, index: u64) {
        out.extend_from_slice(&key(index)[KEY_BYTES - self.key_bytes..]);
    }

    pub(crate) fn key(&self, index: u64) -> Vec<u8> {
        let mut key = Vec::with_capacity(self.key_bytes);
        self.put_key(&mut key, index);
        key
    }

    /// Returns the two parts of a value: its encoded number and its payload.
    pub(crate) fn parts(&self, number: u64) -> ([u8; NUMBER_BYTES], &[u8]) {
        let length = self.value_bytes - NUMBER_BYTES;
        let at = (Random::new(number).next() % (POOL_BYTES - length) as u64) as usize;
        (number.to_le_bytes(), &self.pool[at..at + length])
    }

    /// Returns the whole value.
    pub(crate) fn value(&self, number: u64) -> Vec<u8> {
        let (number, rest) = self.parts(number);
        [&number[..], rest].concat()
    }

    /// Returns the number of `value`, or `None` if it is not a generated value.
    pub(crate) fn number(&self, value: &[u8]) -> Option<u64> {
        let (number, rest) = value.split_first_chunk()?;
        let number = u64::from_le_bytes(*number);
        (rest == self.parts(number).1).then_some(number)
    }
}

/// The parameters of one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Request {
    /// The key's index.
    pub(crate) key: u64,
    /// The number of the value to write. Reads ignore it.
    pub(crate) number: u64,
}

/// The requests of one run, in order.
pub(crate) enum Source {
    /// Each key once, in order. A value's number is its key's index.
    Each { next: u64, keys: u64 },
    /// An endless sequence of random keys.
    Random { random: Random, number: u64, keys: u64 },
    /// An endless sequence that scatters over the keys but repeats none early, so concurrent updates do not conflict.
    Updates { number: u64, revisions: Arc<Revisions> },
}

/// What a client of etcd's API knows about the keys that it updates.
pub(crate) struct Revisions {
    /// The `mod_revision` of each key.
    pub(crate) of_keys: Vec<AtomicI64>,
    /// The number of transactions whose comparison failed.
    pub(crate) conflicts: AtomicU64,
}

impl Revisions {
    pub(crate) fn new(of_keys: impl IntoIterator<Item = i64>) -> Self {
        Revisions { of_keys: of_keys.into_iter().map(AtomicI64::new).collect(), conflicts: AtomicU64::new(0) }
    }

    pub(crate) fn of(&self, key: u64) -> i64 {
        self.of_keys[key as usize].load(Relaxed)
    }

    /// Records the outcome of a transaction, and the key's revision after it.
    pub(crate) fn record(&self, key: u64, revision: i64, succeeded: bool) {
        self.of_keys[key as usize].fetch_max(revision, Relaxed);
        self.conflicts.fetch_add(u64::from(!succeeded), Relaxed);
    }
}

impl Source {
    /// Returns a source that visits each of the first `keys` keys once.
    pub(crate) fn each(keys: u64) -> Self {
        Source::Each { next: 0, keys }
    }

    /// Returns a source that picks randomly among the first `keys` keys.
    pub(crate) fn random(seed: u64, keys: u64) -> Self {
        // Each seed has its own range of value numbers, so runs never write the same value.
        Source::Random { random: Random::new(seed), number: (seed + 1) << 32, keys }
    }

    /// Returns a source that updates the keys with these revisions.
    pub(crate) fn updates(seed: u64, revisions: Arc<Revisions>) -> Self {
        Source::Updates { number: (seed + 1) << 32, revisions }
    }

    /// Returns the revisions of a source of updates.
    pub(crate) fn revisions(&self) -> &Revisions {
        let Source::Updates { revisions, .. } = self else { panic!("transactions need a source of updates") };
        revisions
    }

    /// Returns the next request, unless the source is exhausted.
    pub(crate) fn next(&mut self) -> Option<Request> {
        match self {
            Source::Each { next, keys } if next == keys => None,
            Source::Each { next, .. } => {
                let key = *next;
                *next += 1;
                Some(Request { key, number: key })
            }
            Source::Random { random, number, keys } => {
                *number += 1;
                Some(Request { key: random.next() % *keys, number: *number })
            }
            Source::Updates { number, revisions } => {
                *number += 1;
                let keys = revisions.of_keys.len() as u64;
                Some(Request { key: *number % keys * STRIDE % keys, number: *number })
            }
        }
    }
}

/// SplitMix64: fast, and random enough for keys.
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Random(seed)
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn keys_of_all_indices_differ() {
        assert_eq!(&key(0), b"lockstep-bench/00000000000000000");
        assert_eq!(&key(99_999), b"lockstep-bench/00000000000099999");
        assert_eq!(Values::sized(16, 8).key(KEYS_MAX - 1), b"0000000999999999");
        assert_eq!((0..KEYS).map(key).collect::<BTreeSet<_>>().len() as u64, KEYS);
    }

    #[test]
    fn only_an_intact_value_has_a_number() {
        let values = Values::new();
        let value = values.value(7);
        assert_eq!(value.len(), VALUE_BYTES);
        assert_eq!(values.number(&value), Some(7));
        for at in 0..VALUE_BYTES {
            let mut wrong = value.clone();
            wrong[at] ^= 1;
            assert_eq!(values.number(&wrong), None, "byte {at}");
        }
        assert_eq!(values.number(&value[1..]), None);
        assert_eq!(values.number(b"short"), None);
    }

    #[test]
    fn sequential_source_visits_each_key_once() {
        let mut source = Source::each(KEYS);
        let all: Vec<Request> = std::iter::from_fn(|| source.next()).collect();
        assert_eq!(all.len() as u64, KEYS);
        assert!(all.iter().zip(0..).all(|(request, index)| *request == Request { key: index, number: index }));
    }

    #[test]
    fn updates_visit_every_key_before_they_repeat_one() {
        let mut source = Source::updates(3, Arc::new(Revisions::new([0; 1000])));
        let keys: BTreeSet<u64> = (0..1000).map_while(|_| source.next()).map(|request| request.key).collect();
        assert_eq!(keys, (0..1000).collect());
    }

    #[test]
    fn random_source_reaches_all_keys_and_repeats_no_number() {
        let mut source = Source::random(3, KEYS);
        let all: Vec<Request> = (0..20 * KEYS).map_while(|_| source.next()).collect();
        assert_eq!(all.iter().map(|request| request.key).collect::<BTreeSet<_>>().len() as u64, KEYS);
        assert_eq!(all.iter().map(|request| request.number).collect::<BTreeSet<_>>().len(), all.len());
    }
}
