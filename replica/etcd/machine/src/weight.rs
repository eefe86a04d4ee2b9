//! Finds the blocks that would hold up heartbeats, before they run. It affects no result.
//!
//! Most work is in proportion to the size of a block. The exceptions are ranges in deletes and comparisons, the keys of
//! a lease that ends, and values that a put keeps. This module counts them, and stops as soon as there are too many.

use lockstep_machine::Inputs;
use lockstep_machine::machine::TimerNames;

use crate::auth::Change;
use crate::limits::TXN_DEPTH_MAX;
use crate::request::OPERATION;
use crate::size::{COMPARE, NESTED, messages};
use crate::{Budget, Guard, KeyRange, Position, Request, View, lease};

/// The keys that a block may visit on the consensus thread. Deleting them takes about 20 ms.
const INLINE_KEYS_MAX: u64 = 4096;
/// The keys that a range counts for in addition, because earlier requests of its block may fill it.
const RANGE_KEYS: u64 = 32;

/// The bytes of a kept value that count as one key.
const BYTES_PER_KEY: usize = 2048;

/// The fields of `RequestOp` that hold a put and a delete.
const PUT: u32 = 2;
const DELETE: u32 = 3;
/// The field `key` and the field `range_end` of two messages.
const DELETE_FIELDS: [u32; 2] = [1, 2];
const COMPARE_FIELDS: [u32; 2] = [3, 64];

/// Returns whether the requests and timers of a block would visit too many keys for the consensus thread.
pub(crate) fn is_slow(requests: Inputs<'_, '_>, timers: TimerNames<'_, '_>, view: View<'_>) -> bool {
    let mut count = Count { view, left: Budget { entries: INLINE_KEYS_MAX, bytes: 0 } };
    for request in requests {
        let (_, request) = Guard::split(request);
        if count.request(request).is_none() {
            return true;
        }
    }
    for name in timers {
        let Some(id) = lease::of_timer(&name) else { continue };
        if count.lease(id).is_none() {
            return true;
        }
    }
    false
}

/// Each method returns `None` once there are too many keys.
struct Count<'a> {
    view: View<'a>,
    left: Budget,
}

impl Count<'_> {
    fn request(&mut self, request: &[u8]) -> Option<()> {
        if let Some(operation) = request.strip_prefix(&[OPERATION]) {
            return self.operation(operation, 0);
        }
        match Request::decode(request) {
            Some(Request::Revoke { id }) => self.lease(id),
            // It visits all users.
            Some(Request::Auth(change)) if matches!(*change, Change::DeleteRole(_)) => None,
            _ => Some(()),
        }
    }

    fn operation(&mut self, operation: &[u8], depth: usize) -> Option<()> {
        for (kind, message) in messages(operation) {
            match kind {
                PUT => self.put(message)?,
                DELETE => self.range(message, DELETE_FIELDS)?,
                NESTED if depth <= TXN_DEPTH_MAX => self.txn(message, depth)?,
                _ => {}
            }
        }
        Some(())
    }

    fn txn(&mut self, txn: &[u8], depth: usize) -> Option<()> {
        for (field, part) in messages(txn) {
            // Each nested transaction is compared with the deletes around it.
            if depth > 0 {
                self.add(1)?;
            }
            if field == COMPARE {
                self.range(part, COMPARE_FIELDS)?;
            } else {
                self.operation(part, depth + 1)?;
            }
        }
        Some(())
    }

    /// Counts the keys of the range that two fields of a message give. A single key counts for nothing.
    fn range(&mut self, message: &[u8], [key_field, end_field]: [u32; 2]) -> Option<()> {
        // If a field is repeated, the decoder keeps the last one.
        let field = |wanted| messages(message).filter(|(field, _)| *field == wanted).last().map(|(_, bytes)| bytes);
        let Some(end) = field(end_field) else { return Some(()) };
        self.add(RANGE_KEYS)?;

        // The iterator charges each key, and fails when none is left.
        let range = KeyRange { key: field(key_field).unwrap_or_default(), end };
        let fits = self.view.keys(range, Position::first(i64::MAX), &mut self.left).all(|found| found.is_ok());
        fits.then_some(())
    }

    /// A put without a value may have `ignore_value`, and then copies the stored one.
    fn put(&mut self, message: &[u8]) -> Option<()> {
        let mut fields = messages(message).filter(|(_, bytes)| !bytes.is_empty());
        let Some((_, key)) = fields.next() else { return Some(()) };
        let has_value = fields.next().is_some();
        if has_value {
            return Some(());
        }
        let kept = self.view.newest(key).and_then(|meta| self.view.load(&meta));
        let kept_bytes = kept.map_or(0, |kept| kept.value.len());
        self.add((kept_bytes / BYTES_PER_KEY) as u64)
    }

    fn lease(&mut self, id: i64) -> Option<()> {
        let keys = match self.view.lease(id) {
            Some(lease) => lease.keys,
            // A lease that expires in parts has no entry.
            None => self.view.attached(id).take(INLINE_KEYS_MAX as usize + 1).count() as u64,
        };
        self.add(keys)
    }

    fn add(&mut self, keys: u64) -> Option<()> {
        self.left.entries = self.left.entries.checked_sub(keys)?;
        Some(())
    }
}
