//! Random calls by several users, between random changes of the users, the roles and the enabled flag.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use lockstep_etcd::pb::authpb::{Permission, UserAddOptions};
use lockstep_etcd::{Operation, pb};
use prost_reflect::{DescriptorPool, DynamicMessage, ReflectMessage, Value};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tonic::Status;

use super::reference::Etcd;
use super::seeds;
use crate::etcd::caller::Caller;
use crate::etcd::{bytes, start};
use crate::http2::framed;

const CALLS: usize = 1200;
/// Both servers spend most of a seed's time on password hashes.
const SEEDS_MAX: usize = 9;
const USERS: [&str; 4] = ["root", "app", "app", "other"];
const ROLES: [&str; 4] = ["root", "app", "app", "other"];
const KEYS: [&str; 6] = ["a", "a/1", "a0", "b", "c", "d"];
/// No two start at the same key, because etcd then stores duplicates in an unspecified order.
const RANGES: [(&str, &str); 6] = [("a", ""), ("a/", "a0"), ("a0", "b"), ("b", "c"), ("c", "\0"), ("a/1", "b")];
const INVALID_RANGES: [(&str, &str); 3] = [("", ""), ("d", "a"), ("d", "d")];

#[tokio::test]
#[ignore = "needs etcd: tests/run etcd"]
async fn real_etcd_has_the_same_users_and_permissions() {
    let descriptors = DescriptorPool::decode(pb::FILE_DESCRIPTOR_SET).expect("descriptors");
    for seed in seeds().take(SEEDS_MAX) {
        let (etcd, service) = tokio::join!(Etcd::start(), start(1));
        let anonymous = [etcd.channel(), service.replicas[0].channel()].map(Caller::anonymous);
        tokio::join!(anonymous[0].protect(), anonymous[1].protect());
        let mut random = Generator(StdRng::seed_from_u64(seed));
        let (mut callers, mut outcomes) = (BTreeMap::new(), BTreeSet::new());
        for number in 0..CALLS {
            let name = random.pick(&["root", "root", "app", "app", "other", "nobody"]);
            let (method, request) =
                if callers.contains_key(name) || name == "nobody" { random.call() } else { random.login(name) };
            // Lockstep ignores the token of these calls.
            let is_open = matches!(method, "Auth/AuthStatus" | "Auth/Authenticate");
            let pair = callers.get(name).filter(|_| !is_open).unwrap_or(&anonymous);
            let answers = tokio::join!(
                pair[0].call_framed(method, request.clone()),
                pair[1].call_framed(method, request.clone())
            );
            let [(expected, theirs), (actual, ours)] =
                <[_; 2]>::from(answers).map(|it| normalize(&descriptors, method, it));
            let request = request[5..].escape_ascii();
            assert_eq!(actual, expected, "seed {seed}, call {number}: {method} by {name}: {request}");
            if let (Some(theirs), Some(ours)) = (theirs, ours) {
                let with = |index: usize, token| Caller { token: Some(token), ..anonymous[index].clone() };
                callers.insert(name, [with(0, theirs), with(1, ours)]);
            } else if expected.contains("invalid auth token") {
                callers.remove(name);
            }
            outcomes.insert((method, expected.starts_with("error").then_some(expected)));
        }
        println!("seed {seed}: {CALLS} equal answers with {} pairs of a method and an outcome", outcomes.len());
        assert!(outcomes.len() > 60, "the calls reach too few cases: {outcomes:?}");
    }
}

/// Returns an answer as text, without what differs between any two clusters, and its token if it has one.
fn normalize(descriptors: &DescriptorPool, method: &str, answer: Result<Bytes, Status>) -> (String, Option<String>) {
    let (service, name) = method.split_once('/').expect("a method");
    let service = descriptors.get_service_by_name(&format!("etcdserverpb.{service}")).expect("a service");
    let output = service.methods().find(|method| method.name() == name).expect("a method").output();
    let mut response = match answer {
        Ok(response) => DynamicMessage::decode(output, response).expect("a response"),
        Err(status) => return (format!("error {:?}: {}", status.code(), status.message()), None),
    };
    let token = response.take_field_by_name("token").and_then(|token| token.as_str().map(str::to_owned));
    let header = response.take_field_by_name("header");
    let revision = header.and_then(|header| header.as_message()?.get_field_by_name("revision")?.as_i64());
    for name in ["TTL", "hash", "responses"] {
        response.take_field_by_name(name);
    }
    for name in ["keys", "leases"] {
        if let Some(Value::List(items)) = response.get_field_by_name_mut(name) {
            items.sort_by_key(|item| format!("{item:?}"));
        }
    }
    let fields = response.descriptor().fields().map(|field| response.get_field(&field).to_string()).collect::<Vec<_>>();
    (format!("{fields:?} at {revision:?}"), token)
}

struct Generator(StdRng);

impl Generator {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.0).expect("a choice")
    }

    /// Returns a name, which is sometimes empty.
    fn name(&mut self, names: &[&str]) -> String {
        if self.0.random_ratio(1, 20) { String::new() } else { self.pick(names).to_owned() }
    }

    /// Most logins use the password that the user is likely to have.
    fn login(&mut self, name: &str) -> (&'static str, Vec<u8>) {
        let password = self.pick(&[name, name, name, name, "wrong"]).to_owned();
        // A user that does not exist would otherwise spend most of the test in the pause after a failed login.
        if name != "root" && self.0.random_ratio(3, 4) {
            return self.call();
        }
        ("Auth/Authenticate", framed(&pb::AuthenticateRequest { name: name.into(), password }))
    }

    fn call(&mut self) -> (&'static str, Vec<u8>) {
        let id = self.0.random_range(1..3);
        match self.0.random_range(0..100) {
            0..35 => self.change(),
            35..70 => match self.operation() {
                Operation::RequestRange(range) => ("KV/Range", framed(&range)),
                Operation::RequestPut(put) => ("KV/Put", framed(&put)),
                Operation::RequestDeleteRange(delete) => ("KV/DeleteRange", framed(&delete)),
                Operation::RequestTxn(txn) => ("KV/Txn", framed(&txn)),
            },
            70..74 => {
                let (key, range_end) = self.range();
                let create = pb::WatchCreateRequest { key, range_end, ..Default::default() };
                let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
                ("Watch/Watch", framed(&pb::WatchRequest { request_union }))
            }
            74..78 => ("Lease/LeaseGrant", framed(&pb::LeaseGrantRequest { id, ttl: 3600 })),
            78..80 => ("Lease/LeaseRevoke", framed(&pb::LeaseRevokeRequest { id })),
            80..82 => ("Lease/LeaseKeepAlive", framed(&pb::LeaseKeepAliveRequest { id })),
            82..85 => ("Lease/LeaseTimeToLive", framed(&pb::LeaseTimeToLiveRequest { id, keys: self.0.random() })),
            85..88 => ("Auth/UserGet", framed(&pb::AuthUserGetRequest { name: self.pick(&USERS).into() })),
            88..92 => ("Auth/RoleGet", framed(&pb::AuthRoleGetRequest { role: self.pick(&ROLES).into() })),
            92 => ("KV/Compact", framed(&pb::CompactionRequest { revision: 1, physical: false })),
            _ => {
                let methods =
                    ["Auth/AuthStatus", "Auth/UserList", "Auth/RoleList", "Lease/LeaseLeases", "Maintenance/Hash"];
                (self.pick(&methods), framed(&()))
            }
        }
    }

    fn change(&mut self) -> (&'static str, Vec<u8>) {
        let (name, role) = (self.name(&USERS), self.name(&ROLES));
        let (key, range_end) = if self.0.random_ratio(1, 10) { self.pick(&INVALID_RANGES) } else { self.pick(&RANGES) };
        let (key, range_end, password) = (bytes(key), bytes(range_end), name.clone());
        match self.0.random_range(0..40) {
            0 => ("Auth/AuthDisable", framed(&())),
            1..6 => ("Auth/AuthEnable", framed(&())),
            6..10 => {
                let options = Some(UserAddOptions { no_password: name == "other" && self.0.random_ratio(1, 3) });
                ("Auth/UserAdd", framed(&pb::AuthUserAddRequest { name, password, options, ..Default::default() }))
            }
            10 => ("Auth/UserDelete", framed(&pb::AuthUserDeleteRequest { name })),
            11 => {
                let request = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
                ("Auth/UserChangePassword", framed(&request))
            }
            12..18 => {
                // Another user with the role root would not be denied anything.
                let role = if role == "root" && name == "app" { "app".to_owned() } else { role };
                ("Auth/UserGrantRole", framed(&pb::AuthUserGrantRoleRequest { user: name, role }))
            }
            18..20 => ("Auth/UserRevokeRole", framed(&pb::AuthUserRevokeRoleRequest { name, role })),
            20..24 => ("Auth/RoleAdd", framed(&pb::AuthRoleAddRequest { name: role })),
            24 => ("Auth/RoleDelete", framed(&pb::AuthRoleDeleteRequest { role })),
            25..29 => {
                ("Auth/RoleRevokePermission", framed(&pb::AuthRoleRevokePermissionRequest { role, key, range_end }))
            }
            _ => {
                let perm = Permission { perm_type: self.pick(&[0, 1, 2, 2, 7]), key, range_end };
                let perm = self.0.random_ratio(19, 20).then_some(perm);
                ("Auth/RoleGrantPermission", framed(&pb::AuthRoleGrantPermissionRequest { name: role, perm }))
            }
        }
    }

    fn range(&mut self) -> (Bytes, Bytes) {
        let wide = [("a/", "c"), ("a0", "\0"), ("\0", "\0")];
        let choices = [(self.pick(&KEYS), ""), self.pick(&RANGES), self.pick(&wide)];
        let (key, end) = self.pick(&choices);
        (bytes(key), bytes(end))
    }

    fn operation(&mut self) -> Operation {
        let ((key, range_end), flag) = (self.range(), self.0.random_ratio(1, 3));
        match self.0.random_range(0..10) {
            0..3 => {
                Operation::RequestRange(pb::RangeRequest { key, range_end, serializable: flag, ..Default::default() })
            }
            3..7 => {
                let (key, lease) = (bytes(self.pick(&KEYS)), self.0.random_range(0..3));
                Operation::RequestPut(pb::PutRequest { key, lease, prev_kv: flag, ..Default::default() })
            }
            7 => Operation::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: flag }),
            _ => {
                let compare = Vec::from_iter(flag.then(|| pb::Compare { key, range_end, ..Default::default() }));
                let [success, failure] = [(); 2].map(|()| vec![pb::RequestOp { request: Some(self.operation()) }]);
                Operation::RequestTxn(pb::TxnRequest { compare, success, failure })
            }
        }
    }
}
