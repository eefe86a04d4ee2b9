//! The built-in key-value state machine: put, get, delete, compare-and-set, scan and transaction. Its requests and
//! replies are defined in [`lockstep_types::kv`].

mod scan;
#[cfg(test)]
mod tests;
mod transaction;

use bytes::Bytes;
use lockstep_types::kv::{BLOCK_REPLY_BYTES_MAX, Expected, KvOperation, KvReply, KvRequest, Versioned};
use lockstep_types::limits::REQUEST_BYTES_MAX;
use lockstep_types::{Failure, FeatureLevel};

use crate::machine::{Code, Context, Instance, StateMachine, Unavailable};
use crate::snapshot::COUNT_MAX;
use crate::store::{Store, Value};
use crate::transaction::Transaction;

/// A map from keys to versioned values. Each stored value starts with its 8-byte version, so both share one allocation.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyValue;

impl KeyValue {
    /// The name of this machine in a genesis.
    pub const NAME: &str = "KeyValue";
}

impl StateMachine for KeyValue {
    fn instantiate(&self, _: Option<&Code>) -> Result<Box<dyn Instance>, Unavailable> {
        Ok(Box::new(KeyValueInstance::default()))
    }

    fn runs_inline(&self) -> bool {
        true
    }

    fn initial_level(&self) -> FeatureLevel {
        FeatureLevel::BASE
    }

    fn may_free_space(&self, request: &[u8]) -> bool {
        match KvRequest::decode(request) {
            Ok(KvRequest::Delete { .. }) => true,
            Ok(KvRequest::Transaction(transaction)) => {
                let mut operations = transaction.then.iter().chain(&transaction.otherwise);
                !operations.any(|operation| matches!(operation, KvOperation::Put { .. }))
            }
            _ => false,
        }
    }

    fn check(&self, key: &[u8], value: &[u8]) -> Result<(), &'static str> {
        let Some((version, value)) = value.split_first_chunk() else {
            return Err("the value has no version");
        };
        if key.is_empty() {
            return Err("the key is empty");
        }
        if !(1..=COUNT_MAX).contains(&u64::from_le_bytes(*version)) {
            return Err("the version is out of range");
        }
        if value.len() > REQUEST_BYTES_MAX {
            return Err("the value is larger than a request");
        }
        Ok(())
    }
}

/// The key-value machine during one block. It never fails a request, because its replies have their own errors.
#[derive(Debug)]
pub(crate) struct KeyValueInstance {
    budget: ReplyBudget,
}

impl Default for KeyValueInstance {
    fn default() -> Self {
        KeyValueInstance { budget: ReplyBudget(BLOCK_REPLY_BYTES_MAX) }
    }
}

impl Instance for KeyValueInstance {
    fn apply(&mut self, _: &Context, request: &[u8], transaction: &mut Transaction) -> Result<Bytes, Failure> {
        Ok(match KvRequest::decode(request) {
            Ok(request) => execute(request, transaction.store_mut(), &mut self.budget).encode(),
            Err(_) => KvReply::Invalid.encode(),
        })
    }

    fn query(&mut self, _: &Context, request: &[u8], store: &Store) -> Result<Bytes, Failure> {
        Ok(query(request, store))
    }

    fn prefetch(&self, requests: &[&[u8]], store: &Store) {
        store.prefetch(requests.iter().filter_map(|request| KvRequest::decode(*request).ok()?.key().copied()));
    }
}

fn query(request: &[u8], store: &Store) -> Bytes {
    let mut budget = ReplyBudget(BLOCK_REPLY_BYTES_MAX);
    let reply = match KvRequest::decode(request) {
        Ok(KvRequest::Get { key }) => match store.get(key) {
            // A reply that owns the value would cost a second copy.
            Some(stored) => return KvReply::encode_found(version(&stored), &stored[VERSION_BYTES..]),
            None => KvReply::Missing,
        },
        Ok(KvRequest::Scan(scan)) => scan::scan(&scan, store, &mut budget),
        Ok(KvRequest::Transaction(transaction)) => transaction::query(&transaction, store, &mut budget),
        Ok(KvRequest::Put { .. } | KvRequest::Delete { .. } | KvRequest::CompareAndSet { .. }) | Err(_) => {
            KvReply::Invalid
        }
    };
    reply.encode()
}

/// The bytes that the replies of the current block may still use. See [`BLOCK_REPLY_BYTES_MAX`].
#[derive(Debug)]
struct ReplyBudget(usize);

impl ReplyBudget {
    /// Deducts `bytes` and returns true, or returns false if the budget is too small.
    fn take(&mut self, bytes: usize) -> bool {
        let enough = bytes <= self.0;
        if enough {
            self.0 -= bytes;
        }
        enough
    }
}

fn execute(request: KvRequest<&[u8]>, store: &mut Store, budget: &mut ReplyBudget) -> KvReply {
    match request {
        KvRequest::Put { key, value } => KvReply::Written { version: put(key, value, store) },
        KvRequest::Get { key } => bounded(get(key, store), budget),
        KvRequest::Delete { key } => match store.delete(key) {
            true => KvReply::Deleted,
            false => KvReply::Missing,
        },
        KvRequest::CompareAndSet { key, expected, value } => {
            let current = store.get(key);
            if holds(&expected, current.as_deref()) {
                KvReply::Written { version: put(key, value, store) }
            } else {
                bounded(KvReply::Mismatch { current: current.as_deref().map(versioned) }, budget)
            }
        }
        KvRequest::Scan(scan) => scan::scan(&scan, store, budget),
        KvRequest::Transaction(transaction) => transaction::execute(&transaction, store, budget),
    }
}

/// Charges the value in a reply to the budget, or replaces the reply with `Omitted` if it does not fit. This hides no
/// write, because only requests that changed nothing return a value.
fn bounded(reply: KvReply, budget: &mut ReplyBudget) -> KvReply {
    let value_bytes = match &reply {
        KvReply::Found(found) | KvReply::Mismatch { current: Some(found) } => found.value.len(),
        KvReply::Written { .. }
        | KvReply::Missing
        | KvReply::Deleted
        | KvReply::Mismatch { current: None }
        | KvReply::Invalid
        | KvReply::Omitted
        | KvReply::Scanned(_)
        | KvReply::Transaction(_)
        | KvReply::TooLarge => 0,
    };
    if budget.take(value_bytes) { reply } else { KvReply::Omitted }
}

fn get(key: &[u8], store: &Store) -> KvReply {
    store.get(key).map_or(KvReply::Missing, |stored| KvReply::Found(versioned(&stored)))
}

/// Writes a key and returns its new version.
fn put(key: &[u8], value: &[u8], store: &mut Store) -> u64 {
    store.put_with(key, |current, stored| {
        let version = current.map_or(0, version) + 1;
        stored.extend_from_slice(&version.to_le_bytes());
        stored.extend_from_slice(value);
        version
    })
}

/// Returns whether a key's stored value is as expected. A missing key has the version 0.
fn holds(expected: &Expected<&[u8]>, current: Option<&Value>) -> bool {
    match expected {
        Expected::Version(expected) => *expected == current.map_or(0, version),
        Expected::Value(expected) => current.is_some_and(|current| current[VERSION_BYTES..] == **expected),
        Expected::Exists => current.is_some(),
    }
}

const VERSION_BYTES: usize = size_of::<u64>();

fn version(stored: &Value) -> u64 {
    let bytes = stored.first_chunk().expect("every stored value starts with its version");
    u64::from_le_bytes(*bytes)
}

/// Raises the version at the start of a stored value.
pub(crate) fn raise_version(stored: &mut [u8], by: u64) {
    if let Some(bytes) = stored.first_chunk_mut() {
        *bytes = u64::from_le_bytes(*bytes).saturating_add(by).to_le_bytes();
    }
}

/// Splits a stored value into its version and the client's value.
fn versioned(stored: &Value) -> Versioned {
    Versioned { value: stored.slice_ref(&stored[VERSION_BYTES..]), version: version(stored) }
}
