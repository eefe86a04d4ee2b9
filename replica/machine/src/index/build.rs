//! Adds the older records to a new index, and removes the entries of a dropped one, a batch at a time.

use std::ops::Bound;

use bytes::Bytes;
use lockstep_types::Failure;

use super::catalog::{Index, State};
use super::{Indexes, cannot_index, search_steps};
use crate::store::{Key, Store};

/// The most records or entries in a batch.
const BATCH_KEYS: usize = 1024;
/// The steps after which a batch of large records ends.
const BATCH_STEPS: u64 = 500_000;
/// The batches for each new index that its migration runs, so that most services never see one that is building.
const MIGRATION_BATCHES: usize = 16;

/// The key of a record that an index cannot take, and the reason.
pub(crate) type Refusal = (Bytes, Failure);

impl Indexes {
    /// Builds the start of each new index, at the end of a migration.
    ///
    /// # Errors
    /// The first record that an index cannot take.
    pub fn finish_migration(&mut self, records: &Store) -> Result<(), Failure> {
        self.close_declaration(records);
        let catalog = self.catalog.clone();
        for index in catalog.iter().filter(|index| index.state == State::Building(None)) {
            for _ in 0..MIGRATION_BATCHES {
                if let Err((key, Failure { code, detail })) = self.advance(index.id, records) {
                    let location = format!(" (at the key \"{}\")", key.escape_ascii());
                    return Err(Failure { code, detail: [&detail[..], location.as_bytes()].concat().into() });
                }
            }
        }
        Ok(())
    }

    /// Runs the next batch of an index, if it has one. The records before a refusal stay done.
    pub fn advance(&mut self, id: u32, records: &Store) -> Result<(), Refusal> {
        let Some(position) = self.catalog.iter().position(|index| index.id == id && index.state != State::Ready) else {
            return Ok(());
        };
        let mut catalog = Vec::clone(&self.catalog);
        let mut result = Ok(());
        let index = &mut catalog[position];
        if let State::Building(last) = index.state.clone() {
            (index.state, result) = self.add_batch(index, last, records);
        } else {
            // The index is dropped. It keeps its id until its last entry is gone.
            let removed = self.remove_batch(index);
            if removed < BATCH_KEYS {
                catalog.remove(position);
            }
        }
        self.save(catalog);
        result
    }

    /// Removes the first entries of an index, and returns their number.
    fn remove_batch(&mut self, index: &Index) -> usize {
        let start = index.start();
        let entries: Vec<_> = self.tables.under(&start).take(BATCH_KEYS).map(|(_, entry)| entry.into_owned()).collect();
        for entry in &entries {
            self.remove(entry.key());
        }
        entries.len()
    }

    /// Adds the entries of the records after the key `last`. Returns the next state of the index, even with a refusal.
    fn add_batch(&mut self, index: &Index, last: Option<Bytes>, records: &Store) -> (State, Result<(), Refusal>) {
        let start = match last.as_deref() {
            Some(last) => Bound::Excluded(last),
            None => Bound::Included(index.definition.prefix.as_bytes()),
        };
        let mut last_done = last.as_deref().map(Key::from);
        let steps_max = self.steps + BATCH_STEPS;

        for (count, (key, record)) in records.range(start, Bound::Unbounded).enumerate() {
            let Some(suffix) = index.suffix(&key) else { break };
            let paused = || State::Building(last_done.as_deref().map(Bytes::copy_from_slice));
            if count == BATCH_KEYS || self.steps >= steps_max {
                return (paused(), Ok(()));
            }
            if let Err(failure) = self.add_record(index, suffix, &record) {
                return (paused(), Err((Bytes::copy_from_slice(&key), failure)));
            }
            last_done = Some(key);
        }
        (State::Ready, Ok(()))
    }

    /// Adds the entry of a record, if it has one.
    fn add_record(&mut self, index: &Index, suffix: &[u8], record: &[u8]) -> Result<(), Failure> {
        self.steps += search_steps(index, record);
        let head = index.head(record).map_err(|problem| cannot_index(index, &problem))?;
        if let Some(head) = head {
            let (entry, head_bytes) = self.checked_entry(index, &head, suffix)?;
            self.add(&entry, head_bytes);
        }
        Ok(())
    }
}
