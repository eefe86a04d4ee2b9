//! Checks users, roles, tokens and the restart of TTLs against their frozen fixtures.

use lockstep_etcd::auth::{Change, ROOT};
use lockstep_etcd::{Guard, Request, pb};
use lockstep_fixtures::Fixtures;
use lockstep_types::block::{decode_body, encode_body};
use lockstep_types::{Command, FeatureLevel};

use crate::auth::{grant_role, login, permit, token, user};
use crate::{Service, format_v6};

fn requests() -> Vec<(Guard, Request)> {
    let revoke = pb::AuthRoleRevokePermissionRequest { role: "app".into(), key: "b".into(), range_end: "".into() };
    let changes = [
        Change::AddUser(user(ROOT)),
        grant_role(ROOT, ROOT),
        Change::AddUser(user("gone")),
        Change::SetPassword(user("gone")),
        Change::AddRole("app".into()),
        Change::AddRole("old".into()),
        permit("app", "b"),
        permit("app", "a"),
        Change::RevokePermission(revoke),
        grant_role(ROOT, "old"),
        grant_role("gone", "app"),
        Change::RevokeRole(pb::AuthUserRevokeRoleRequest { name: "gone".into(), role: "app".into() }),
        Change::DeleteUser("gone".into()),
        Change::DeleteRole("old".into()),
        Change::Enable(true),
        login(1, 1000),
        Change::Renew(token(1, 2000)),
    ];
    let changes = changes.map(|change| (Guard(None), Request::Auth(Box::new(change))));
    let leases = [(Guard(Some(15)), Request::Grant { id: 7, ttl: 2 }), (Guard(None), Request::Elected)];
    changes.into_iter().chain(leases).collect()
}

#[test]
fn v7_requests_decode_and_yield_the_frozen_snapshot() {
    let frozen = Fixtures::of("v7", "etcd");
    let decode = |bytes| {
        let (guard, request) = Guard::split(bytes);
        (guard, Request::decode(request).unwrap())
    };
    let encode = |(guard, request): &(Guard, Request)| guard.attach(request.encode());
    let bytes = |requests: &Vec<_>| encode_body(&requests.iter().map(encode).collect::<Vec<_>>()).to_vec();
    frozen.check("requests", &requests(), bytes, |bytes| {
        decode_body(&*Vec::leak(bytes)).unwrap().into_iter().map(decode).collect()
    });

    let mut service = Service::new();
    service.0.block(&[Command::SetFeatureLevel { level: FeatureLevel::CLOCKS }]);
    requests().into_iter().for_each(|(guard, request)| drop(service.guarded(guard, request).unwrap()));
    service.0.advance(3000);
    assert_eq!(service.view().lease_count(), 1);
    format_v6::check_snapshot(&frozen, "snapshot", &service);
    frozen.finish();
}
