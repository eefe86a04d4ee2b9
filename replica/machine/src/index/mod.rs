//! Indexes over the fields of the JSON records under a prefix.
//!
//! An index has one *entry* for each record. Its key is the id of the index, the [ordered](order) values of the fields,
//! and the record's key without the prefix. The entries and the *catalog* of definitions are tables of the system
//! store, so snapshots, exports and the execution digest cover them like any other state. For each call, the executor
//! lends that store to the machine's [`Store`]. A write thus changes the entries at once, a later read in the same call
//! sees them, and a failed call rolls both back.
//!
//! Code declares all its indexes at the start of its migration. A new index is *building*: calls maintain it, but
//! cannot read it, until a job has added the older records. For a small state, that happens within the migration.
//!
//! Every text in a [`Failure`] here is part of the execution digest, so it must never change.

mod build;
pub(crate) mod catalog;
pub(crate) mod json;
mod order;
mod search;

use std::sync::Arc;

use lockstep_types::quota::ENTRY_OVERHEAD;
use lockstep_types::{Failure, FailureCode};

pub use catalog::INDEXES_MAX;
use catalog::{CATALOG_MAX, Definition, Head, Index, State};
pub use search::Found;

use crate::store::Store;
use crate::transaction::misuse;

/// The table of the entries. The value of each is the size of its head, in two bytes.
pub(crate) const ENTRIES: u8 = b'I';
/// The key of the catalog.
pub(crate) const CATALOG: u8 = b'J';

pub(crate) const CANNOT_DECLARE: &str = "cannot declare the indexes";

/// The steps for adding or removing an entry.
const ENTRY_STEPS: u64 = 128;
/// The bytes of a record that one step searches for one field.
const BYTES_PER_STEP: usize = 32;

/// The indexes of a store, for one call or for the queries at one height.
#[derive(Clone, Debug)]
pub(crate) struct Indexes {
    pub catalog: Arc<Vec<Index>>,
    /// The system store.
    pub tables: Store,
    /// The size of all entries, as the quota counts it.
    pub bytes: u64,
    /// The steps that are not yet counted in the call or the block.
    pub steps: u64,
    pub phase: Phase,
}

/// What the current call may do with the indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// A migration has neither declared its indexes nor written.
    Declaring,
    /// The rest of a migration, or a repair. These may have to remove what stops a build, so they do not wait for it.
    Repairing,
    Serving,
}

/// The entries that one write removes and adds, each with the size of its head.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    removed: Vec<Vec<u8>>,
    added: Vec<(Vec<u8>, u16)>,
}

impl Changes {
    /// Iterates over the sizes of the entries' keys.
    pub fn sizes(&self) -> impl Iterator<Item = usize> {
        self.removed.iter().chain(self.added.iter().map(|(entry, _)| entry)).map(Vec::len)
    }
}

impl Indexes {
    /// Returns a copy for reading, in constant time.
    pub fn share(&self) -> Indexes {
        Indexes { catalog: Arc::clone(&self.catalog), tables: self.tables.share(), ..*self }
    }

    /// Keeps the indexes that a [declaration](Definition::parse_all) has too, drops the others, and adds the new ones.
    pub fn declare(&mut self, declaration: &[u8], records: &Store) -> Result<(), Failure> {
        if self.phase != Phase::Declaring {
            return Err(misuse(CANNOT_DECLARE, "only a migration can do that, once and before it writes"));
        }
        let declared = Definition::parse_all(declaration).map_err(|problem| misuse(CANNOT_DECLARE, &problem))?;
        let mut catalog = Vec::clone(&self.catalog);
        for index in catalog.iter_mut().filter(|index| !declared.contains(&index.definition)) {
            index.state = State::Dropped;
        }
        for definition in declared {
            if catalog.iter().any(|index| index.definition == definition && index.state != State::Dropped) {
                continue;
            }
            let id = (0..CATALOG_MAX as u32).find(|id| catalog.iter().all(|index| index.id != *id));
            let id = id.filter(|_| catalog.len() < CATALOG_MAX);
            let id = id.ok_or_else(|| misuse(CANNOT_DECLARE, "too many earlier ones are still being removed"))?;
            let is_empty = records.under(definition.prefix.as_bytes()).next().is_none();
            catalog.push(Index { id, definition, state: if is_empty { State::Ready } else { State::Building(None) } });
        }
        self.phase = Phase::Repairing;
        self.save(catalog);
        Ok(())
    }

    /// Ends the time for a declaration. Code that has made none has no indexes.
    pub fn close_declaration(&mut self, records: &Store) {
        if self.phase == Phase::Declaring {
            self.declare(b"{}", records).expect("an empty declaration is valid");
        }
    }

    /// Returns what must change if a key gets this value, or loses its value.
    ///
    /// # Errors
    /// An index cannot hold the value, or is unique and may have its fields already.
    pub fn plan(&mut self, records: &Store, key: &[u8], value: Option<&[u8]>) -> Result<Changes, Failure> {
        self.close_declaration(records);
        let (mut changes, mut current) = (Changes::default(), None);
        for index in self.catalog.iter() {
            let Some(suffix) = index.suffix(key) else { continue };
            let current = current.get_or_insert_with(|| records.get(key)).as_deref().map(|value| &**value);
            self.steps += [current, value].into_iter().flatten().map(|it| search_steps(index, it)).sum::<u64>();
            // A build may not have reached a record that it will refuse.
            let old = current.and_then(|current| index.head(current).ok().flatten());
            let new = value.map_or(Ok(None), |value| index.head(value)).map_err(|it| cannot_index(index, &it))?;
            if old == new {
                continue;
            }
            changes.removed.extend(old.map(|head| [&head.bytes, suffix].concat()));
            if let Some(head) = new {
                changes.added.push(self.admit(index, &head, suffix)?);
                let may_be_duplicate = index.definition.is_unique && !head.has_null && index.state != State::Ready;
                if may_be_duplicate && self.phase == Phase::Serving {
                    return Err(still_building(index));
                }
            }
        }
        Ok(changes)
    }

    pub fn apply(&mut self, Changes { removed, added }: Changes) {
        removed.iter().for_each(|entry| self.remove(entry));
        added.iter().for_each(|(entry, head_bytes)| self.add(entry, *head_bytes));
    }

    /// Returns the key of a record's entry and the size of its head, if the index can take it.
    fn admit(&self, index: &Index, head: &Head, suffix: &[u8]) -> Result<(Vec<u8>, u16), Failure> {
        let entry = [&head.bytes, suffix].concat();
        if entry.len() > Store::KEY_BYTES_MAX {
            return Err(cannot_index(index, "its fields and its key together are larger than 4 KiB"));
        }
        let must_be_unique = index.definition.is_unique && !head.has_null;
        if must_be_unique && self.tables.under(&head.bytes).any(|(other, _)| other != entry) {
            let Definition { name, fields, .. } = &index.definition;
            let fields = fields.join(" and ");
            return Err(Failure::rejected(format!("the unique index {name} already has a record with this {fields}")));
        }
        Ok((entry, head.bytes.len() as u16))
    }

    fn add(&mut self, entry: &[u8], head_bytes: u16) {
        let is_new = self.tables.put_with(entry, |current, out| {
            out.extend(head_bytes.to_be_bytes());
            current.is_none()
        });
        self.bytes += if is_new { entry_bytes(entry) } else { 0 };
        self.steps += ENTRY_STEPS;
    }

    fn remove(&mut self, entry: &[u8]) {
        self.bytes -= if self.tables.delete(entry) { entry_bytes(entry) } else { 0 };
        self.steps += ENTRY_STEPS;
    }

    fn save(&mut self, catalog: Vec<Index>) {
        if catalog == *self.catalog {
            return;
        }
        if catalog.is_empty() {
            self.tables.delete(&[CATALOG]);
        } else {
            self.tables.put(&[CATALOG], &catalog::encode(&catalog));
        }
        self.catalog = Arc::new(catalog);
    }
}

/// Returns the size that the entry with this key counts for in the quota.
pub(crate) fn entry_bytes(entry: &[u8]) -> u64 {
    entry.len() as u64 + size_of::<u16>() as u64 + ENTRY_OVERHEAD
}

/// Returns the end of the record's key in an entry, or `None` if the entry is malformed.
pub(crate) fn suffix_of<'a>(entry: &'a [u8], value: &[u8]) -> Option<&'a [u8]> {
    entry.get(usize::from(u16::from_be_bytes(value.try_into().ok()?))..)
}

fn search_steps(index: &Index, record: &[u8]) -> u64 {
    let passes: usize = index.definition.fields.iter().map(|path| path.split('.').count()).sum();
    ((1 + passes) * record.len().div_ceil(BYTES_PER_STEP)) as u64
}

fn cannot_index(index: &Index, problem: &str) -> Failure {
    misuse(&format!("the index {} cannot hold a record", index.definition.name), problem)
}

fn still_building(index: &Index) -> Failure {
    let detail = format!("the index {} is still being built", index.definition.name);
    Failure { code: FailureCode::Busy, detail: detail.into() }
}
