//! Checks that a request to etcd's API stays within the caller's certificate and within the roles of the caller's user.

use bytes::Bytes;
use lockstep_etcd::auth::ROOT;
use lockstep_etcd::limits::REQUEST_BYTES_MAX;
use lockstep_etcd::{Error, Guard, Operation, Request, pb};
use lockstep_tls::Role;
use lockstep_types::kv::Scan;
use tonic::Status;

use super::users::{Permissions, User};
use super::{Access, Denial, Holder, Need, is_limited, keys};
use crate::Ingress;

/// An encoded request whose content its caller's rights permit. The ingress takes no other.
#[derive(Clone)]
pub struct Authorized {
    /// The request and its guard.
    pub(crate) body: Bytes,
    /// The result of [`Request::may_free_space`].
    pub(crate) may_free_space: bool,
    /// Whether the caller may write only some keys. The keys of a lease are state, which the Lease service then checks.
    pub is_limited: bool,
}

impl Authorized {
    /// Returns the revision of the users against which the request was checked.
    pub fn guard(&self) -> Guard {
        Guard::split(&self.body).0
    }

    /// Decodes the request.
    pub fn request(&self) -> Option<Request> {
        Request::decode(Guard::split(&self.body).1)
    }
}

/// What a caller may do at one revision of the users and roles. The certificate and the user must both permit it.
pub struct Rights<'a> {
    /// The replica that serves the call.
    pub ingress: &'a Ingress,
    /// The rights of the caller's certificate.
    pub access: &'a Access,
    /// The caller's user.
    pub user: User,
    /// The revision at which that user was read.
    pub guard: Guard,
    /// False if a denial leads to another check, and so does not count.
    pub is_final: bool,
}

impl<'a> Rights<'a> {
    /// Returns the rights with which this replica submits requests of its own.
    pub fn of_replica(ingress: &'a Ingress, guard: Guard) -> Self {
        Rights { ingress, access: Access::UNRESTRICTED, user: User::Unrestricted, guard, is_final: true }
    }

    /// Authorizes a range, a put, a delete or a transaction.
    pub fn authorize_operation(&self, operation: &Operation) -> Result<Authorized, Status> {
        lockstep_etcd::validate(operation, self.ingress.settings.etcd.max_txn_ops.into())?;
        let body = Request::encode_operation(operation);
        if body.len() > REQUEST_BYTES_MAX {
            return Err(Error::RequestTooLarge.into());
        }
        let needs_check = self.access.has_identity() || !matches!(self.user, User::Unrestricted);
        if needs_check {
            self.require_login()?;
            self.check_operation(operation)?;
        }
        let may_free_space = !lockstep_etcd::may_put(operation);
        Ok(self.authorized(body, may_free_space))
    }

    /// Authorizes any request by its content.
    pub fn authorize(&self, request: &Request) -> Result<Authorized, Status> {
        let (need, needs_root) = match request {
            Request::Operation(operation) => return self.authorize_operation(operation),
            Request::Compact { .. } => (Need::AllKeys(Role::Write), true),
            Request::Reclaim | Request::Grant { .. } | Request::Revoke { .. } | Request::KeepAlive { .. } => {
                (Need::Role(Role::Write), false)
            }
            Request::Elected | Request::Auth(_) => (Need::Role(Role::Admin), true),
        };
        if let Some(holder) = self.access.with_identity() {
            holder.check(need).map_err(|denial| self.deny(denial))?;
        }
        if needs_root {
            self.require_root()?;
        } else {
            self.require_login()?;
        }
        Ok(self.authorized(request.encode(), request.may_free_space()))
    }

    fn authorized(&self, body: Bytes, may_free_space: bool) -> Authorized {
        let has_prefixes = self.access.holder.as_ref().and_then(|holder| holder.grant()).is_some_and(is_limited);
        let is_limited = has_prefixes || matches!(&self.user, User::Limited(user) if !user.writes_all_keys());
        Authorized { body: self.guard.attach(body), may_free_space, is_limited }
    }

    fn deny(&self, denial: Denial) -> Status {
        if self.is_final {
            denial.count(self.ingress, self.access.holder.as_ref().map(|holder| &*holder.certified));
        }
        denial.for_etcd()
    }

    /// Checks that the caller has logged in, if authentication is enabled.
    pub fn require_login(&self) -> Result<(), Status> {
        self.require_user(|_| Ok(()))
    }

    /// Checks that the user has the role root.
    pub fn require_root(&self) -> Result<(), Status> {
        self.require_root_or(|_| false)
    }

    /// Checks that the user has the role root, or meets a condition.
    pub fn require_root_or(&self, condition: impl FnOnce(&Permissions) -> bool) -> Result<(), Status> {
        let denial = |user: &Permissions| Denial::UserRole { user: keys::shown([&user.name]), needs: ROOT };
        self.require_user(|user| if condition(user) { Ok(()) } else { Err(denial(user)) })
    }

    fn require_user(&self, check: impl FnOnce(&Permissions) -> Result<(), Denial>) -> Result<(), Status> {
        match &self.user {
            User::Unrestricted => Ok(()),
            User::Anonymous => Err(Error::UserEmpty.into()),
            User::Limited(user) => check(user).map_err(|denial| self.deny(denial)),
        }
    }

    /// Checks every key that an operation could read or write, whichever branches it takes.
    fn check_operation(&self, operation: &Operation) -> Result<(), Status> {
        let check_write = |key: &[u8], range_end: &[u8], returns_values: bool| {
            self.check_range(Role::Write, key, range_end)?;
            if returns_values { self.check_range(Role::Read, key, range_end) } else { Ok(()) }
        };
        match operation {
            Operation::RequestRange(range) => self.check_range(Role::Read, &range.key, &range.range_end),
            Operation::RequestPut(put) => check_write(&put.key, &[], put.prev_kv),
            Operation::RequestDeleteRange(delete) => check_write(&delete.key, &delete.range_end, delete.prev_kv),
            Operation::RequestTxn(pb::TxnRequest { compare, success, failure }) => {
                for comparison in compare {
                    self.check_range(Role::Read, &comparison.key, &comparison.range_end)?;
                }
                for nested in success.iter().chain(failure) {
                    if let Some(operation) = &nested.request {
                        self.check_operation(operation)?;
                    }
                }
                Ok(())
            }
        }
    }

    /// Checks a read or a write of a range in etcd's notation.
    pub fn check_range(&self, role: Role, key: &[u8], range_end: &[u8]) -> Result<(), Status> {
        if let Some(holder) = self.access.with_identity() {
            let grant = holder.require(role).map_err(|denial| self.deny(denial))?;
            // In etcd's notation, an empty end stands for the key alone, and a zero byte for no end.
            let result = match range_end {
                _ if !is_limited(grant) => Ok(()),
                [] => keys::check_key(grant, key),
                [0] => keys::check_range(grant, key, &[]),
                end => keys::check_range(grant, key, end),
            };
            result.map_err(|denial| self.deny(denial))?;
        }
        self.require_user(|user| {
            if user.covers(role, key, range_end) {
                return Ok(());
            }
            let bounds = [key, range_end].into_iter().filter(|bound| !bound.is_empty());
            Err(Denial::UserKeys { user: keys::shown([&user.name]), role, keys: keys::shown(bounds) })
        })
    }

    /// Checks a read of the keys of a lease. The denial does not name the key.
    pub fn check_attached(&self, keys: &[Bytes]) -> Result<(), Status> {
        self.require_login()?;
        for key in keys {
            self.check_range(Role::Read, key, &[]).map_err(|_| Denial::Lease.for_etcd())?;
        }
        Ok(())
    }

    /// Checks a write to a key of a lease. Returns the next key that the caller may be unable to write, if any.
    pub fn check_attached_from(&self, key: &[u8]) -> Result<Option<Bytes>, Status> {
        self.check_range(Role::Write, key, &[]).map_err(|_| Denial::Lease.for_etcd())?;

        let grant = self.access.holder.as_ref().and_then(Holder::grant);
        let prefix = grant.and_then(|grant| grant.prefixes().iter().find(|prefix| key.starts_with(prefix)));
        let prefix_end = prefix.map(|prefix| Scan::prefix(prefix.clone()).end);
        let user_end = if let User::Limited(user) = &self.user { user.write_end(key) } else { None };
        // The certificate and the user must both permit a key, so the lower end counts. An empty end is unbounded.
        Ok([prefix_end, user_end].into_iter().flatten().filter(|end| !end.is_empty()).min())
    }
}

impl Access {
    /// Returns whether the caller has connected with TLS.
    pub fn uses_tls(&self) -> bool {
        self.holder.is_some()
    }

    /// Returns whether the caller has a certificate of this service.
    pub fn has_identity(&self) -> bool {
        self.with_identity().is_some()
    }

    fn with_identity(&self) -> Option<&Holder> {
        self.holder.as_ref().filter(|holder| !holder.is_guest())
    }

    /// Returns the etcd user that the caller's certificate names, if this replica takes users from certificates.
    pub fn user_name(&self) -> Option<&Bytes> {
        let holder = self.holder.as_ref().filter(|holder| holder.ingress.settings.etcd.common_name_users)?;
        let name = &holder.certified.common_name;
        if name.is_empty() { None } else { Some(name) }
    }

    /// Returns whether the caller has an admin certificate.
    pub fn has_admin_certificate(&self) -> bool {
        self.holder.as_ref().is_some_and(|holder| holder.check(Need::Role(Role::Admin)).is_ok())
    }
}
