//! The random requests and watches of etcd's clients.

use bytes::Bytes;
use lockstep_etcd::auth::{Change, Login, ROOT, Renewal};
use lockstep_etcd::limits::TXN_OPERATIONS_MAX;
use lockstep_etcd::pb::compare::{CompareTarget, TargetUnion};
use lockstep_etcd::pb::watch_create_request::FilterType;
use lockstep_etcd::{Operation, Request, pb};

use super::EtcdPlan;
use crate::checkers::etcd::EtcdModel;
use crate::random::Random;

/// The keys of ordinary writes. Those of bulk writes start with `c/`.
const KEYS: [&str; 8] = ["a/0", "a/1", "a/2", "a/3", "b/0", "b/1", "b/2", "b/3"];
/// The prefixes and ranges, in etcd's notation.
const RANGES: [(&str, &str); 6] =
    [("a/", "a0"), ("b/", "b0"), ("c/", "c0"), ("a/2", "b/2"), ("b/1", "\0"), ("\0", "\0")];
/// The lease ids start at 1. There are few, so that they are granted again after they have ended.
const LEASES: u64 = 5;
/// Only the leases up to this id are renewed.
const RENEWED_LEASES: u64 = 3;

/// Draws one request or one watch.
pub(crate) struct EtcdGenerator<'a> {
    pub random: &'a mut Random,
    pub plan: EtcdPlan,
    /// Supplies the current revisions and leases, so that most requests succeed.
    pub model: &'a EtcdModel,
}

impl EtcdGenerator<'_> {
    /// Returns an encoded request. Its value, if it has one, is padded with one of the sizes.
    pub fn request(mut self, padding: &[usize]) -> Bytes {
        let value = Bytes::from(format!("{:x}{}", self.random.number(), " ".repeat(self.random.pick(padding))));
        let request = if self.random.percent(self.plan.compactions) {
            self.compaction()
        } else if self.random.percent(self.plan.bulk) {
            Request::Operation(self.bulk())
        } else if self.random.percent(self.plan.restarts) {
            Request::Elected
        } else if self.random.percent(self.plan.accounts) {
            Request::Auth(Box::new(self.account_change()))
        } else {
            match self.random.below(100) {
                0..12 => Request::Grant { id: self.number(LEASES), ttl: self.number(3) },
                12..26 => Request::KeepAlive { id: self.number(RENEWED_LEASES) },
                26..28 => Request::Revoke { id: self.number(LEASES) },
                28..36 => Request::Operation(delete(self.range())),
                36..56 => Request::Operation(self.transaction(value)),
                _ => Request::Operation(self.put(value)),
            }
        };
        self.model.users.guard().attach(request.encode())
    }

    /// Returns the write with which a client shows that it is served.
    pub fn probe(self) -> Bytes {
        self.model.users.guard().attach(Request::Operation(put(KEYS[0].into(), "probe".into(), 0)).encode())
    }

    /// Returns a watch that starts now, in the past or in the near future.
    pub fn watch(mut self, watch_id: i64) -> pb::WatchCreateRequest {
        let (key, end) = self.range();
        let filters = self.random.pick::<&[_]>(&[&[], &[], &[], &[FilterType::Noput], &[FilterType::Nodelete]]);
        let past = self.number(self.model.revision() as u64);
        let future = self.model.revision() + self.number(4);
        pb::WatchCreateRequest {
            watch_id,
            key: key.into(),
            range_end: end.into(),
            start_revision: self.random.pick(&[0, 0, past, past, future]),
            filters: filters.iter().map(|filter| (*filter).into()).collect(),
            prev_kv: self.random.percent(50),
            progress_notify: self.random.percent(50),
            ..Default::default()
        }
    }

    fn compaction(&mut self) -> Request {
        let age = self.random.pick(&[-1, 0, 0, 1, 5, 20]);
        if self.random.percent(15) {
            Request::Reclaim
        } else {
            Request::Compact { revision: self.model.revision() - age }
        }
    }

    fn account_change(&mut self) -> Change {
        let users = &self.model.users;
        let name = if users.has_root() { self.random.pick(&[ROOT, "app", "app"]) } else { ROOT };
        let user = pb::authpb::User { name: name.into(), ..Default::default() };
        let Some(since) = users.since(name) else { return Change::AddUser(user) };
        match self.random.below(10) {
            _ if !users.has_root() => {
                Change::GrantRole(pb::AuthUserGrantRoleRequest { user: name.into(), role: ROOT.into() })
            }
            0..4 => Change::Enable(self.random.percent(80)),
            4 => Change::DeleteUser(name.into()),
            5 | 6 => Change::SetPassword(user),
            _ => {
                let digest = format!("{:032x}", self.random.number()).into();
                Change::Login(Login { user: user.name, since, token: Renewal { digest, lifetime_ms: u64::MAX } })
            }
        }
    }

    fn bulk(&mut self) -> Operation {
        let count = self.random.between(80, TXN_OPERATIONS_MAX as u64);
        let lease = self.lease();
        let puts = (0..count).map(|number| put(format!("c/{number}").into(), Bytes::new(), lease));
        if self.random.percent(30) { delete(("c/", "c0")) } else { transaction(None, puts, []) }
    }

    fn transaction(&mut self, value: Bytes) -> Operation {
        let first = self.random.pick(&KEYS[..4]);
        let other = self.random.pick(&KEYS[4..]);
        let revision = self.model.mod_revision(first.as_bytes()) - i64::from(self.random.percent(20));
        let compare = pb::Compare {
            key: first.into(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(revision)),
            ..Default::default()
        };
        let [put_first, put_other] = [first, other].map(|key| put(key.into(), value.clone(), self.lease()));
        // etcd lets a delete without an end overlap a put, so one revision can have two events of a key.
        let success = match self.random.below(8) {
            0 => [delete((other, "\0")), put_other],
            1 => [put_other, delete((other, "\0"))],
            2 | 3 => [put_first, delete(("b/", "b0"))],
            _ => [put_other, put_first],
        };
        transaction(Some(compare), success, [delete((other, ""))])
    }

    fn put(&mut self, value: Bytes) -> Operation {
        put(self.random.pick(&KEYS).into(), value, self.lease())
    }

    /// Returns no lease, one that exists, or sometimes any id.
    fn lease(&mut self) -> i64 {
        let id = self.number(LEASES);
        if self.model.has_lease(id) || self.random.percent(5) { id } else { 0 }
    }

    fn range(&mut self) -> (&'static str, &'static str) {
        if self.random.percent(40) { (self.random.pick(&KEYS), "") } else { self.random.pick(&RANGES) }
    }

    fn number(&mut self, max: u64) -> i64 {
        self.random.between(1, max).cast_signed()
    }
}

fn put(key: Bytes, value: Bytes, lease: i64) -> Operation {
    Operation::RequestPut(pb::PutRequest { key, value, lease, ..Default::default() })
}

fn delete((key, end): (&'static str, &'static str)) -> Operation {
    Operation::RequestDeleteRange(pb::DeleteRangeRequest { key: key.into(), range_end: end.into(), prev_kv: false })
}

fn transaction(
    compare: Option<pb::Compare>,
    success: impl IntoIterator<Item = Operation>,
    failure: impl IntoIterator<Item = Operation>,
) -> Operation {
    let wrap = |operation| pb::RequestOp { request: Some(operation) };
    Operation::RequestTxn(pb::TxnRequest {
        compare: Vec::from_iter(compare),
        success: success.into_iter().map(wrap).collect(),
        failure: failure.into_iter().map(wrap).collect(),
    })
}
