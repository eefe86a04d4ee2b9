//! The index of the pages of a part, which is searched in its encoded form.
//!
//! It has the number of pages, five numbers for each page, and then their lower bounds. The five are the page's
//! [`Block`], and the start and the end of its bound. All numbers have 32 bits and are little-endian.

use std::sync::Arc;

use crate::store::volume::Block;

const FIELDS: usize = 5;
const NUMBER_BYTES: usize = size_of::<u32>();

#[derive(Clone, Debug)]
pub(super) struct Pages(pub Arc<[u8]>);

impl Pages {
    /// Encodes each page with a key that is at most its first one, and above those of the page before.
    pub fn encode(pages: &[(&[u8], Block)]) -> Vec<u8> {
        let mut out = Vec::from((pages.len() as u32).to_le_bytes());
        let mut end = (NUMBER_BYTES * (1 + FIELDS * pages.len())) as u32;
        for (lower, Block { offset, bytes, checksum }) in pages {
            let start = end;
            end += lower.len() as u32;
            out.extend([*offset, *bytes, *checksum, start, end].map(u32::to_le_bytes).as_flattened());
        }
        pages.iter().for_each(|(lower, _)| out.extend_from_slice(lower));
        out
    }

    pub fn count(&self) -> usize {
        u32::from_le_bytes(self.0.as_chunks().0[0]) as usize
    }

    pub fn block(&self, page: usize) -> Block {
        let [offset, bytes, checksum, ..] = self.entries()[page].map(u32::from_le_bytes);
        Block { offset, bytes, checksum }
    }

    /// Returns the page to which a key belongs.
    pub fn find(&self, key: &[u8]) -> usize {
        let begun = self.entries().partition_point(|entry| {
            let [.., start, end] = entry.map(u32::from_le_bytes);
            self.0[start as usize..end as usize] <= *key
        });
        begun.saturating_sub(1)
    }

    fn entries(&self) -> &[[[u8; NUMBER_BYTES]; FIELDS]] {
        &self.0.as_chunks().0[1..].as_chunks().0[..self.count()]
    }
}
