//! Builds a state from the keys and leases that another store has at one revision.
//!
//! The loader runs a private machine in an executor of its own. The [`Etcd`] machine has no request that sets a
//! revision, so nothing in a log can do so. A service receives the result as an import.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use lockstep_machine::{Code, Context, Executor, Instance, Sandbox, StateMachine, Store, Transaction, Unavailable};
use lockstep_types::block::encode_body;
use lockstep_types::{
    Block, BlockHeader, Command, Digest, Epoch, Failure, FeatureLevel, Genesis, LogTime, Outcome, Slot, View,
};

use crate::layout::{HEAD, Head, Lease, Meta, Position};
use crate::limits::{KEY_BYTES_MAX, REQUEST_BYTES_MAX, TTL_MAX, TTL_MIN};
use crate::{Accounts, Error, Etcd, lease, pb, write};

/// The number of entries, and the size of their values, at which the loader writes them to the store.
const BATCH_ENTRIES: usize = 1024;
const BATCH_BYTES: usize = 8 << 20;
/// The bytes of a key that an error shows.
const SHOWN_KEY_BYTES: usize = 200;

/// The reason why a store cannot be loaded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LoadError {
    /// A key is too long.
    #[error("the key {key} has {bytes} bytes, but the limit is {KEY_BYTES_MAX}")]
    KeyTooLarge {
        /// The start of the key, quoted.
        key: String,
        /// Its size.
        bytes: usize,
    },
    /// A key and its value do not fit a request.
    #[error("the key {key} and its value have {bytes} bytes, but the limit is {REQUEST_BYTES_MAX}")]
    ValueTooLarge {
        /// The start of the key, quoted.
        key: String,
        /// The size of both.
        bytes: usize,
    },
    /// There are too many leases or too many keys on one, or the users and roles are not valid.
    #[error("{}", .0.to_string().trim_start_matches("lockstep: "))]
    Limit(Error),
    /// No etcd could have stored this.
    #[error("{0} is invalid")]
    Invalid(String),
}

/// Returns the start of a key as quoted ASCII.
pub fn quote_key(key: &[u8]) -> String {
    let rest = if key.len() > SHOWN_KEY_BYTES { "..." } else { "" };
    format!("\"{}{rest}\"", key[..key.len().min(SHOWN_KEY_BYTES)].escape_ascii())
}

/// Collects leases and then keys. The state has no earlier history: it is compacted at its revision.
///
/// Equal input gives an equal state, so an interrupted import of it can continue. After an error, drop the loader.
#[derive(Debug)]
pub struct Loader {
    executor: Executor,
    machine: Loading,
    revision: i64,
    batch: Vec<Entry>,
    batch_bytes: usize,
    leases: BTreeSet<i64>,
    /// The number of events so far for each `mod_revision`.
    events: BTreeMap<i64, u32>,
    last_key: Bytes,
}

impl Loader {
    /// Starts an empty state at a revision.
    ///
    /// # Errors
    /// The revision is out of range.
    pub fn new(revision: i64) -> Result<Self, LoadError> {
        Loader::for_machine(Genesis::ETCD, revision)
    }

    fn for_machine(name: &str, revision: i64) -> Result<Self, LoadError> {
        // Until the deletes of the revision itself are known, the intact history starts after it.
        let head = Head { revision, compacted: revision, retained: Position::after(revision), sweep_to: revision };
        // Decoding checks the bounds of the revision.
        let head = Head::decode(&head.encode()).ok_or_else(|| LoadError::Invalid(format!("revision {revision}")))?;
        let genesis = Genesis { machine: name.into(), ..Sandbox::genesis() };
        let machine = Loading::default();
        Ok(Loader {
            executor: Executor::with_machine(&genesis, Arc::new(machine.clone())),
            machine,
            revision,
            batch: vec![Entry::Head(head)],
            batch_bytes: 0,
            leases: BTreeSet::new(),
            events: BTreeMap::new(),
            last_key: Bytes::new(),
        })
    }

    /// Lets the state move to `scratch` when it outgrows the memory.
    #[must_use]
    pub fn with_scratch(self, scratch: &lockstep_machine::Scratch) -> Self {
        Loader { executor: self.executor.with_scratch(scratch), ..self }
    }

    /// Adds a lease with its granted TTL and the whole seconds that remain of it. It lasts at least the minimum TTL.
    ///
    /// # Errors
    /// The id is 0 or was added before, or a limit is exceeded.
    pub fn lease(&mut self, id: i64, ttl: i64, remaining: i64) -> Result<(), LoadError> {
        if id == 0 || !self.leases.insert(id) {
            return Err(LoadError::Invalid(format!("lease {id:x}")));
        }
        let ttl = ttl.clamp(TTL_MIN, TTL_MAX);
        // The source has rounded down, and a lease must not end early.
        self.push(Entry::Lease { id, ttl, remaining: remaining.saturating_add(1).clamp(TTL_MIN, ttl) })
    }

    /// Adds all keys that the revision itself has deleted, so that a watch can start at it. Call it at most once, and
    /// before any key is added. It does nothing if one of the keys could not be stored.
    ///
    /// # Errors
    /// An earlier entry exceeds a limit.
    pub fn deletes(&mut self, keys: BTreeSet<Bytes>) -> Result<(), LoadError> {
        if keys.iter().any(|key| !(1..=KEY_BYTES_MAX).contains(&key.len())) {
            return Ok(());
        }
        let revision = self.revision;
        let retained = Position::first(revision);
        self.push(Entry::Head(Head { revision, compacted: revision, retained, sweep_to: revision }))?;
        for key in keys {
            let meta = Meta::after(None, self.next_position(revision));
            self.push(Entry::Key { key, meta, value: Bytes::new() })?;
        }
        Ok(())
    }

    /// Adds the next key in key order. If its lease was not added, the key gets one with that id and the minimum TTL.
    ///
    /// # Errors
    /// The key is out of order, its revisions are impossible, or a limit is exceeded.
    pub fn key(&mut self, kv: pb::KeyValue) -> Result<(), LoadError> {
        self.check(&kv)?;
        if kv.lease != 0 && !self.leases.contains(&kv.lease) {
            self.lease(kv.lease, TTL_MIN, 0)?;
        }
        let position = self.next_position(kv.mod_revision);
        let pb::KeyValue { key, value, create_revision, version, lease, .. } = kv;
        let meta = Meta { position, create_revision, version, lease, ..Meta::default() };
        self.last_key = key.clone();
        self.batch_bytes += value.len();
        self.push(Entry::Key { key, meta, value })
    }

    /// Adds the users and roles. Call it at most once.
    ///
    /// # Errors
    /// A limit is exceeded, or authentication is enabled without a root user.
    pub fn accounts(&mut self, accounts: Accounts) -> Result<(), LoadError> {
        self.batch.push(Entry::Accounts(accounts));
        self.flush()
    }

    /// Returns the number of leases so far.
    pub fn leases(&self) -> usize {
        self.leases.len()
    }

    /// Returns a lower bound of the size of the state, as the quota counts it. It lags by at most one batch.
    pub fn bytes(&self) -> u64 {
        self.executor.store().bytes()
    }

    /// Returns the state, which is only good for an export.
    ///
    /// # Errors
    /// A limit is exceeded.
    pub fn finish(mut self) -> Result<Executor, LoadError> {
        self.flush()?;
        Ok(self.executor)
    }

    fn next_position(&mut self, revision: i64) -> Position {
        let events = self.events.entry(revision).or_default();
        let index = *events;
        *events += 1;
        Position { revision, index }
    }

    fn check(&self, kv: &pb::KeyValue) -> Result<(), LoadError> {
        let key = || quote_key(&kv.key);
        if kv.key.len() > KEY_BYTES_MAX {
            return Err(LoadError::KeyTooLarge { key: key(), bytes: kv.key.len() });
        }
        let bytes = kv.key.len() + kv.value.len();
        if bytes > REQUEST_BYTES_MAX {
            return Err(LoadError::ValueTooLarge { key: key(), bytes });
        }
        if kv.key <= self.last_key {
            return Err(LoadError::Invalid(format!("the order of the key {}", key())));
        }
        let is_possible = (1..=self.revision).contains(&kv.mod_revision)
            && (1..=kv.mod_revision).contains(&kv.create_revision)
            && (1..=self.revision).contains(&kv.version);
        if !is_possible {
            return Err(LoadError::Invalid(format!("a revision or the version of the key {}", key())));
        }
        Ok(())
    }

    fn push(&mut self, entry: Entry) -> Result<(), LoadError> {
        self.batch.push(entry);
        let is_full = self.batch.len() >= BATCH_ENTRIES || self.batch_bytes >= BATCH_BYTES;
        if is_full { self.flush() } else { Ok(()) }
    }

    /// Hands the batch to the machine, and applies a block that makes it store the entries.
    fn flush(&mut self) -> Result<(), LoadError> {
        *self.machine.0.lock().unwrap_or_else(PoisonError::into_inner) = std::mem::take(&mut self.batch);
        self.batch_bytes = 0;

        let commands = [Command::Plain { body: Bytes::from_static(b"load") }.encode()];
        let header = BlockHeader {
            service: Sandbox::genesis().service,
            epoch: Epoch::FIRST,
            view: View::new(1, Slot::new(1)),
            height: self.executor.applied().next(),
            parent: Digest::ZERO,
            body: Digest::ZERO,
            log_time: LogTime::from_millis(Sandbox::START_MS),
            change: None,
        };
        let block = Block::new(header, encode_body(&commands));
        let outcome = self.executor.apply(block.header(), block.hash(), &commands).outcomes.remove(0);

        let limit = match &outcome {
            Outcome::Replied { .. } => return Ok(()),
            Outcome::Failed { failure } => Error::of(failure),
            _ => None,
        };
        match limit {
            Some(error) => Err(LoadError::Limit(error)),
            None => Err(LoadError::Invalid(format!("an entry ({outcome})"))),
        }
    }
}

#[derive(Debug)]
enum Entry {
    Head(Head),
    Accounts(Accounts),
    Lease { id: i64, ttl: i64, remaining: i64 },
    Key { key: Bytes, meta: Meta, value: Bytes },
}

/// The machine that stores the entries which it is handed, whatever the request says.
#[derive(Clone, Debug, Default)]
struct Loading(Arc<Mutex<Vec<Entry>>>);

impl StateMachine for Loading {
    fn instantiate(&self, _: Option<&Code>) -> Result<Box<dyn Instance>, Unavailable> {
        Ok(Box::new(self.clone()))
    }

    fn initial_level(&self) -> FeatureLevel {
        Etcd.initial_level()
    }
}

impl Instance for Loading {
    fn apply(&mut self, context: &Context, _: &[u8], transaction: &mut Transaction) -> Result<Bytes, Failure> {
        transaction.lift_write_limit();
        for entry in self.0.lock().unwrap_or_else(PoisonError::into_inner).drain(..) {
            match entry {
                Entry::Head(head) => transaction.put(&[HEAD], head.encode())?,
                Entry::Accounts(accounts) => accounts.load(transaction)?,
                Entry::Lease { id, ttl, remaining } => {
                    // Date the renewal back, so that only `remaining` seconds of the TTL are left.
                    let elapsed_micros = (ttl - remaining).cast_unsigned() * 1_000_000;
                    let renewed = context.clock.wrapping_sub(elapsed_micros);
                    lease::store(transaction, id, Lease { ttl, renewed, keys: 0 }, remaining)?;
                }
                Entry::Key { key, meta, value } => {
                    write::store_event(transaction, &key, &meta, &value)?;
                    if meta.lease != 0 {
                        write::attach(transaction, meta.lease, &key)?;
                    }
                }
            }
        }
        Ok(Bytes::new())
    }

    fn query(&mut self, _: &Context, _: &[u8], _: &Store) -> Result<Bytes, Failure> {
        Err(Failure::rejected("the loader answers no queries"))
    }
}

#[cfg(test)]
mod tests;
