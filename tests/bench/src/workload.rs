//! The workload: keys, self-verifying values, and the order of requests.

/// The number of keys in a full run.
pub(crate) const KEYS: u64 = 100_000;
/// The size of a key.
pub(crate) const KEY_BYTES: usize = 32;
/// The size of a value.
pub(crate) const VALUE_BYTES: usize = 256;

const KEY_PREFIX: &[u8; 27] = b"lockstep-bench/000000000000";
const NUMBER_BYTES: usize = 8;
const POOL_BYTES: usize = 1 << 20;

/// Returns the key with this index, which must be below [`KEYS`].
pub(crate) fn key(index: u64) -> [u8; KEY_BYTES] {
    debug_assert!(index < KEYS);
    let mut key = [b'0'; KEY_BYTES];
    key[..KEY_PREFIX.len()].copy_from_slice(KEY_PREFIX);
    let mut rest = index;
    for digit in key[KEY_PREFIX.len()..].iter_mut().rev() {
        *digit = b'0' + (rest % 10) as u8;
        rest /= 10;
    }
    key
}

/// Pseudorandom values. Each starts with a number that determines the rest, so a reader can verify it.
pub(crate) struct Values {
    pool: Vec<u8>,
}

impl Values {
    pub(crate) fn new() -> Self {
        let mut random = Random::new(1);
        let pool = (0..POOL_BYTES / 8).flat_map(|_| random.next().to_le_bytes()).collect();
        Values { pool }
    }

    /// Returns the two parts of a value: its encoded number and its payload.
    pub(crate) fn parts(&self, number: u64) -> ([u8; NUMBER_BYTES], &[u8]) {
        let length = VALUE_BYTES - NUMBER_BYTES;
        let at = (Random::new(number).next() % (POOL_BYTES - length) as u64) as usize;
        (number.to_le_bytes(), &self.pool[at..at + length])
    }

    /// Returns the whole value.
    #[cfg(test)]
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
    fn random_source_reaches_all_keys_and_repeats_no_number() {
        let mut source = Source::random(3, KEYS);
        let all: Vec<Request> = (0..20 * KEYS).map_while(|_| source.next()).collect();
        assert_eq!(all.iter().map(|request| request.key).collect::<BTreeSet<_>>().len() as u64, KEYS);
        assert_eq!(all.iter().map(|request| request.number).collect::<BTreeSet<_>>().len(), all.len());
    }
}
