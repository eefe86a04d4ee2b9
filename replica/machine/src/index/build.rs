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
                self.advance(index.id, records).map_err(|(key, Failure { code, detail })| {
                    let key = format!(" (at the key \"{}\")", key.escape_ascii());
                    Failure { code, detail: [&detail[..], key.as_bytes()].concat().into() }
                })?;
            }
        }
        Ok(())
    }

    /// Runs the next batch of an index, if it has one. The records before a refusal stay done.
    pub fn advance(&mut self, id: u32, records: &Store) -> Result<(), Refusal> {
        let Some(position) = self.catalog.iter().position(|it| it.id == id && it.state != State::Ready) else {
            return Ok(());
        };
        let (mut catalog, mut result) = (Vec::clone(&self.catalog), Ok(()));
        let index = &mut catalog[position];
        if let State::Building(last) = index.state.clone() {
            (index.state, result) = self.add_batch(index, last, records);
        } else {
            let start = index.start();
            let entries: Vec<_> = self.tables.under(&start).take(BATCH_KEYS).map(|(_, it)| it.into_owned()).collect();
            entries.iter().for_each(|entry| self.remove(entry.key()));
            if entries.len() < BATCH_KEYS {
                catalog.remove(position);
            }
        }
        self.save(catalog);
        result
    }

    fn add_batch(&mut self, index: &Index, last: Option<Bytes>, records: &Store) -> (State, Result<(), Refusal>) {
        let start = last.as_deref().map_or(Bound::Included(index.definition.prefix.as_bytes()), Bound::Excluded);
        let (mut done, steps_max) = (last.as_deref().map(Key::from), self.steps + BATCH_STEPS);
        for (count, (key, record)) in records.range(start, Bound::Unbounded).enumerate() {
            let Some(suffix) = index.suffix(&key) else { break };
            let paused = || State::Building(done.as_deref().map(Bytes::copy_from_slice));
            if count == BATCH_KEYS || self.steps >= steps_max {
                return (paused(), Ok(()));
            }
            self.steps += search_steps(index, &record);
            let head = index.head(&record).map_err(|problem| cannot_index(index, &problem));
            match head.and_then(|head| head.map(|head| self.admit(index, &head, suffix)).transpose()) {
                Ok(Some((entry, head_bytes))) => self.add(&entry, head_bytes),
                Ok(None) => {}
                Err(failure) => return (paused(), Err((Bytes::copy_from_slice(&key), failure))),
            }
            done = Some(key);
        }
        (State::Ready, Ok(()))
    }
}
