//! Asks Linux which pages of a private mapping have been written. The kernel's `pagemap.rst` describes the format.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;

const PRESENT: u64 = 1 << 63;
const SWAPPED: u64 = 1 << 62;
const OF_A_FILE: u64 = 1 << 61;
const ENTRY_BYTES: usize = size_of::<u64>();

/// Returns the offsets of the pages in a range that are not, or no longer, those of a file or untouched. Returns `None`
/// if the system does not tell.
pub(super) fn private_pages(start: *const u8, bytes: usize) -> Option<Vec<usize>> {
    static PAGEMAP: LazyLock<Option<File>> = LazyLock::new(|| File::open("/proc/self/pagemap").ok());
    let pagemap = PAGEMAP.as_ref()?;
    let page_bytes = rustix::param::page_size();
    let mut entries = vec![[0; ENTRY_BYTES]; bytes.div_ceil(page_bytes)];
    let first_page = start.addr() / page_bytes;
    pagemap.read_exact_at(entries.as_flattened_mut(), (first_page * ENTRY_BYTES) as u64).ok()?;

    let is_private = |entry: u64| entry & (PRESENT | SWAPPED) != 0 && entry & OF_A_FILE == 0;
    let private = entries.into_iter().enumerate().filter(|(_, entry)| is_private(u64::from_ne_bytes(*entry)));
    Some(private.map(|(page, _)| page * page_bytes).collect())
}
