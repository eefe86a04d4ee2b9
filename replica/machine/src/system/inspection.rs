//! Answers an admin's [inspections](Inspection). Like all inquiries, they must have the same replies in every release.

use std::ops::Bound;

use bytes::Bytes;
use lockstep_types::control::BATCH_MAX;
use lockstep_types::inspect::{Entry, Inspection, Listing, Range, Selection, Timer};
use lockstep_types::{Failure, FailureCode};

use super::inquiries::PAGE_BYTES;
use super::{MachineView, key, timers};
use crate::store::Store;

impl MachineView {
    /// Returns the encoded reply to an inspection, without checking the caller's role. `store` is the machine's store
    /// at the view's height.
    ///
    /// # Errors
    /// An import is running.
    pub fn inspect(&self, inspection: &Inspection, store: &Store) -> Result<Bytes, Failure> {
        match inspection {
            _ if self.import.is_running() => Err(FailureCode::Busy.into()),
            Inspection::Entries(range, value_bytes) => {
                Ok(entries(store, range, *value_bytes as usize).encode(Entry::write))
            }
            Inspection::Timers(range, selection) => Ok(self.timers(range, *selection).encode(Timer::write)),
            _ => Err(FailureCode::Unsupported.into()),
        }
    }

    fn timers(&self, Range { prefix, start, limit, .. }: &Range, selection: Selection) -> Listing<Timer> {
        let [prefix, start] = [prefix, start.max(prefix)].map(|name| key(timers::BY_NAME, &[name]));
        let found = self.store.range(Bound::Included(&start), Bound::Unbounded);
        let found = found.take_while(|(key, _)| key.starts_with(&prefix)).filter_map(|(key, position)| {
            let (deadline, failures) = timers::read_position(position, self.status.deployment.version)?;
            let due_in_ms = deadline.saturating_sub(self.clock).div_ceil(1000);
            let is_selected = selection == Selection::All || failures > 0;
            is_selected.then(|| Timer::new(Bytes::copy_from_slice(&key[1..]), due_in_ms, failures))
        });
        page(found, *limit, |timer| timer.name.len())
    }
}

fn entries(store: &Store, Range { prefix, start, limit, .. }: &Range, value_bytes: usize) -> Listing<Entry> {
    let found = store.range(Bound::Included(start.max(prefix)), Bound::Unbounded);
    let found = found.take_while(|(key, _)| key.starts_with(prefix)).map(|(key, value)| {
        let shown = value.to_bytes().slice(..value.len().min(value_bytes));
        Entry::new(Bytes::copy_from_slice(key), shown, value.len() as u32)
    });
    page(found, *limit, |entry| entry.key.len() + entry.value.len())
}

/// Takes the items that fit into a page. The first one always does.
fn page<T>(found: impl Iterator<Item = T>, limit: u32, size: impl Fn(&T) -> usize) -> Listing<T> {
    let (mut items, mut bytes) = (Vec::new(), 0);
    for item in found {
        bytes += size(&item) as u64;
        if items.len() == BATCH_MAX.min(limit as usize) || (bytes > PAGE_BYTES && !items.is_empty()) {
            return Listing::new(items, true);
        }
        items.push(item);
    }
    Listing::new(items, false)
}
