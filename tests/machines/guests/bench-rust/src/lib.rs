//! The benchmark's guest: one get and one put for each request.
//!
//! A request is an 8-byte key and a value. The machine stores a little-endian 8-byte count of the key's writes before
//! the value, and replies with the count. A query returns what is stored under a key. The other languages do the same.

use lockstep::{Context, Machine, Result};

pub struct Bench;
lockstep::export!(Bench);

impl Machine for Bench {
    fn apply(context: &mut Context, request: &[u8]) -> Result<Vec<u8>> {
        let (key, value) = request.split_at_checked(8).ok_or("the request has no key")?;
        let old = context.get(key).and_then(|old| old.first_chunk().copied()).unwrap_or_default();
        let count = (u64::from_le_bytes(old) + 1).to_le_bytes();
        context.put(key, [&count, value].concat());
        Ok(count.to_vec())
    }

    fn query(context: &Context, key: &[u8]) -> Result<Vec<u8>> {
        Ok(context.get(key).unwrap_or_default())
    }
}
