//! A reference model of the key-value machine that keeps every version of every key.
//!
//! A *position* is the number of requests executed so far. The model can evaluate a read at any past position.

use std::collections::BTreeMap;

use bytes::Bytes;
use lockstep_types::kv::{
    Compare, Entry, Expected, KvOperation, KvReply, KvRequest, OperationReply, Page, Scan, Transaction,
    TransactionReply, Versioned,
};
use lockstep_types::quota::ENTRY_OVERHEAD;

/// The history of all keys.
#[derive(Debug, Default)]
pub(super) struct Model {
    keys: BTreeMap<Bytes, Vec<State>>,
    /// The position of the last executed request.
    position: u64,
}

/// The value of a key from a position onwards.
#[derive(Clone, Debug, PartialEq, Eq)]
struct State {
    from: u64,
    value: Option<Versioned>,
}

impl Model {
    /// Executes a request and returns its position and its reply.
    pub fn execute(&mut self, body: &Bytes) -> (u64, KvReply) {
        self.position += 1;
        let reply = match KvRequest::decode(body.clone()) {
            Err(_) => KvReply::Invalid,
            Ok(KvRequest::Get { key }) => self.get(&key, self.position),
            Ok(KvRequest::Scan(scan)) => self.scan(&scan, self.position),
            Ok(KvRequest::Put { key, value }) => KvReply::Written { version: self.put(key, value) },
            Ok(KvRequest::Delete { key }) if self.delete(&key) => KvReply::Deleted,
            Ok(KvRequest::Delete { .. }) => KvReply::Missing,
            Ok(KvRequest::CompareAndSet { key, expected, value }) => {
                if self.holds(&key, &expected) {
                    KvReply::Written { version: self.put(key, value) }
                } else {
                    KvReply::Mismatch { current: self.value(&key, self.position) }
                }
            }
            Ok(KvRequest::Transaction(transaction)) => self.transaction(transaction),
        };
        (self.position, reply)
    }

    fn transaction(&mut self, Transaction { compares, then, otherwise }: Transaction) -> KvReply {
        let held = compares.iter().all(|Compare { key, expected }| self.holds(key, expected));
        let operations = if held { then } else { otherwise };
        let done = |operation| match operation {
            KvOperation::Put { key, value } => OperationReply::Put { version: self.put(key, value) },
            KvOperation::Get { key } => OperationReply::Get { found: self.value(&key, self.position) },
            KvOperation::Delete { key } => OperationReply::Delete { deleted: self.delete(&key) },
        };
        KvReply::Transaction(TransactionReply { held, replies: operations.into_iter().map(done).collect() })
    }

    /// Returns the first position at or after `floor` at which a read would return `reply`.
    pub fn seen_at(&self, request: &KvRequest, reply: &KvReply, floor: u64) -> Option<u64> {
        let states: Vec<&Vec<State>> = match request {
            KvRequest::Get { key } => self.keys.get(key).into_iter().collect(),
            KvRequest::Scan(scan) => {
                self.keys.iter().filter(|(key, _)| in_range(scan, key)).map(|(_, states)| states).collect()
            }
            KvRequest::Put { .. }
            | KvRequest::Delete { .. }
            | KvRequest::CompareAndSet { .. }
            | KvRequest::Transaction(_) => unreachable!("clients never submit a write as a read"),
        };
        // The reply can change only where one of these keys changes.
        let changes = states.into_iter().flatten().map(|state| state.from);
        let mut positions: Vec<u64> = changes.filter(|from| *from > floor).collect();
        positions.push(floor);
        positions.sort_unstable();
        positions.into_iter().find(|position| {
            let then = match request {
                KvRequest::Get { key } => self.get(key, *position),
                KvRequest::Scan(scan) => self.scan(scan, *position),
                KvRequest::Put { .. }
                | KvRequest::Delete { .. }
                | KvRequest::CompareAndSet { .. }
                | KvRequest::Transaction(_) => return false,
            };
            then == *reply
        })
    }

    /// Takes back the last request.
    pub fn undo(&mut self) {
        for states in self.keys.values_mut() {
            states.pop_if(|state| state.from == self.position);
        }
        self.position -= 1;
    }

    /// Returns the size of the keys as the quota counts it. A stored value includes its version.
    pub fn bytes(&self) -> u64 {
        let live = self.keys.iter().filter_map(|(key, states)| Some((key, states.last()?.value.as_ref()?)));
        live.map(|(key, found)| ENTRY_OVERHEAD + (key.len() + size_of::<u64>() + found.value.len()) as u64).sum()
    }

    /// Iterates over the keys that exist, in order.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.keys.keys().filter(|key| self.version(key) > 0)
    }

    /// Returns the current version of a key, or 0 if the key does not exist.
    pub fn version(&self, key: &Bytes) -> u64 {
        self.value(key, self.position).map_or(0, |value| value.version)
    }

    fn value(&self, key: &Bytes, position: u64) -> Option<Versioned> {
        let states = self.keys.get(key)?;
        let after = states.partition_point(|state| state.from <= position);
        states[..after].last()?.value.clone()
    }

    fn get(&self, key: &Bytes, position: u64) -> KvReply {
        self.value(key, position).map_or(KvReply::Missing, KvReply::Found)
    }

    fn scan(&self, scan: &Scan, position: u64) -> KvReply {
        let in_range = self.keys.keys().filter(|key| in_range(scan, key));
        let mut found = in_range.filter_map(|key| Some((key.clone(), self.value(key, position)?)));
        let entries = found.by_ref().take(scan.limit as usize).map(|(key, mut found)| {
            if scan.keys_only {
                found.value = Bytes::new();
            }
            Entry { key, found }
        });
        let entries = entries.collect();
        KvReply::Scanned(Page { entries, next: found.next().map(|(key, _)| key) })
    }

    fn holds(&self, key: &Bytes, expected: &Expected) -> bool {
        let current = self.value(key, self.position);
        match expected {
            Expected::Version(version) => current.map_or(0, |current| current.version) == *version,
            Expected::Value(value) => current.is_some_and(|current| current.value == *value),
            Expected::Exists => current.is_some(),
        }
    }

    fn put(&mut self, key: Bytes, value: Bytes) -> u64 {
        let version = self.version(&key) + 1;
        self.set(key, Some(Versioned { value, version }));
        version
    }

    fn delete(&mut self, key: &Bytes) -> bool {
        let exists = self.value(key, self.position).is_some();
        if exists {
            self.set(key.clone(), None);
        }
        exists
    }

    fn set(&mut self, key: Bytes, value: Option<Versioned>) {
        let from = self.position;
        let states = self.keys.entry(key).or_default();
        // Intermediate values within a transaction are never visible.
        if states.last().is_some_and(|last| last.from == from) {
            states.pop();
        }
        states.push(State { from, value });
    }
}

fn in_range(scan: &Scan, key: &Bytes) -> bool {
    *key >= scan.start && (scan.end.is_empty() || *key < scan.end)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &'static str, value: &'static str) -> KvRequest {
        KvRequest::Put { key: key.into(), value: value.into() }
    }

    fn found(value: &'static str, version: u64) -> KvReply {
        KvReply::Found(Versioned { value: value.into(), version })
    }

    #[test]
    fn read_older_than_its_floor_is_rejected() {
        let mut model = Model::default();
        model.execute(&put("a", "1").encode());
        model.execute(&put("a", "2").encode());
        model.execute(&put("b", "3").encode());
        let get = KvRequest::Get { key: "a".into() };
        assert_eq!(model.seen_at(&get, &KvReply::Missing, 0), Some(0));
        assert_eq!(model.seen_at(&get, &KvReply::Missing, 1), None);
        assert_eq!(model.seen_at(&get, &found("1", 1), 1), Some(1));
        assert_eq!(model.seen_at(&get, &found("1", 1), 2), None);
        assert_eq!(model.seen_at(&get, &found("2", 2), 0), Some(2));
        assert_eq!(model.seen_at(&get, &found("2", 2), 3), Some(3));
        assert_eq!(model.seen_at(&get, &found("2", 3), 0), None);
    }

    #[test]
    fn scan_that_mixes_two_states_is_rejected() {
        let mut model = Model::default();
        for request in [put("a", "1"), put("b", "1"), put("a", "2"), put("b", "2")] {
            model.execute(&request.encode());
        }
        let scan = KvRequest::Scan(Scan::all());
        let page = |a: (&'static str, u64), b: (&'static str, u64)| {
            let entry = |key: &'static str, (value, version): (&'static str, u64)| Entry {
                key: key.into(),
                found: Versioned { value: value.into(), version },
            };
            KvReply::Scanned(Page { entries: vec![entry("a", a), entry("b", b)], next: None })
        };
        assert_eq!(model.seen_at(&scan, &page(("2", 2), ("1", 1)), 0), Some(3));
        assert_eq!(model.seen_at(&scan, &page(("2", 2), ("2", 2)), 0), Some(4));
        // The old value of `a` never coexisted with the new value of `b`.
        assert_eq!(model.seen_at(&scan, &page(("1", 1), ("2", 2)), 0), None);
    }

    #[test]
    fn transaction_hides_intermediate_values() {
        let mut model = Model::default();
        let then = ["1", "2"].map(|value| KvOperation::Put { key: "a".into(), value: value.into() }).to_vec();
        let transaction = Transaction { compares: vec![Compare::missing("a")], then, otherwise: vec![] };
        let (position, reply) = model.execute(&KvRequest::Transaction(transaction).encode());
        let replies = vec![OperationReply::Put { version: 1 }, OperationReply::Put { version: 2 }];
        assert_eq!((position, reply), (1, KvReply::Transaction(TransactionReply { held: true, replies })));
        let get = KvRequest::Get { key: "a".into() };
        assert_eq!(model.seen_at(&get, &found("1", 1), 0), None);
        assert_eq!(model.seen_at(&get, &found("2", 2), 0), Some(1));
    }
}
