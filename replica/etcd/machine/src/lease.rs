//! Leases. Each has a timer on the service clock, which never runs faster than real time and stands still while there
//! is no leader. An outage therefore expires no lease.
//!
//! A client may still miss a renewal in an outage, and many try again only after their usual interval. As in etcd, an
//! election therefore restarts all TTLs. It only stores its time, which a lease consults when its timer fires. Unlike
//! in etcd, elections cannot keep an abandoned lease for ever.

use lockstep_machine::{Context, Transaction};
use lockstep_types::{Failure, planted};

use crate::Error;
use crate::layout::{self, ELECTED, LEASE, LEASE_COUNT, Lease, Meta};
use crate::limits::{LEASES_MAX, TTL_MAX, TTL_MIN, memory_of_delete};
use crate::view::View;
use crate::write::Revision;

/// The milliseconds that a lease lasts beyond its TTL. A client starts to count when the response arrives, which is
/// later than the renewal in the log.
pub const GRACE_MS: u64 = 500;
/// The seconds that an election adds to a TTL, in which clients find the new leader.
const RECONNECT_SECONDS: i64 = 3;
/// The number of such extended TTLs that a lease can last after its last renewal.
const RESTARTS_MAX: i64 = 3;
const SECOND: i64 = 1_000_000;
/// A bit that every chosen id has. CoreDNS reads the low 32 bits of a lease id as the TTL of a record.
const ID_BIT: u64 = 1 << 30;

impl View<'_> {
    /// Returns the whole seconds that remain of a lease at a time of the service clock. As in etcd, a lease that has
    /// just been renewed has one second less than its TTL.
    pub fn remaining(self, lease: &Lease, clock: u64) -> i64 {
        let elapsed = since(lease.renewed, clock).max(0);
        let left_by_renewal = (lease.ttl * SECOND).saturating_sub(elapsed);
        let left = left_by_renewal.max(self.extension(lease, clock));
        // Without one microsecond, a whole number of seconds rounds down to the next lower one.
        let seconds = left.saturating_sub(1) / SECOND;
        seconds.clamp(0, lease.ttl)
    }

    /// Returns whether a lease that has no entry still has keys. Its id is not free until they are deleted.
    fn is_expiring(self, id: i64) -> bool {
        self.attached(id).next().is_some()
    }

    fn is_taken(self, id: i64) -> bool {
        self.lease(id).is_some() || self.is_expiring(id)
    }

    /// Returns the microseconds that the last election leaves to a lease, without the grace. They may be negative.
    fn extension(self, lease: &Lease, clock: u64) -> i64 {
        let elected = self.get(&[ELECTED]).and_then(|time| time.first_chunk().copied()).map(u64::from_be_bytes);
        let Some(elected) = elected else { return i64::MIN };
        let is_renewed_after_election = since(lease.renewed, elected) < 0;
        if is_renewed_after_election {
            return i64::MIN;
        }

        // The election starts a new period, but all periods since the last renewal are bounded together.
        let period = (lease.ttl + RECONNECT_SECONDS) * SECOND;
        let in_total = (RESTARTS_MAX * period).saturating_sub(since(lease.renewed, clock));
        let restarted = period.saturating_sub(since(elected, clock));
        if planted!("etcd-restarts-unbounded") { restarted } else { restarted.min(in_total) }
    }
}

/// Returns the microseconds from one time of the service clock to another.
fn since(earlier: u64, later: u64) -> i64 {
    later.wrapping_sub(earlier).cast_signed()
}

/// Records an election.
pub(crate) fn restart_all(context: &Context, transaction: &mut Transaction) -> Result<(), Failure> {
    let has_leases = View::Live(transaction.store()).lease_count() > 0;
    if has_leases { transaction.put(&[ELECTED], context.clock.to_be_bytes()) } else { Ok(()) }
}

/// Handles the timer of a lease. Returns whether the lease has ended. If an election has extended it, the timer is set
/// again.
pub(crate) fn has_ended(context: &Context, transaction: &mut Transaction, id: i64) -> Result<bool, Failure> {
    let view = View::Live(transaction.store());
    let Some(lease) = view.lease(id) else { return Ok(view.is_expiring(id)) };
    let left_micros = view.extension(&lease, context.clock).saturating_add(GRACE_MS.cast_signed() * 1000);
    if left_micros <= 0 {
        return Ok(true);
    }
    let name = layout::lease_entry(LEASE, id).to_vec();
    transaction.set_timer(name, left_micros.cast_unsigned().div_ceil(1000))?;
    Ok(false)
}

/// Grants a lease, and returns its id and its TTL.
pub(crate) fn grant(context: &Context, transaction: &mut Transaction, id: i64, ttl: i64) -> Result<[i64; 2], Failure> {
    if ttl > TTL_MAX {
        return Err(Error::TtlTooLarge.into());
    }
    let view = View::Live(transaction.store());
    let id = match id {
        0 => free_id(view, context.seed()),
        id if view.is_taken(id) => return Err(Error::LeaseExists.into()),
        id => id,
    };
    let ttl = ttl.max(TTL_MIN);
    store(transaction, id, Lease { ttl, renewed: context.clock, keys: 0 }, ttl)?;
    Ok([id, ttl])
}

/// Chooses a positive id that has [`ID_BIT`] and that no lease uses.
fn free_id(view: View<'_>, mut seed: u64) -> i64 {
    loop {
        let id = ((seed | ID_BIT) & (u64::MAX >> 1)).cast_signed();
        if !view.is_taken(id) {
            return id;
        }
        seed = seed.wrapping_add(1);
    }
}

/// Renews a lease, and returns its TTL. Returns 0 if the lease does not exist.
pub(crate) fn keep_alive(context: &Context, transaction: &mut Transaction, id: i64) -> Result<i64, Failure> {
    let Some(lease) = View::Live(transaction.store()).lease(id) else { return Ok(0) };
    if !planted!("etcd-renewal-ignored") {
        store(transaction, id, Lease { renewed: context.clock, ..lease }, lease.ttl)?;
    }
    Ok(lease.ttl)
}

/// Stores a lease that expires after `remaining` seconds.
pub(crate) fn store(transaction: &mut Transaction, id: i64, lease: Lease, remaining: i64) -> Result<(), Failure> {
    let name = layout::lease_entry(LEASE, id);
    if transaction.store().get(&name).is_none() {
        change_count(transaction, 1)?;
    }
    transaction.put(&name, lease.encode())?;
    transaction.set_timer(name.to_vec(), remaining.cast_unsigned() * 1000 + GRACE_MS)
}

/// Returns the lease that a timer belongs to.
pub(crate) fn of_timer(name: &[u8]) -> Option<i64> {
    let id = name.strip_prefix(&[LEASE])?.try_into().ok()?;
    Some(i64::from_be_bytes(id))
}

/// Removes a lease, and deletes its keys in key order.
pub(crate) fn revoke(revision: &mut Revision<'_>, id: i64) -> Result<(), Failure> {
    if !remove(revision.transaction, id)? {
        return Err(Error::LeaseNotFound.into());
    }
    let (keys, memory) = first_keys(revision.view(), id, revision.transaction.block_memory());
    revision.check_own_memory(memory)?;
    revision.check_block_memory(memory)?;
    for (key, current) in &keys {
        revision.delete(key, current)?;
    }
    Ok(())
}

/// Does the same for a lease that has ended, which cannot be refused. Returns false if its timer must fire again.
///
/// Such leases may take half of a block's memory, and leave the rest to its requests. One that does not fit waits for
/// the next block. If it fits in none, it goes at once, and its keys go in several revisions.
pub(crate) fn expire(revision: &mut Revision<'_>, id: i64) -> Result<bool, Failure> {
    let left = revision.transaction.block_memory().map(|max| (max / 2).saturating_sub(revision.held_bytes));
    let (keys, memory) = first_keys(revision.view(), id, left);
    let fits = left.is_none_or(|left| memory <= left);
    // If the block holds nothing yet, no later block would have more room.
    let is_block_unused = revision.held_bytes == 0;
    if fits || is_block_unused {
        remove(revision.transaction, id)?;
        for (key, current) in &keys {
            revision.delete(key, current)?;
        }
    }
    Ok(fits)
}

/// Lets the timer of a lease fire again in the next block.
pub(crate) fn postpone(transaction: &mut Transaction, id: i64) -> Result<(), Failure> {
    transaction.set_timer(layout::lease_entry(LEASE, id).to_vec(), 1)
}

/// Removes the entry and the timer of a lease. Returns false if it has none.
fn remove(transaction: &mut Transaction, id: i64) -> Result<bool, Failure> {
    let name = layout::lease_entry(LEASE, id);
    if !transaction.delete(&name)? {
        return Ok(false);
    }
    change_count(transaction, -1)?;
    transaction.cancel_timer(name.to_vec())?;
    Ok(true)
}

/// Returns the first keys of a lease whose deletes fit in `memory_max`. Their memory includes the first that does not.
fn first_keys(view: View<'_>, id: i64, memory_max: Option<u64>) -> (Vec<(Vec<u8>, Meta)>, u64) {
    let mut keys = Vec::new();
    let mut memory = 0;
    for key in view.attached(id) {
        memory += memory_of_delete(&key);
        if memory_max.is_some_and(|max| memory > max) {
            break;
        }
        if let Some(newest) = view.newest(&key) {
            keys.push((key.to_vec(), newest));
        }
    }
    (keys, memory)
}

/// Adds `change` to the number of leases. The time of the last election goes with the last lease.
fn change_count(transaction: &mut Transaction, change: i32) -> Result<(), Failure> {
    let count = View::Live(transaction.store()).lease_count().saturating_add_signed(change);
    if count == 0 {
        transaction.delete(&[LEASE_COUNT])?;
        transaction.delete(&[ELECTED])?;
        return Ok(());
    }
    if change > 0 && count > LEASES_MAX {
        return Err(Error::TooManyLeases.into());
    }
    transaction.put(&[LEASE_COUNT], count.to_be_bytes())
}
