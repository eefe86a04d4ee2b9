//! The client keys that may sign requests in the Byzantine model, and the number of the last admin request.

use std::ops::Bound;

use lockstep_proof::PublicKey;
use lockstep_types::FailureCode;

use super::{System, key, split_number};
use crate::store::Key;

pub(super) const KEYS: u8 = b'a';
pub(super) const COUNTERS: u8 = b'b';
pub(super) const GATEWAYS: u8 = b'G';

/// The maximum number of authorized client keys.
pub const CLIENT_KEYS_MAX: usize = 1024;

impl System {
    /// Returns the number of an authorized key. Numbers start at 1 and are never reused.
    pub fn client_key_number(&self, client: &PublicKey) -> Option<u32> {
        let value = self.store.get(&key(KEYS, &[&client.0]))?;
        Some(u32::from_be_bytes(*value.first_chunk()?))
    }

    pub fn client_keys(&self) -> impl Iterator<Item = PublicKey> {
        let entries = self.store.range(Bound::Included(&[KEYS]), Bound::Excluded(&[KEYS + 1]));
        entries.filter_map(|(key, _)| key.last_chunk().copied().map(PublicKey))
    }

    pub fn add_client_key(&mut self, client: &PublicKey) -> Result<(), FailureCode> {
        if self.client_key_number(client).is_some() {
            return Ok(());
        }
        let (sequence, last_key) = self.counters();
        let number = last_key.checked_add(1).ok_or(FailureCode::TooManyKeys)?;
        if self.client_keys().count() >= CLIENT_KEYS_MAX {
            return Err(FailureCode::TooManyKeys);
        }
        self.store.put(&key(KEYS, &[&client.0]), &number.to_be_bytes());
        self.set_counters(sequence, number);
        Ok(())
    }

    pub fn revoke_client_key(&mut self, client: &PublicKey) {
        self.store.delete(&key(KEYS, &[&client.0]));
        self.store.delete(&key(GATEWAYS, &[&client.0]));
    }

    /// Sets whether a key may vouch for visitors, and returns whether it is authorized.
    pub fn trust_gateway(&mut self, client: &PublicKey, is_trusted: bool) -> bool {
        let is_authorized = self.client_key_number(client).is_some();
        if is_trusted && is_authorized {
            self.store.put(&key(GATEWAYS, &[&client.0]), &[]);
        } else {
            self.store.delete(&key(GATEWAYS, &[&client.0]));
        }
        is_authorized
    }

    pub fn is_gateway(&self, client: &PublicKey) -> bool {
        self.store.get(&key(GATEWAYS, &[&client.0])).is_some()
    }

    pub fn gateways(&self) -> impl Iterator<Item = Key<'_>> {
        self.under(&[GATEWAYS]).map(|(client, _)| client)
    }

    pub fn admin_sequence(&self) -> u64 {
        let (sequence, _) = self.counters();
        sequence
    }

    pub fn set_admin_sequence(&mut self, sequence: u64) {
        let (_, last_key) = self.counters();
        self.set_counters(sequence, last_key);
    }

    /// Returns the last admin sequence number, and the number of the last key.
    fn counters(&self) -> (u64, u32) {
        self.store.get(&[COUNTERS]).and_then(|value| decode_counters(&value)).unwrap_or_default()
    }

    fn set_counters(&mut self, sequence: u64, last_key: u32) {
        self.store.put(&[COUNTERS], &[&sequence.to_be_bytes()[..], &last_key.to_be_bytes()].concat());
    }
}

fn decode_counters(value: &[u8]) -> Option<(u64, u32)> {
    let (sequence, last_key) = split_number(value)?;
    Some((sequence, u32::from_be_bytes(last_key.try_into().ok()?)))
}

pub(super) fn check_key(client: &[u8], number: &[u8]) -> Result<(), &'static str> {
    if (client.len(), number.len()) == (32, 4) { Ok(()) } else { Err("malformed client key") }
}

pub(super) fn check_counters(rest: &[u8], value: &[u8]) -> Result<(), &'static str> {
    if rest.is_empty() && decode_counters(value).is_some() { Ok(()) } else { Err("malformed admin counters") }
}

pub(super) fn check_gateway(client: &[u8], value: &[u8]) -> Result<(), &'static str> {
    if client.len() == size_of::<PublicKey>() && value.is_empty() { Ok(()) } else { Err("malformed key of a gateway") }
}
