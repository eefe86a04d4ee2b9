//! Generates random calls over a few keys and leases, so that calls often meet each other's effects.

use bytes::Bytes;
use lockstep_etcd::limits::{REQUEST_BYTES_MAX, TTL_MAX, TXN_OPERATIONS_MAX};
use lockstep_etcd::pb::compare::TargetUnion;
use lockstep_etcd::{Operation, Response, pb};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::calls::{Call, Reply, SEED_SECONDS_MAX};

/// etcd leaves the order of ties in a sort unspecified. Go sorts up to 12 elements stably, as Lockstep always does, so
/// with this number of keys the answers are equal without normalization.
const KEYS: [&[u8]; 12] =
    [b"\0", b"a", b"a\0", b"a/1", b"a/2", b"a0", b"b", b"b\xff", b"c", b"d", b"\xff", b"\xff\xff"];
const VALUES: [&[u8]; 5] = [b"", b"\0", b"x", b"xy", b"\xff"];
/// The ids are explicit, because each server would choose different ones.
const LEASES: [i64; 4] = [1, 256, i64::MAX, -7];
/// The range end that means "all keys from the first one".
const OPEN_END: &[u8] = b"\0";
const NESTING_MAX: usize = 3;

pub enum Step {
    Call(Call),
    Watch(pb::WatchCreateRequest),
}

pub struct Generator {
    random: StdRng,
    /// The newest revision.
    pub revision: i64,
    /// The revision of the last compaction.
    pub compacted: i64,
    /// The request that continues the last range, if that had more keys.
    next_page: Option<pb::RangeRequest>,
    /// The revisions that may have deleted a key and then created it again.
    recreations: Vec<i64>,
}

impl Generator {
    pub fn new(seed: u64) -> Self {
        let random = StdRng::seed_from_u64(seed);
        Generator { random, revision: 1, compacted: 0, next_page: None, recreations: Vec::new() }
    }

    /// Learns from a reply which revisions and pages exist.
    pub fn observe(&mut self, call: &Call, mut reply: Reply) {
        self.revision = self.revision.max(reply.header().map_or(0, |header| header.revision));
        match (call, reply) {
            (Call::Compact(revision), _) => self.compacted = *revision,
            (Call::Operation(Operation::RequestRange(request)), Reply::Operation(Response::ResponseRange(page))) => {
                self.next_page = page.kvs.last().filter(|_| page.more).map(|last| pb::RangeRequest {
                    key: [&*last.key, &[0]].concat().into(),
                    revision: if request.revision > 0 { request.revision } else { self.revision },
                    ..request.clone()
                });
            }
            (Call::Operation(Operation::RequestTxn(txn)), _)
                if contains(txn, &is_open_delete) && contains(txn, &|it| matches!(it, Operation::RequestPut(_))) =>
            {
                self.recreations.push(self.revision);
            }
            _ => {}
        }
    }

    pub fn step(&mut self) -> Step {
        Step::Call(match self.random.random_range(0..100) {
            0..4 => Call::RangeStream(self.streamed_range()),
            4..25 => Call::Operation(Operation::RequestRange(self.next_page.take().unwrap_or_else(|| self.range()))),
            25..47 => Call::Operation(Operation::RequestPut(self.put())),
            47..51 => Call::Operation(Operation::RequestDeleteRange(self.delete())),
            51..79 => Call::Operation(Operation::RequestTxn(self.safe_txn())),
            79 => Call::Operation(self.near_limit()),
            80..82 => Call::Compact(self.safe_compaction()),
            82..87 => {
                let ttl = self.pick(&[SEED_SECONDS_MAX, 3600, 86_400, TTL_MAX, TTL_MAX + 1]);
                Call::Grant(pb::LeaseGrantRequest { id: self.pick(&LEASES), ttl })
            }
            87..89 => Call::Revoke(self.lease(90)),
            89 => Call::KeepAlive(self.lease(90)),
            90..93 => Call::TimeToLive(pb::LeaseTimeToLiveRequest { id: self.lease(90), keys: self.chance(80) }),
            93 => Call::Leases,
            _ => return Step::Watch(self.watch()),
        })
    }

    fn range(&mut self) -> pb::RangeRequest {
        let (key, range_end) = self.keys(80);
        let is_sorted = self.chance(50);
        pb::RangeRequest {
            key,
            range_end,
            limit: self.pick(&[0, 0, 0, 1, 1, 2, 3, 5, -1, i64::MAX]),
            revision: self.revision_or_zero(30),
            sort_order: if is_sorted { self.variant(3) } else { 0 },
            sort_target: if is_sorted { self.variant(5) } else { 0 },
            serializable: self.chance(30),
            keys_only: self.chance(20),
            count_only: self.chance(10),
            min_mod_revision: self.revision_or_zero(8),
            max_mod_revision: self.revision_or_zero(8),
            min_create_revision: self.revision_or_zero(8),
            max_create_revision: self.revision_or_zero(8),
        }
    }

    /// etcd sorts each chunk on its own if a request has a sort target without an order. Lockstep refuses that.
    fn streamed_range(&mut self) -> pb::RangeRequest {
        let range = self.range();
        pb::RangeRequest { sort_target: if range.sort_order == 0 { 0 } else { range.sort_target }, ..range }
    }

    fn put(&mut self) -> pb::PutRequest {
        let (ignore_value, ignore_lease) = (self.chance(8), self.chance(8));
        pb::PutRequest {
            key: self.key(),
            value: if ignore_value && self.chance(90) { Bytes::new() } else { self.pick(&VALUES).into() },
            lease: self.lease(if ignore_lease { 10 } else { 30 }),
            prev_kv: self.chance(50),
            ignore_value,
            ignore_lease,
        }
    }

    fn delete(&mut self) -> pb::DeleteRangeRequest {
        let (key, range_end) = self.keys(35);
        pb::DeleteRangeRequest { key, range_end, prev_kv: self.chance(50) }
    }

    /// etcd's check for duplicate keys misses deletes with an open end. It then panics if a put keeps the value or the
    /// lease of a key that the transaction has deleted.
    fn safe_txn(&mut self) -> pb::TxnRequest {
        let keeps = |it: &Operation| matches!(it, Operation::RequestPut(it) if it.ignore_value || it.ignore_lease);
        loop {
            let txn = self.txn(1);
            if !(contains(&txn, &is_open_delete) && contains(&txn, &keeps)) {
                return txn;
            }
        }
    }

    /// The same gap lets one revision delete a key and create it again. A compaction at exactly that revision makes
    /// etcd keep the tombstone and drop the new value, and it exits at the next read of the key.
    fn safe_compaction(&mut self) -> i64 {
        let mut revision = self.some_revision();
        while self.recreations.contains(&revision) {
            revision -= 1;
        }
        revision
    }

    fn txn(&mut self, depth: usize) -> pb::TxnRequest {
        let compare = (0..self.pick(&[0, 1, 1, 1, 2])).map(|_| self.compare()).collect();
        pb::TxnRequest { compare, success: self.branch(depth), failure: self.branch(depth) }
    }

    fn branch(&mut self, depth: usize) -> Vec<pb::RequestOp> {
        (0..self.random.random_range(0..4)).map(|_| pb::RequestOp { request: self.operation(depth) }).collect()
    }

    fn operation(&mut self, depth: usize) -> Option<Operation> {
        Some(match self.random.random_range(0..200) {
            0 => return None,
            1..30 if depth < NESTING_MAX => Operation::RequestTxn(self.txn(depth + 1)),
            30..60 => Operation::RequestDeleteRange(self.delete()),
            60..130 => Operation::RequestPut(self.put()),
            _ => Operation::RequestRange(self.range()),
        })
    }

    fn compare(&mut self) -> pb::Compare {
        let (key, range_end) = self.keys(30);
        let target = self.variant(5);
        // Some operands are of another kind than the target.
        let target_union = match if self.chance(95) { target } else { self.random.random_range(0..6) } {
            0 => Some(TargetUnion::Version(self.random.random_range(-1..4))),
            1 => Some(TargetUnion::CreateRevision(self.revision_or_zero(70))),
            2 => Some(TargetUnion::ModRevision(self.revision_or_zero(70))),
            3 => Some(TargetUnion::Value(self.pick(&VALUES).into())),
            4 => Some(TargetUnion::Lease(self.lease(60))),
            _ => None,
        };
        pb::Compare { result: self.variant(4), target, key, range_end, target_union }
    }

    /// Returns a put that is too large, or a transaction with about as many operations as are allowed.
    fn near_limit(&mut self) -> Operation {
        if self.chance(10) {
            return Operation::RequestPut(pb::PutRequest { value: vec![b'x'; REQUEST_BYTES_MAX].into(), ..self.put() });
        }
        let read = Operation::RequestRange(pb::RangeRequest { key: self.key(), ..Default::default() });
        let mut success = vec![pb::RequestOp { request: Some(read) }; TXN_OPERATIONS_MAX - self.pick(&[0, 1, 2, 3, 4])];
        success.push(pb::RequestOp { request: Some(Operation::RequestTxn(self.safe_txn())) });
        Operation::RequestTxn(pb::TxnRequest { success, ..Default::default() })
    }

    fn watch(&mut self) -> pb::WatchCreateRequest {
        let (key, range_end) = self.keys(70);
        pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: self.revision_or_zero(80),
            progress_notify: false,
            filters: self.pick::<&[i32]>(&[&[], &[], &[], &[], &[0], &[1], &[0, 1], &[9]]).to_vec(),
            prev_kv: self.chance(50),
            watch_id: self.pick(&[0, 0, 5]),
            fragment: self.chance(20),
        }
    }

    /// Returns a key, which is rarely empty.
    fn key(&mut self) -> Bytes {
        if self.random.random_ratio(1, 200) { Bytes::new() } else { self.pick(&KEYS).into() }
    }

    /// Returns a key and a range end. Some ranges are empty or reversed.
    fn keys(&mut self, range_percent: u32) -> (Bytes, Bytes) {
        let (key, other) = (self.key(), self.key());
        match self.random.random_range(0..10) {
            _ if !self.chance(range_percent) => (key, Bytes::new()),
            0 => (OPEN_END.into(), OPEN_END.into()),
            1..4 => (key, OPEN_END.into()),
            4 => (key, other),
            _ => (key.clone().min(other.clone()), key.max(other)),
        }
    }

    /// Returns a revision that is readable, or just outside of the readable ones.
    fn some_revision(&mut self) -> i64 {
        match self.random.random_range(0..20) {
            0 => self.pick(&[-2, -1, 0, 1]),
            1..4 => self.compacted + self.pick(&[-1, 0, 0, 1]),
            4..8 => self.revision + self.pick(&[-2, -1, 0, 0, 1, 2]),
            _ => self.random.random_range(self.compacted..=self.revision),
        }
    }

    fn revision_or_zero(&mut self, percent: u32) -> i64 {
        if self.chance(percent) { self.some_revision() } else { 0 }
    }

    fn lease(&mut self, percent: u32) -> i64 {
        if self.chance(percent) { self.pick(&LEASES) } else { 0 }
    }

    /// Returns a value of an enum with `count` variants, or rarely an unknown one.
    fn variant(&mut self, count: i32) -> i32 {
        if self.chance(1) { count } else { self.random.random_range(0..count) }
    }

    fn chance(&mut self, percent: u32) -> bool {
        self.random.random_ratio(percent, 100)
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.random_range(0..choices.len())]
    }
}

fn is_open_delete(operation: &Operation) -> bool {
    matches!(operation, Operation::RequestDeleteRange(delete) if delete.range_end == OPEN_END)
}

/// Returns whether any operation of a transaction matches, at any depth.
fn contains(txn: &pb::TxnRequest, matches: &dyn Fn(&Operation) -> bool) -> bool {
    txn.success.iter().chain(&txn.failure).filter_map(|it| it.request.as_ref()).any(|operation| match operation {
        Operation::RequestTxn(nested) => contains(nested, matches),
        operation => matches(operation),
    })
}
