//! A reference model of the etcd machine, for the requests that the simulator generates. It never discards an event.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use lockstep_etcd::pb::compare::TargetUnion;
use lockstep_etcd::pb::event::EventType;
use lockstep_etcd::{Error, Operation, Receipt, Request, pb};
use lockstep_machine::TICK_MAX;

use super::Instant;
use super::users::Users;
use crate::{Micros, SECOND};

/// The time that a lease lasts beyond its TTL (`docs/reference/etcd.md`).
const GRACE: Micros = SECOND / 2;
/// The time that an election adds to a TTL, and the number of such periods that a lease can last.
const RECONNECT: Micros = 3 * SECOND;
const PERIODS_MAX: u64 = 3;

/// The keys, the leases, the users and the whole history.
#[derive(Debug)]
pub(crate) struct EtcdModel {
    pub(super) keys: BTreeMap<Bytes, pb::KeyValue>,
    pub(super) leases: BTreeMap<i64, Lease>,
    /// The events of each revision, with their previous values. The index is the revision.
    pub(super) history: Vec<Vec<pb::Event>>,
    /// The revisions of all compactions.
    pub(super) compactions: BTreeSet<i64>,
    /// The oldest revision whose events a replica must still have.
    pub(super) oldest: i64,
    /// The service clock. It is exact only while leases exist.
    clock: Micros,
    /// The service clock at the last election, if leases have existed ever since.
    elected: Option<Micros>,
    pub users: Users,
    /// The events of the current request.
    events: Vec<pb::Event>,
    /// The values that the keys of those events had before the request.
    replaced: BTreeMap<Bytes, Option<pb::KeyValue>>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Lease {
    ttl: i64,
    deadline: Micros,
    /// The service clock at the last grant or renewal.
    renewed: Micros,
    /// The time at which a client first sent the last grant or renewal.
    pub sent: Instant,
}

impl Lease {
    pub fn lifetime(&self) -> Micros {
        self.ttl.cast_unsigned() * SECOND + GRACE
    }

    /// Returns whether an election has moved the deadline.
    pub fn was_restarted(&self) -> bool {
        self.deadline > self.renewed + self.lifetime()
    }

    /// Returns whether no further election could move it.
    pub fn is_at_limit(&self) -> bool {
        self.deadline >= self.end_after(Micros::MAX)
    }

    /// Returns the end of the lease after an election at this time.
    fn end_after(&self, elected: Micros) -> Micros {
        let period = self.ttl.cast_unsigned() * SECOND + RECONNECT;
        let last_period_begins = self.renewed + (PERIODS_MAX - 1) * period;
        elected.min(last_period_begins) + period + GRACE
    }
}

impl EtcdModel {
    pub(super) fn new() -> Self {
        EtcdModel {
            keys: BTreeMap::new(),
            leases: BTreeMap::new(),
            // An empty store is at revision 1.
            history: vec![Vec::new(); 2],
            compactions: BTreeSet::new(),
            oldest: 0,
            clock: 0,
            elected: None,
            users: Users::default(),
            events: Vec::new(),
            replaced: BTreeMap::new(),
        }
    }

    pub fn revision(&self) -> i64 {
        self.history.len() as i64 - 1
    }

    /// Returns the revision of a key's last put, or 0 if the key does not exist.
    pub fn mod_revision(&self, key: &[u8]) -> i64 {
        self.keys.get(key).map_or(0, |kv| kv.mod_revision)
    }

    pub fn has_lease(&self, id: i64) -> bool {
        self.leases.contains_key(&id)
    }

    pub fn lease_count(&self) -> usize {
        self.leases.len()
    }

    pub(super) fn compacted(&self) -> i64 {
        self.compactions.last().copied().unwrap_or(-1)
    }

    pub(super) fn attached(&self, id: i64) -> impl Iterator<Item = &Bytes> {
        self.keys.values().filter(move |kv| kv.lease == id).map(|kv| &kv.key)
    }

    /// Advances the clock. Returns the leases that expire, each with its id and the number of its keys.
    pub(super) fn tick(&mut self, elapsed: Micros) -> Vec<(i64, Lease, usize)> {
        self.clock += elapsed.min(TICK_MAX);
        for lease in self.leases.values_mut().filter(|lease| lease.deadline <= self.clock) {
            // Only an election since the last renewal extends a lease.
            let Some(elected) = self.elected else { continue };
            if elected < lease.renewed {
                continue;
            }
            let end = lease.end_after(elected);
            if end > self.clock {
                // A timer is set in whole milliseconds.
                lease.deadline = self.clock + (end - self.clock).next_multiple_of(1_000);
            }
        }
        let mut due = Vec::from_iter(self.leases.clone().into_iter().filter(|(_, lease)| lease.deadline <= self.clock));
        due.sort_by_key(|(id, lease)| (lease.deadline, *id));
        let mut expired = Vec::new();
        for (id, lease) in due {
            let deleted_keys = self.end_lease(id);
            expired.push((id, lease, deleted_keys));
        }
        expired
    }

    /// Executes a request. The receipt has no height.
    pub(super) fn execute(&mut self, request: &Request, sent: Instant) -> Result<Receipt, Error> {
        let mut receipt = Receipt { base: self.revision(), ..Receipt::default() };
        match *request {
            Request::Operation(ref operation) => self.write(operation, &mut receipt)?,
            Request::Compact { revision } if revision <= self.compacted() => return Err(Error::Compacted),
            Request::Compact { revision } if revision > self.revision() => return Err(Error::FutureRevision),
            Request::Compact { revision } => {
                self.compactions.insert(revision);
                self.oldest = revision;
            }
            Request::Reclaim => self.oldest = self.compacted() + 1,
            Request::Grant { id, .. } if self.has_lease(id) => return Err(Error::LeaseExists),
            Request::Grant { id, ttl } => receipt.results = vec![id, self.renew(id, ttl.max(2), sent)],
            Request::KeepAlive { id } => {
                let ttl = match self.leases.get(&id) {
                    Some(lease) => self.renew(id, lease.ttl, sent),
                    None => 0,
                };
                receipt.results = vec![ttl];
            }
            Request::Revoke { id } if !self.has_lease(id) => return Err(Error::LeaseNotFound),
            Request::Revoke { id } => _ = self.end_lease(id),
            Request::Elected => self.elected = (!self.leases.is_empty()).then_some(self.clock),
            Request::Auth(ref change) => self.users.apply(change)?,
        }
        Ok(Receipt { revision: self.revision(), ..receipt })
    }

    fn renew(&mut self, id: i64, ttl: i64, sent: Instant) -> i64 {
        let lease = Lease { ttl, deadline: 0, renewed: self.clock, sent };
        self.leases.insert(id, Lease { deadline: self.clock + lease.lifetime(), ..lease });
        ttl
    }

    /// Removes a lease and its keys, and returns their number.
    fn end_lease(&mut self, id: i64) -> usize {
        self.leases.remove(&id);
        if self.leases.is_empty() {
            self.elected = None;
        }
        let count = self.delete(|kv| kv.lease == id);
        self.end_revision();
        count
    }

    fn write(&mut self, operation: &Operation, receipt: &mut Receipt) -> Result<(), Error> {
        let writes = self.select(operation, &mut receipt.branches);
        let lacks_lease = |put: &pb::PutRequest| put.lease != 0 && !self.has_lease(put.lease);
        if writes.iter().any(|write| matches!(write, Operation::RequestPut(put) if lacks_lease(put))) {
            return Err(Error::LeaseNotFound);
        }
        for write in writes {
            match write {
                Operation::RequestPut(put) => self.put(put),
                Operation::RequestDeleteRange(range) => {
                    let deleted = self.delete(|kv| in_range(&range.key, &range.range_end, &kv.key));
                    receipt.results.push(deleted as i64);
                }
                Operation::RequestRange(_) | Operation::RequestTxn(_) => {}
            }
        }
        self.end_revision();
        Ok(())
    }

    /// Returns the operations that the comparisons select. Each comparison tests a `mod_revision` for equality.
    fn select<'a>(&self, operation: &'a Operation, branches: &mut Vec<bool>) -> Vec<&'a Operation> {
        let Operation::RequestTxn(txn) = operation else { return vec![operation] };
        let holds = |compare: &pb::Compare| {
            let current = TargetUnion::ModRevision(self.mod_revision(&compare.key));
            compare.target_union == Some(current)
        };
        let succeeded = txn.compare.iter().all(holds);
        branches.push(succeeded);
        let branch = if succeeded { &txn.success } else { &txn.failure };
        let operations = branch.iter().flat_map(|entry| &entry.request);
        operations.flat_map(|operation| self.select(operation, branches)).collect()
    }

    fn put(&mut self, put: &pb::PutRequest) {
        let mod_revision = self.revision() + 1;
        let current = self.keys.get(&put.key).cloned();
        let (create_revision, version) = match &current {
            Some(kv) => (kv.create_revision, kv.version + 1),
            None => (mod_revision, 1),
        };
        let key = put.key.clone();
        let value = put.value.clone();
        let kv = pb::KeyValue { key, create_revision, mod_revision, version, value, lease: put.lease };
        self.keys.insert(kv.key.clone(), kv.clone());
        self.record(EventType::Put, kv, current);
    }

    fn delete(&mut self, matches: impl Fn(&pb::KeyValue) -> bool) -> usize {
        let deleted: Vec<_> = self.keys.extract_if(.., |_, kv| matches(kv)).collect();
        let count = deleted.len();
        let mod_revision = self.revision() + 1;
        for (key, current) in deleted {
            self.record(EventType::Delete, pb::KeyValue { key, mod_revision, ..Default::default() }, Some(current));
        }
        count
    }

    fn record(&mut self, kind: EventType, kv: pb::KeyValue, current: Option<pb::KeyValue>) {
        let before_request = self.replaced.entry(kv.key.clone()).or_insert(current);
        let is_creation = kv.version == 1;
        let prev_kv = if is_creation { None } else { before_request.clone() };
        self.events.push(pb::Event { r#type: kind.into(), kv: Some(kv), prev_kv });
    }

    fn end_revision(&mut self) {
        self.replaced.clear();
        if !self.events.is_empty() {
            self.history.push(std::mem::take(&mut self.events));
        }
    }
}

/// Returns whether a range in etcd's notation includes a key.
pub(super) fn in_range(start: &[u8], end: &[u8], key: &[u8]) -> bool {
    match end {
        [] => key == start,
        // A single zero byte stands for the end of the key space.
        [0] => key >= start,
        _ => key >= start && key < end,
    }
}
