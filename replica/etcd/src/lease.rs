//! Leases. Each has a timer on the service clock, which never runs faster than real time and stands still while there
//! is no leader. An election or an outage therefore neither resets leases nor expires them all at once.

use lockstep_machine::{Context, Transaction};
use lockstep_types::{Failure, planted};

use crate::Error;
use crate::layout::{self, LEASE, LEASE_COUNT, Lease};
use crate::limits::{LEASES_MAX, TTL_MAX, TTL_MIN};
use crate::view::View;
use crate::write::Revision;

/// The milliseconds that a lease lasts beyond its TTL. A client starts to count when the response arrives, which is
/// later than the renewal in the log.
pub const GRACE_MS: u64 = 500;
/// A bit that every chosen id has. CoreDNS reads the low 32 bits of a lease id as the TTL of a record.
const ID_BIT: u64 = 1 << 30;

/// Grants a lease, and returns its id and its TTL.
pub(crate) fn grant(context: &Context, transaction: &mut Transaction, id: i64, ttl: i64) -> Result<[i64; 2], Failure> {
    let view = View::Live(transaction.store());
    let id = match id {
        _ if ttl > TTL_MAX => return Err(Error::TtlTooLarge.into()),
        0 => free_id(view, context.seed()),
        id if view.lease(id).is_some() => return Err(Error::LeaseExists.into()),
        id => id,
    };
    let ttl = ttl.max(TTL_MIN);
    store(transaction, id, Lease { ttl, renewed: context.clock, keys: 0 }, ttl)?;
    Ok([id, ttl])
}

fn free_id(view: View<'_>, mut seed: u64) -> i64 {
    loop {
        let id = ((seed | ID_BIT) & (u64::MAX >> 1)).cast_signed();
        if view.lease(id).is_none() {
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
    name.strip_prefix(&[LEASE])?.try_into().ok().map(i64::from_be_bytes)
}

/// Removes a lease, and deletes its keys in key order.
pub(crate) fn revoke(revision: &mut Revision<'_>, id: i64) -> Result<(), Failure> {
    let name = layout::lease_entry(LEASE, id);
    if !revision.transaction.delete(&name)? {
        return Err(Error::LeaseNotFound.into());
    }
    change_count(revision.transaction, -1)?;
    revision.transaction.cancel_timer(name.to_vec())?;
    let view = revision.view();
    let keys: Vec<_> = view.attached(id).filter_map(|key| Some((key.to_vec(), view.newest(key)?))).collect();
    keys.iter().try_for_each(|(key, current)| revision.delete(key, current))
}

fn change_count(transaction: &mut Transaction, change: i32) -> Result<(), Failure> {
    match View::Live(transaction.store()).lease_count().saturating_add_signed(change) {
        0 => transaction.delete(&[LEASE_COUNT]).map(drop),
        count if change > 0 && count > LEASES_MAX => Err(Error::TooManyLeases.into()),
        count => transaction.put(&[LEASE_COUNT], count.to_be_bytes()),
    }
}
