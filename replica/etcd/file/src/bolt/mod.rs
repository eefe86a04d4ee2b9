//! Version 2 of bbolt's file format, as little-endian machines write it.
//!
//! A file consists of pages. The first two each hold a [`Meta`], which names the root of a B+ tree. The entries of that
//! tree are the *buckets*, each of which is a tree of keys and values. A *node* of a tree fills one or more consecutive
//! pages with a header, a table of elements, and then the keys and values of the elements in their order.
//!
//! | Structure | Fields, with their sizes |
//! |---|---|
//! | Header | page number (8), kind (2), number of elements (2), number of further pages (4) |
//! | Element of a branch | distance from the element to its key (4), size of the key (4), page of the child (8) |
//! | Element of a leaf | flags (4), distance to the key (4), size of the key (4), size of the value (4) |
//! | Value of a bucket | page of the root (8), a counter (8), and then the only leaf if that page is 0 |

mod read;
mod write;

pub(crate) use read::{Database, Entry};
pub(crate) use write::Writer;

const HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
const BUCKET_BYTES: usize = 16;

/// The kinds of pages.
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;
/// The flag of a leaf's element whose value is a bucket.
const IS_BUCKET: u32 = 1;

/// The magic number and the version.
const SIGNATURE: [u8; 8] = [0xed, 0xda, 0x0c, 0xed, 2, 0, 0, 0];
/// The number of pages at the start of a file that hold a [`Meta`].
const META_PAGES: u64 = 2;

/// The state of a database after a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Meta {
    page_bytes: u32,
    root: u64,
    pages: u64,
    transaction: u64,
}

impl Meta {
    /// The size of the encoding, which follows a header.
    const BYTES: usize = 64;

    fn encode(self) -> Vec<u8> {
        let counter = 0;
        // Without a list of free pages, bbolt derives one. That is how etcd uses it.
        let free_list = u64::MAX;
        let numbers = [self.page_bytes.into(), self.root, counter, free_list, self.pages, self.transaction];
        let mut out = [&SIGNATURE, numbers.map(u64::to_le_bytes).as_flattened()].concat();
        out.extend(fnv(&out).to_le_bytes());
        out
    }

    /// Returns `None` if the checksum is wrong.
    fn decode(bytes: &[u8; Meta::BYTES]) -> Option<Self> {
        let field = |index: usize| number(&bytes[8 * index..][..8]);
        let meta = Meta { page_bytes: field(1) as u32, root: field(2), pages: field(5), transaction: field(6) };
        let has_valid_checksum = field(7) == fnv(&bytes[..56]);
        has_valid_checksum.then_some(meta)
    }
}

/// Decodes a field of up to 8 bytes.
fn number(field: &[u8]) -> u64 {
    field.iter().rev().fold(0, |number, &byte| number << 8 | u64::from(byte))
}

/// Returns the 64-bit FNV-1a hash.
fn fnv(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, &byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3))
}
