//! Appends the events of one revision, and keeps the entries of keys and leases in step with them.

use lockstep_machine::Transaction;
use lockstep_types::{Failure, FailureCode};

use crate::layout::{self, EVENT, HEAD, Head, INLINE_BYTES, LEASE, Meta, OVERFLOW, Position};
use crate::limits::{LEASE_KEYS_MAX, memory_of_delete};
use crate::view::{Budget, KeyRange, View};
use crate::{Error, pb};

/// The changes of one request.
pub(crate) struct Revision<'a> {
    pub transaction: &'a mut Transaction,
    /// The head before the request.
    pub head: Head,
    /// The number of events so far.
    events: u32,
    deletes: u64,
    deletes_max: u64,
    /// The memory of the block's deletes and kept values before this request, and with those of this request so far.
    held_before: u64,
    pub held_bytes: u64,
}

impl<'a> Revision<'a> {
    /// Starts a request. `held_bytes` is the memory that the earlier requests of its block hold.
    pub fn begin(transaction: &'a mut Transaction, deletes_max: u64, held_bytes: u64) -> Self {
        let head = View::Live(transaction.store()).head();
        Revision { transaction, head, events: 0, deletes: 0, deletes_max, held_before: held_bytes, held_bytes }
    }

    pub fn view(&self) -> View<'_> {
        View::Live(self.transaction.store())
    }

    /// Appends the event of a put. With `ignore_lease` or `ignore_value`, the key keeps what it has.
    pub fn put(&mut self, put: &pb::PutRequest, budget: &mut Budget) -> Result<(), Failure> {
        let newest = self.view().newest(&put.key);
        let current = newest.filter(|meta| !meta.is_delete());
        let mut meta = Meta::after(newest.as_ref(), self.next_position());
        meta.create_revision = current.map_or(meta.position.revision, |current| current.create_revision);
        meta.version = current.map_or(0, |current| current.version) + 1;

        // The plan has found the key, but an earlier operation of the transaction may have deleted it.
        let existing = || current.ok_or(Error::KeyNotFound);
        meta.lease = if put.ignore_lease { existing()?.lease } else { put.lease };
        let mut kept_value = None;
        if put.ignore_value {
            let value = self.view().load(&existing()?).unwrap_or_default().value;
            budget.charge_bytes(value.len()).map_err(|_| Error::TooManyKeys)?;
            // The new event has a copy, and so has the write set.
            let memory = 2 * value.len() as u64;
            self.check_own_memory(memory)?;
            self.check_block_memory(memory)?;
            self.held_bytes += memory;
            kept_value = Some(value);
        }

        let old_lease = current.map_or(0, |current| current.lease);
        self.move_key(&put.key, old_lease, meta.lease)?;
        self.append(&put.key, &meta, kept_value.as_ref().unwrap_or(&put.value))
    }

    /// Deletes the keys of a range, and returns their number.
    pub fn delete_range(&mut self, range: KeyRange<'_>, budget: &mut Budget) -> Result<i64, Failure> {
        let deletes_left = self.deletes_max - self.deletes;
        let mut keys = Vec::new();
        let mut memory = 0;
        for found in self.view().keys(range, Position::first(i64::MAX), budget) {
            let (key, meta) = found.map_err(|_| Error::TooManyKeys)?;
            if keys.len() as u64 >= deletes_left {
                return Err(Error::TooManyKeys.into());
            }
            memory += memory_of_delete(&key);
            self.check_own_memory(memory)?;
            keys.push((key.to_vec(), meta));
        }
        self.check_block_memory(memory)?;

        let count = keys.len() as i64;
        for (key, current) in keys {
            self.delete(&key, &current)?;
        }
        Ok(count)
    }

    /// Checks that this request may hold so many further bytes, if the block has no other such request.
    pub fn check_own_memory(&self, bytes: u64) -> Result<(), Error> {
        let own_bytes = self.held_bytes - self.held_before + bytes;
        let is_too_large = self.transaction.block_memory().is_some_and(|max| own_bytes > max);
        if is_too_large { Err(Error::WriteTooLarge) } else { Ok(()) }
    }

    /// Checks that the block has so many bytes left.
    pub fn check_block_memory(&self, bytes: u64) -> Result<(), Failure> {
        let is_full = self.transaction.block_memory().is_some_and(|max| self.held_bytes + bytes > max);
        if is_full { Err(FailureCode::Busy.into()) } else { Ok(()) }
    }

    /// Deletes a key that exists.
    pub fn delete(&mut self, key: &[u8], current: &Meta) -> Result<(), Failure> {
        self.held_bytes += memory_of_delete(key);
        self.deletes += 1;
        self.move_key(key, current.lease, 0)?;
        let meta = Meta::after(Some(current), self.next_position());
        self.append(key, &meta, &[])
    }

    /// Stores the new revision if there were events, and returns the newest revision.
    pub fn finish(&mut self) -> Result<i64, Failure> {
        if self.events == 0 {
            return Ok(self.head.revision);
        }
        let head = Head { revision: self.head.revision + 1, ..self.head };
        let encoded = head.encode();
        // A snapshot with a head that does not decode could not be restored.
        Head::decode(&encoded).ok_or(Error::Inconsistent)?;
        self.transaction.put(&[HEAD], encoded)?;
        Ok(head.revision)
    }

    /// Returns the number of deleted keys.
    pub fn deletes(&self) -> u64 {
        self.deletes
    }

    fn next_position(&self) -> Position {
        Position { revision: self.head.revision + 1, index: self.events }
    }

    fn append(&mut self, key: &[u8], meta: &Meta, value: &[u8]) -> Result<(), Failure> {
        self.events += 1;
        store_event(self.transaction, key, meta, value)
    }

    /// Moves a key from one lease to another. Either may be 0.
    fn move_key(&mut self, key: &[u8], from: i64, to: i64) -> Result<(), Failure> {
        if from == to {
            return Ok(());
        }
        if from != 0 {
            self.transaction.delete(&layout::attachment(from, key))?;
            // A lease that is being revoked has no entry any more.
            if let Some(mut lease) = self.view().lease(from) {
                lease.keys = lease.keys.saturating_sub(1);
                self.transaction.put(&layout::lease_entry(LEASE, from), lease.encode())?;
            }
        }
        if to == 0 { Ok(()) } else { attach(self.transaction, to, key) }
    }
}

/// Stores an event as the newest one of its key.
pub(crate) fn store_event(transaction: &mut Transaction, key: &[u8], meta: &Meta, value: &[u8]) -> Result<(), Failure> {
    let (inline, overflow) = value.split_at(value.len().min(INLINE_BYTES));
    let mut prefix = meta.encode();
    // A snapshot with such an entry could not be restored.
    Meta::read(&mut &*prefix).ok_or(Error::Inconsistent)?;
    transaction.put(&layout::key_entry(key), &prefix)?;

    // The event starts with the same meta as the key's entry.
    layout::write_numbers(&mut prefix, [key.len() as u64]);
    transaction.put(&meta.position.key(EVENT), [&prefix, key, inline].concat())?;
    if !overflow.is_empty() {
        transaction.put(&meta.position.key(OVERFLOW), overflow)?;
    }
    Ok(())
}

/// Attaches a key to a lease.
pub(crate) fn attach(transaction: &mut Transaction, id: i64, key: &[u8]) -> Result<(), Failure> {
    let mut lease = View::Live(transaction.store()).lease(id).ok_or(Error::LeaseNotFound)?;
    if lease.keys >= LEASE_KEYS_MAX {
        return Err(Error::LeaseFull.into());
    }
    lease.keys += 1;
    transaction.put(&layout::lease_entry(LEASE, id), lease.encode())?;
    transaction.put(&layout::attachment(id, key), Vec::new())
}
