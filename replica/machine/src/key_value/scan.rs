//! Paginated range scans.

use std::ops::Bound;

use bytes::Bytes;
use lockstep_types::kv::{Entry, KvReply, Page, REPLY_ENTRIES_BYTES_MAX, Scan, Versioned};

use super::{ReplyBudget, version, versioned};
use crate::store::Store;

/// The overhead charged for each entry, so that tiny entries still count toward the limits.
const ENTRY_BYTES: usize = 16;

/// Returns the first page of a range.
///
/// The page ends at the scan's limit, at [`REPLY_ENTRIES_BYTES_MAX`], or when the block's reply budget runs out. A
/// first entry may exceed that maximum. If it exceeds the budget, the reply is `Omitted`.
pub(super) fn scan(scan: &Scan<&[u8]>, store: &Store, budget: &mut ReplyBudget) -> KvReply {
    let end = if scan.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(scan.end) };
    let mut page = Page::default();
    let mut bytes = 0;
    for (key, stored) in store.range(Bound::Included(scan.start), end) {
        let found = if scan.keys_only {
            Versioned { value: Bytes::new(), version: version(&stored) }
        } else {
            versioned(&stored)
        };
        let entry_bytes = ENTRY_BYTES + key.len() + found.value.len();
        let is_at_limit = page.entries.len() >= scan.limit as usize;
        let is_too_large = bytes + entry_bytes > REPLY_ENTRIES_BYTES_MAX && !page.entries.is_empty();
        if is_at_limit || is_too_large || !budget.take(entry_bytes) {
            page.next = Some(Bytes::copy_from_slice(&key));
            break;
        }
        bytes += entry_bytes;
        page.entries.push(Entry { key: Bytes::copy_from_slice(&key), found });
    }

    let omits_first_entry = page.entries.is_empty() && page.next.is_some();
    if omits_first_entry { KvReply::Omitted } else { KvReply::Scanned(page) }
}
