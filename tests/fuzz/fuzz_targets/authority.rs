//! Fuzzes the filter that replaces an irregular `:authority`. The first byte selects a chunk size, and the others are
//! HTTP/2 frames.
//!
//! The output must not depend on the chunk size, and must pass a second filter unchanged.
#![no_main]

use lockstep_fuzz::fuzz_target;

#[path = "../../../replica/port/src/authority.rs"]
mod authority;

fuzz_target!(|data: &[u8]| {
    if let Some((size, frames)) = data.split_first() {
        let output = filter(frames, frames.len().max(1));
        assert_eq!(filter(frames, 1 + usize::from(*size)), output, "the chunk size changed the output");
        // A frame whose length has changed may now be incomplete, and is then held back.
        assert!(output.starts_with(&filter(&output, output.len().max(1))), "an irregular authority is left");
    }
});

fn filter(frames: &[u8], chunk_bytes: usize) -> Vec<u8> {
    let mut filter = authority::AuthorityFilter::new(0);
    frames.chunks(chunk_bytes).flat_map(|chunk| filter.replace(chunk).unwrap_or_else(|| chunk.to_vec())).collect()
}
