//! Guards, tokens and feature levels. The replica's tests compare the rules for users and roles with etcd's.

use bytes::Bytes;
use lockstep_etcd::auth::{Change, Login, ROOT, Renewal};
use lockstep_etcd::limits::{ACCOUNT_BYTES_MAX, NAME_BYTES_MAX, TXN_OPERATIONS_MAX};
use lockstep_etcd::pb::authpb::{Permission, User};
use lockstep_etcd::{Error, Etcd, Guard, Loader, Operation, Receipt, Request, View, pb};
use lockstep_machine::StateMachine;
use lockstep_types::{Command, FeatureLevel};

use crate::{Service, everything, put, txn};

pub fn user(name: &str) -> User {
    User { name: name.to_owned().into(), password: "hash".into(), ..User::default() }
}

pub fn grant_role(user: &str, role: &str) -> Change {
    Change::GrantRole(pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() })
}

pub fn permit(role: &str, key: impl Into<Bytes>) -> Change {
    let perm = Some(Permission { key: key.into(), ..Permission::default() });
    Change::GrantPermission(pb::AuthRoleGrantPermissionRequest { name: role.into(), perm })
}

pub fn token(number: u8, lifetime_ms: u64) -> Renewal {
    Renewal { digest: vec![number; 32].into(), lifetime_ms }
}

/// Returns a login of root, whose password has the revision 2.
pub fn login(number: u8, lifetime_ms: u64) -> Change {
    Change::Login(Login { user: ROOT.into(), since: 2, token: token(number, lifetime_ms) })
}

impl Service {
    fn protected() -> Self {
        let mut service = Service::at_latest_level();
        for change in [Change::AddUser(user(ROOT)), grant_role(ROOT, ROOT), Change::Enable(true)] {
            service.change(change).unwrap();
        }
        service
    }

    pub fn change(&mut self, change: Change) -> Result<Receipt, Error> {
        self.guarded(self.view().auth().guard(), Request::Auth(Box::new(change)))
    }

    fn tokens(&self) -> usize {
        (0..=u8::MAX).filter(|number| self.view().token(&[*number; 32]).is_some()).count()
    }
}

#[test]
fn request_needs_the_current_guard_while_authentication_is_enabled() {
    let mut service = Service::protected();
    let old = service.view().auth().guard();
    service.change(Change::AddRole("role".into())).unwrap();
    let current = service.view().auth().guard();
    let read = Request::encode_operation(&Operation::RequestRange(everything(0)));
    for (guard, error) in [(Guard(None), Some(Error::UserEmpty)), (old, Some(Error::AuthOldRevision)), (current, None)]
    {
        assert_eq!(service.0.query(guard.attach(read.clone())).err().and_then(|it| Error::of(&it)), error);
        let delete_role = Request::Auth(Box::new(Change::DeleteRole("role".into())));
        for request in [Request::Operation(put("a", "", 0)), Request::Grant { id: 0, ttl: 2 }, delete_role] {
            assert_eq!(service.guarded(guard, request).err(), error);
        }
    }
    // A timer needs no guard.
    service.0.advance(3000);
    assert_eq!(service.view().lease_count(), 0);
}

#[test]
fn change_takes_effect_within_its_block() {
    let mut service = Service::protected();
    let guard = service.view().auth().guard();
    let write = Request::Operation(put("a", "", 0));
    let requests = [write.clone(), Request::Auth(Box::new(Change::AddRole("role".into()))), write];
    service.0.block(&requests.map(|request| Command::Plain { body: guard.attach(request.encode()) }));
    assert_eq!(service.all(0).unwrap()[0].version, 1);
}

#[test]
fn earlier_level_answers_as_the_earlier_release_does() {
    let add = Request::Auth(Box::new(Change::AddUser(user(ROOT)))).encode();
    let guarded = Guard(Some(1)).attach(Request::Reclaim.encode());
    let large = Request::Operation(txn((0..=TXN_OPERATIONS_MAX).map(|key| put(key.to_string(), "", 0)))).encode();
    let foreign = Service::new().0.call("text").unwrap_err();
    let requests = [add, guarded, Request::Elected.encode()].map(|request| (request, foreign.clone()));
    for (request, failure) in requests.into_iter().chain([(large, Error::TooManyOperations.into())]) {
        let mut service = Service::new();
        assert_eq!(service.0.call(request.clone()), Err(failure));
        assert_eq!(service.0.executor().wanted_level(), FeatureLevel::CLOCKS);
        Service::at_latest_level().0.call(request).unwrap();
    }
}

#[test]
fn token_lasts_from_its_last_renewal() {
    let mut service = Service::protected();
    service.change(login(1, 1000)).unwrap();
    for (pause, is_live) in [(900, 1), (900, 1), (1100, 0), (0, 0)] {
        service.0.advance(pause);
        assert_eq!(service.change(Change::Renew(token(1, 1000))).unwrap().results, [is_live]);
    }
    assert_eq!(service.tokens(), 0);
}

#[test]
fn logins_remove_expired_tokens() {
    let mut service = Service::protected();
    service.change(login(0, 3_600_000)).unwrap();
    for number in 1..200u8 {
        service.change(login(number.wrapping_mul(77), 1000)).unwrap();
        service.0.advance(400);
    }
    assert!(service.tokens() <= 4 && service.view().token(&[0; 32]).is_some(), "{}", service.tokens());
    service.0.restart().unwrap();
}

#[test]
fn login_fails_if_the_password_has_changed_since_its_check() {
    let mut service = Service::protected();
    service.change(Change::SetPassword(user(ROOT))).unwrap();
    assert_eq!(service.change(login(1, 1000)), Err(Error::AuthFailed));
}

#[test]
fn full_store_lets_its_admin_log_in_and_lock_others_out() {
    let mut service = Service::protected();
    service.change(Change::AddUser(user("other"))).unwrap();
    service.0.command(Command::SetQuota { bytes: Some(1.try_into().unwrap()) }).unwrap();
    assert_eq!(service.change(Change::AddRole("role".into())), Err(Error::NoSpace));
    for change in [login(1, 1000), Change::DeleteUser("other".into())] {
        service.change(change).unwrap();
    }
}

#[test]
fn accounts_have_limits() {
    let mut service = Service::at_latest_level();
    assert_eq!(service.change(Change::AddUser(user(&"u".repeat(NAME_BYTES_MAX + 1)))), Err(Error::AccountTooLarge));
    service.change(Change::AddRole("role".into())).unwrap();
    service.change(permit("role", vec![1; ACCOUNT_BYTES_MAX / 2])).unwrap();
    assert_eq!(service.change(permit("role", vec![2; ACCOUNT_BYTES_MAX / 2])), Err(Error::AccountTooLarge));
    service.0.restart().unwrap();
}

#[test]
fn loaded_accounts_are_equal_and_need_the_latest_level() {
    let mut service = Service::protected();
    for change in [Change::AddRole("role".into()), permit("role", "key"), login(1, 1000)] {
        service.change(change).unwrap();
    }
    let mut accounts = service.view().accounts();
    let mut loader = Loader::new(5).unwrap();
    loader.accounts(accounts.clone()).unwrap();
    let loaded = loader.finish().unwrap();
    assert_eq!(View::Live(loaded.store()).accounts(), accounts);
    let levels: Vec<_> = loaded.store().iter().map(|(key, _)| Etcd.level_of(&key) == FeatureLevel::CLOCKS).collect();
    assert_eq!(levels, [false, true, true, true], "the head, the role, the settings and the user");

    accounts.users.clear();
    let error = Loader::new(5).unwrap().accounts(accounts).unwrap_err();
    assert_eq!(error.to_string(), Error::NoRootUser.to_string());
}
