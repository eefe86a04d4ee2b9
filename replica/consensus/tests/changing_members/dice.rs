//! The source of random choices: a seed, or the input of a fuzzer.

use std::collections::VecDeque;

/// Takes choices from the `chosen` bytes while any remain, and then from SplitMix64.
#[derive(Default)]
pub struct Dice {
    pub(super) seed: u64,
    pub(super) chosen: VecDeque<u8>,
}

impl Dice {
    /// Returns a number below `bound`, which must be positive.
    pub fn below(&mut self, bound: u64) -> u64 {
        if !self.chosen.is_empty() {
            let bytes = (u64::BITS - (bound - 1).leading_zeros()).div_ceil(8);
            let number = (0..bytes).fold(0, |number, _| number << 8 | u64::from(self.chosen.pop_front().unwrap_or(0)));
            return number % bound;
        }
        self.seed = self.seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut word = self.seed;
        word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (word ^ (word >> 31)) % bound
    }

    pub(super) fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    pub(super) fn pick<T: Copy>(&mut self, of: &[T]) -> Option<T> {
        if of.is_empty() { None } else { Some(of[self.below(of.len() as u64) as usize]) }
    }
}
