//! The random requests of the clients.

use bytes::Bytes;
use lockstep_session::Ticket;
use lockstep_types::kv::{Compare, Expected, KvOperation, KvRequest, Scan, Transaction};

use crate::checkers::Checkers;
use crate::client::RequestKind;
use crate::plan::Clients;
use crate::random::Random;

/// Draws one request.
pub(crate) struct Generator<'a> {
    pub random: &'a mut Random,
    pub plan: &'a Clients,
    /// Supplies the current versions of the keys, so that comparisons often hold.
    pub checkers: &'a Checkers,
}

impl Generator<'_> {
    /// Returns a request. The client's number, generation and ticket in `label` make its value unique.
    pub fn request(mut self, label: (usize, u64, u64)) -> RequestKind {
        let key = key(self.random.below(self.plan.keys));
        if self.random.percent(self.plan.reads) {
            RequestKind::Read { request: self.read(key) }
        } else {
            RequestKind::Write { body: self.write(label, key) }
        }
    }

    fn read(&mut self, key: Bytes) -> KvRequest {
        match self.random.below(100) {
            0..20 => KvRequest::Scan(self.scan(key)),
            _ => KvRequest::Get { key },
        }
    }

    /// Returns a scan over the clients' keys. It excludes the fault-injection keys, whose values the bit flips corrupt.
    fn scan(&mut self, from: Bytes) -> Scan {
        let limit = self.random.pick(&[1, 3, 100]);
        let start = if self.random.percent(50) { from } else { key(0) };
        Scan { start, limit, keys_only: self.random.percent(20), ..Scan::prefix("k") }
    }

    /// Returns a transaction that writes one key and recreates another if its comparisons hold. Otherwise it writes
    /// only the first key.
    fn transaction(&mut self, key: Bytes, value: Bytes) -> Transaction {
        let other = self::key(self.random.below(self.plan.keys));
        let version = self.checkers.version(&key);
        let compares = match self.random.below(3) {
            0 => vec![],
            1 => vec![Compare::version(key.clone(), version)],
            _ => vec![Compare::version(key.clone(), version), Compare::exists(other.clone())],
        };
        let then = vec![
            KvOperation::Put { key: key.clone(), value: value.clone() },
            KvOperation::Get { key: other.clone() },
            KvOperation::Delete { key: other.clone() },
            KvOperation::Put { key: other, value: value.clone() },
        ];
        let otherwise = vec![KvOperation::Get { key: key.clone() }, KvOperation::Put { key, value }];
        Transaction { compares, then, otherwise }
    }

    /// Returns a random request to send through the log. Its value, if it has one, is unique.
    fn write(&mut self, (client, generation, ticket): (usize, u64, u64), key: Bytes) -> Bytes {
        let padding = self.random.pick(&self.plan.padding);
        let value = Bytes::from(format!("{client}.{generation}.{ticket}{}", " ".repeat(padding)));
        let request = match self.random.below(100) {
            0..3 => KvRequest::Delete { key },
            3..6 => KvRequest::Get { key },
            20..28 => KvRequest::Transaction(self.transaction(key, value)),
            28..30 => KvRequest::Scan(self.scan(key)),
            6..20 => {
                let version = self.checkers.version(&key);
                let expected = Expected::Version(if self.random.percent(70) { version } else { version / 2 });
                KvRequest::CompareAndSet { key, expected, value }
            }
            _ => KvRequest::Put { key, value },
        };
        request.encode()
    }
}

/// Returns one of the keys that the clients share.
pub(crate) fn key(number: u64) -> Bytes {
    Bytes::from(format!("k{number}"))
}

/// Returns the write with which a client shows that it is served.
pub(crate) fn probe_body(client: usize, ticket: Ticket) -> Bytes {
    let value = Bytes::from(format!("probe {client}.{}", ticket.0));
    KvRequest::Put { key: Bytes::from_static(b"probe"), value }.encode()
}
