//! The Bloom filter of a part. A write must know what it replaces, so most lookups are for keys that a table lacks.

const PROBES: u32 = 7;

/// The size of a filter, in bits for each key. A lookup need not know it.
#[derive(Clone, Copy, Debug)]
pub(in crate::store) enum Precision {
    /// About one absent key in 120 passes.
    Usual = 10,
    /// About one in 1,400 passes. A mirror has dozens of runs, and each false hit is a read that nothing has announced.
    High = 16,
}

/// The hash of a key. A client that chooses colliding keys costs one read of a page for each, as any random key may.
#[derive(Clone, Copy, Debug)]
pub(in crate::store) struct KeyHash(u32);

impl KeyHash {
    pub fn of(key: &[u8]) -> Self {
        KeyHash(crc32fast::hash(key))
    }

    /// Returns a number below `count`.
    pub fn slot(self, count: usize) -> usize {
        self.0 as usize % count
    }

    /// Iterates over the byte and the mask of each of the key's bits in a filter of this size.
    fn bits(self, filter_bytes: usize) -> impl Iterator<Item = (usize, u8)> {
        let mixed = u64::from(self.0).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let (first, stride) = ((mixed >> 32) as u32, (mixed >> 11) as u32);
        (0..PROBES).map(move |probe| {
            let bit = (u64::from(first.wrapping_add(stride.wrapping_mul(probe))) * 8 * filter_bytes as u64) >> 32;
            (bit as usize / 8, 1 << (bit % 8))
        })
    }
}

pub(super) fn build(keys: &[KeyHash], precision: Precision) -> Vec<u8> {
    let bytes = (keys.len() * precision as usize).div_ceil(8);
    let mut filter = vec![0; bytes];
    keys.iter().flat_map(|key| key.bits(bytes)).for_each(|(byte, mask)| filter[byte] |= mask);
    filter
}

pub(super) fn may_contain(filter: &[u8], key: KeyHash) -> bool {
    key.bits(filter.len()).all(|(byte, mask)| filter[byte] & mask != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_passes_its_keys_and_few_others() {
        let key = |number: u32| KeyHash::of(format!("transfer/{number:08}").as_bytes());
        for (precision, passed_max) in [(Precision::Usual, 1200), (Precision::High, 120)] {
            let filter = build(&Vec::from_iter((0..2000).map(key)), precision);
            assert!((0..2000).all(|number| may_contain(&filter, key(number))));
            let passed = (2000..102_000).filter(|number| may_contain(&filter, key(*number))).count();
            assert!(passed < passed_max, "{passed}");
        }
    }
}
