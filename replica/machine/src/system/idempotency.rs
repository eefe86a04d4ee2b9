//! Idempotency keys, which make a retry safe without a session (`docs/internals/protocol.md#idempotency-keys`).
//!
//! The table maps each key to the digest of its request and to its outcome. Keys age by the service clock, which never
//! runs faster than real time. A full table refuses new keys rather than forget a young one, because a client cannot
//! tell that its key was forgotten.
//!
//! A full table has a *reserve*, so that the client which has filled it stops only itself. A [`Source`] may add a key
//! while it holds less than is left of the reserve. However many take from it, some is thus left for the next.
//!
//! Each key has two entries. If `order-7` is the 41st key, and its request is executed when the clock is at 90 s:
//!
//! ```text
//! k "order-7"          ->  digest of the request, outcome
//! l 41, source, size   ->  90 s, "order-7"
//! ```
//!
//! A retry reads the first entry. The second one orders the keys by age, so the oldest key is the first in its table.
//! Its source and size, which only a request with a source has, give the *holdings*: how much each source holds.

use std::ops::{Bound, Range};

use bytes::Bytes;
use imbl::OrdMap;
use lockstep_types::codec::{Reader, Writer};
use lockstep_types::limits::IDEMPOTENCY_KEY_BYTES_MAX;
use lockstep_types::source::Source;
use lockstep_types::{DecodeError, Digest, Failure, FailureCode, FeatureLevel, Outcome, planted};

use super::retention::{Retention, Room};
use super::{System, key, split_number};
use crate::executor::REPLY_BYTES_MAX;

pub(super) const BY_KEY: u8 = b'k';
pub(super) const BY_AGE: u8 = b'l';

/// The approximate memory that a key needs in addition to its content.
const KEY_OVERHEAD: u64 = 256;
/// The maximum number of keys that one tick removes for their age.
const EXPIRED_PER_TICK: usize = 1024;

/// The reserve is this part of the table's size.
const RESERVE_DIVISOR: u64 = 8;

/// The number of the newest keys that count as held. The holdings are in memory, and each key may have its own source.
const HELD_KEYS_MAX: u64 = 1 << 16;
/// The keys that stop counting at once. Finding them takes a search in each layer of a store that has spilled.
const RELEASED_KEYS: u64 = 256;

/// The size of the newest keys of each client, and of each of its connections.
pub(super) type Holdings = OrdMap<(u32, Option<u32>), u64>;

/// The factor by which young keys may exceed the usual size of the table, if all voters have the capacity.
pub const KEY_GROWTH_MAX: u64 = 12;

/// What the table knows about a request with an idempotency key.
#[derive(Debug)]
pub(crate) enum Recall {
    /// The key is new.
    New,
    /// The request was executed earlier, with this outcome.
    Executed(Outcome),
    /// The request must not be executed.
    Refused(Failure),
}

impl System {
    /// Looks up a key. A stored outcome is for this request if it has one of these digests.
    pub fn recall(&self, name: &[u8], request: [Digest; 2]) -> Recall {
        match self.store.get(&key(BY_KEY, &[name])).map(|value| decode(&value.to_bytes())) {
            Some(Ok((first, outcome))) if request.contains(&first) || planted!("key-reuse-ignored") => {
                Recall::Executed(outcome)
            }
            Some(Ok(_)) => Recall::Refused(FailureCode::KeyReused.into()),
            _ => Recall::New,
        }
    }

    /// Returns whether there is space for a new key, after dropping old ones.
    pub fn make_space_for_key(&mut self) -> bool {
        while self.totals.key_bytes >= self.key_bytes_max(self.block.room).max(self.block.floor.keys) {
            if !self.forget_oldest_key(self.retention.key_age_min) {
                return false;
            }
        }
        true
    }

    /// Returns whether a source may add a key to the full table. The first half of the reserve also serves the modest
    /// connections of a greedy client, because all programs behind one address are one client.
    pub fn has_reserve_for(&self, Source { client, connection }: Source) -> bool {
        let bytes_max = self.key_bytes_max(self.block.room);
        let reserve = bytes_max / RESERVE_DIVISOR;
        let reserve_left = bytes_max.saturating_add(reserve).saturating_sub(self.totals.key_bytes);
        let first_half_left = reserve_left.saturating_sub(reserve / 2);
        let held_by = |holder| self.key_holdings.get(&holder).copied().unwrap_or(0);
        held_by((client, None)) < reserve_left || held_by((client, Some(connection))) < first_half_left
    }

    /// Adds the size of a key to the holdings of its source, or subtracts it if `sign` is -1, if it is among the
    /// newest. `entry` is the key of its entry by age, without the table.
    fn count_holding(&mut self, entry: &[u8], sign: i64) {
        let newest = first_held(self.registers.last_key)..=self.registers.last_key;
        let Some((number, holding)) = split_number(entry) else { return };
        if !newest.contains(&number) {
            return;
        }
        let Some((Source { client, connection }, bytes)) = read_holding(holding) else { return };
        for holder in [(client, None), (client, Some(connection))] {
            let held = self.key_holdings.entry(holder).or_default();
            *held = held.saturating_add_signed(sign * i64::from(bytes));
            if *held == 0 {
                self.key_holdings.remove(&holder);
            }
        }
    }

    pub fn key_holders(&self) -> usize {
        self.key_holdings.len()
    }

    /// Counts the holdings of imported keys, once the number of the newest is known.
    pub fn count_imported_holdings(&mut self) {
        let last_key = self.registers.last_key;
        self.count_holdings(first_held(last_key)..last_key + 1, 1);
    }

    /// Stops counting the keys that the next one pushes out of the newest.
    fn release_oldest_holdings(&mut self) {
        let released = first_held(self.registers.last_key)..first_held(self.registers.last_key + 1);
        if !released.is_empty() && !self.key_holdings.is_empty() {
            self.count_holdings(released, -1);
        }
    }

    /// Is [`System::count_holding`] for all keys with these numbers.
    fn count_holdings(&mut self, numbers: Range<u64>, sign: i64) {
        let start = key(BY_AGE, &[&numbers.start.to_be_bytes()]);
        let end = key(BY_AGE, &[&numbers.end.to_be_bytes()]);
        for (entry, _) in self.store.freeze().range(Bound::Included(&start), Bound::Excluded(&end)) {
            self.count_holding(&entry[1..], sign);
        }
    }

    /// Returns the size at which the table is full.
    pub fn key_bytes_max(&self, room: Room) -> u64 {
        let factor = if self.keys_may_grow() { KEY_GROWTH_MAX } else { 1 };
        let own_bytes = self.retention.key_bytes.saturating_mul(factor).min(self.registers.quota.table_bytes());
        // The room is never below the fixed size. It is a share of the spare quota only if it is above.
        let shared_bytes = if room.keys > self.retention.key_bytes { room.keys } else { 0 };
        own_bytes.max(shared_bytes)
    }

    fn keys_may_grow(&self) -> bool {
        self.level() >= FeatureLevel::MORE_KEYS && self.registers.quota.capacity.is_some()
    }

    /// Returns whether young keys may soon fill the table, although the voters have the capacity for more.
    pub fn keys_need_space(&self) -> bool {
        let Retention { key_bytes, key_age_min, .. } = self.retention;
        let is_nearly_full = self.totals.key_bytes >= key_bytes / 4 * 3;
        let may_have_capacity = self.registers.quota.capacity.is_none_or(|capacity| capacity.table_bytes > key_bytes);
        if !is_nearly_full || !may_have_capacity {
            return false;
        }
        self.oldest_key_age().is_some_and(|age| age < key_age_min + key_age_min / 2)
    }

    /// Returns the microseconds until a key of this age reaches the minimum age, or since then if negative.
    pub fn key_due(&self, age: u64) -> Option<i64> {
        self.retention.key_age_min.checked_signed_diff(age)
    }

    pub(super) fn oldest_key_age(&self) -> Option<u64> {
        if self.totals.keys == 0 {
            return None;
        }
        let (_, oldest) = self.first::<BY_AGE>()?;
        let (first_use, _) = split_number(&oldest)?;
        Some(self.registers.clock.saturating_sub(first_use))
    }

    /// Stores the outcome of a new key.
    pub fn remember(&mut self, name: &[u8], request: Digest, outcome: &Outcome, source: Option<Source>) {
        let mut value = Writer::default();
        value.raw(request.as_bytes());
        outcome.write(&mut value);
        let value = value.finish();
        self.count_key(name, &value);
        self.store.put_unbounded(&key(BY_KEY, &[name]), &value);

        // Add the entry by age, and count it for its source.
        self.release_oldest_holdings();
        self.registers.last_key += 1;
        let first_use_and_name = [&self.registers.clock.to_be_bytes(), name].concat();
        let size = (key_bytes(name, &value) as u32).to_be_bytes();
        let holding = match source {
            Some(source) => [&source.to_bytes()[..], &size].concat(),
            None => Vec::new(),
        };
        let by_age = key(BY_AGE, &[&self.registers.last_key.to_be_bytes(), &holding]);
        self.count_holding(&by_age[1..], 1);
        self.store.put(&by_age, &first_use_and_name);
    }

    /// Removes a bounded number of keys that have outlasted their period, or the minimum age if the table has grown.
    pub fn expire_keys(&mut self) {
        for _ in 0..EXPIRED_PER_TICK {
            let age = if self.have_keys_grown() { self.retention.key_age_min } else { self.key_period() };
            if self.totals.key_bytes < self.block.floor.keys || !self.forget_oldest_key(age) {
                return;
            }
        }
    }

    /// Returns whether the table has grown beyond the room for keys that are older than their minimum age.
    fn have_keys_grown(&self) -> bool {
        self.keys_may_grow() && self.totals.key_bytes > self.block.room.keys
    }

    /// Removes the old keys whose room the block's writes have taken.
    pub(super) fn trim_keys(&mut self) {
        while self.have_keys_grown() && self.totals.key_bytes > self.block.floor.keys {
            if !self.forget_oldest_key(self.retention.key_age_min) {
                return;
            }
        }
    }

    /// Removes the oldest key and returns true, if it has reached this age.
    fn forget_oldest_key(&mut self, age: u64) -> bool {
        let Some((number, value)) = self.first::<BY_AGE>() else { return false };
        let Some((first_use, name)) = split_number(&value) else { return false };
        let age_min = if planted!("young-key-forgotten") { age / 2 } else { age };
        if self.registers.clock.saturating_sub(first_use) < age_min {
            return false;
        }

        let by_age = key(BY_AGE, &[&number]);
        let by_key = key(BY_KEY, &[name]);
        if let Some(value) = self.store.get(&by_key) {
            self.totals.key_bytes -= key_bytes(name, &value);
            self.totals.keys -= 1;
        }
        self.count_holding(&by_age[1..], -1);
        self.store.delete(&by_age);
        self.store.delete(&by_key);
        true
    }

    pub(super) fn restore_key(&mut self, name: &[u8], value: &Bytes) -> Result<(), &'static str> {
        let is_valid = decode(value).is_ok_and(|(_, outcome)| is_result(&outcome));
        if !is_valid {
            return Err("malformed idempotency key");
        }
        self.count_key(name, value);
        Ok(())
    }

    pub(super) fn restore_age(&mut self, number: &[u8], value: &[u8]) -> Result<(), &'static str> {
        let is_known = |holding: &[u8]| {
            holding.is_empty() || (self.level() >= FeatureLevel::SHARES && read_holding(holding).is_some())
        };
        match (split_number(number), split_number(value)) {
            (Some((_, holding)), Some((_, name))) if is_known(holding) && name.len() <= IDEMPOTENCY_KEY_BYTES_MAX => {
                self.count_holding(number, 1);
                Ok(())
            }
            _ => Err("malformed age of an idempotency key"),
        }
    }

    fn count_key(&mut self, name: &[u8], value: &[u8]) {
        self.totals.keys += 1;
        self.totals.key_bytes += key_bytes(name, value);
    }
}

/// Returns the number of the oldest key that counts as held.
fn first_held(last_key: u64) -> u64 {
    (last_key + 1).saturating_sub(HELD_KEYS_MAX).next_multiple_of(RELEASED_KEYS)
}

fn read_holding(holding: &[u8]) -> Option<(Source, u32)> {
    let (source, bytes) = holding.split_first_chunk()?;
    Some((Source::from_bytes(*source), u32::from_be_bytes(bytes.try_into().ok()?)))
}

/// The key is stored in both tables.
fn key_bytes(name: &[u8], value: &[u8]) -> u64 {
    KEY_OVERHEAD + (2 * name.len() + value.len()) as u64
}

/// Returns whether a request can have this outcome. A session caches a recalled outcome, and takes no other.
pub(super) fn is_result(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Replied { reply } | Outcome::Failed { failure: Failure { detail: reply, .. } }
        if reply.len() <= REPLY_BYTES_MAX)
}

/// Returns the digest of the request and the outcome that are stored for a key.
pub(super) fn decode(value: &Bytes) -> Result<(Digest, Outcome), DecodeError> {
    let mut reader = Reader::new(value.clone());
    let request = reader.digest("request digest")?;
    let outcome = reader.raw(reader.remaining(), "outcome")?;
    Ok((request, Outcome::decode(outcome)?))
}
