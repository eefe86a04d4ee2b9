//! Changes of users and roles. The checks run in etcd's order, so that both report the same error.

use bytes::Bytes;
use lockstep_machine::{Context, Transaction};
use lockstep_types::Failure;
use prost::Message;

use super::{Login, ROOT, Renewal, Settings, StoredUser, covers_keys, entry, store_role, token};
use crate::layout::{ROLE, USER};
use crate::pb::authpb::{Permission, Role, User};
use crate::validate::require;
use crate::{Error, View, pb};

/// A request that concerns users, roles or tokens. It never contains a password or a token, only their hashes.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Change {
    /// Enables or disables authentication.
    #[prost(bool, tag = "1")]
    Enable(bool),
    /// Adds a user without roles.
    #[prost(message, tag = "2")]
    AddUser(User),
    /// Deletes the user with this name.
    #[prost(string, tag = "3")]
    DeleteUser(String),
    /// Replaces the password of the user with this name.
    #[prost(message, tag = "4")]
    SetPassword(User),
    /// Gives a role to a user.
    #[prost(message, tag = "5")]
    GrantRole(pb::AuthUserGrantRoleRequest),
    /// Takes a role from a user.
    #[prost(message, tag = "6")]
    RevokeRole(pb::AuthUserRevokeRoleRequest),
    /// Adds a role with this name.
    #[prost(string, tag = "7")]
    AddRole(String),
    /// Deletes the role with this name, and takes it from all users.
    #[prost(string, tag = "8")]
    DeleteRole(String),
    /// Adds a permission to a role, or changes its type.
    #[prost(message, tag = "9")]
    GrantPermission(pb::AuthRoleGrantPermissionRequest),
    /// Removes the permissions of a role for one range.
    #[prost(message, tag = "10")]
    RevokePermission(pb::AuthRoleRevokePermissionRequest),
    /// Stores a token.
    #[prost(message, tag = "11")]
    Login(Login),
    /// Extends the life of a token. The receipt's result is 1, or 0 if the token has expired.
    #[prost(message, tag = "12")]
    Renew(Renewal),
}

#[derive(Message)]
struct Envelope {
    #[prost(oneof = "Change", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12")]
    change: Option<Change>,
}

impl Change {
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        Envelope::decode(bytes).ok()?.change
    }

    /// Returns whether a full store refuses the change. Its admin must still be able to log in and to lock others out.
    pub(crate) fn adds_data(&self) -> bool {
        matches!(self, Change::AddUser(_) | Change::GrantRole(_) | Change::AddRole(_) | Change::GrantPermission(_))
    }
}

/// Executes a change, and returns the result for its receipt.
pub(crate) fn apply(context: &Context, change: &Change, transaction: &mut Transaction) -> Result<Option<i64>, Failure> {
    let view = View::Live(transaction.store());
    let before = view.auth();
    let mut after = Settings { revision: before.revision + 1, ..before };
    let protect_root = |is_root: bool| require(!(before.enabled && is_root), Error::InvalidAuthManagement);
    match change {
        // Tokens leave the revision of the users and roles as it is.
        Change::Login(login) => {
            token::add(context, login, transaction)?;
            return Ok(None);
        }
        Change::Renew(renewal) => {
            let is_live = token::renew(context, renewal, transaction)?;
            return Ok(Some(is_live.into()));
        }
        Change::Enable(enabled) if *enabled == before.enabled => return Ok(None),
        Change::Enable(true) => {
            check_root(view)?;
            after = Settings { enabled: true, ..before };
        }
        Change::Enable(false) => after = Settings { enabled: false, since: after.revision, ..after },
        Change::AddUser(user) => {
            require(view.user(&user.name).is_none(), Error::UserExists)?;
            let user = User { roles: Vec::new(), ..user.clone() };
            StoredUser { user, since: after.revision }.store(transaction)?;
        }
        Change::DeleteUser(name) => {
            protect_root(name == ROOT)?;
            let existed = transaction.delete(&entry(USER, name.as_bytes()))?;
            require(existed, Error::UserNotFound)?;
        }
        Change::SetPassword(User { name, password, .. }) => {
            let stored = find_user(view, name)?;
            let password = if stored.has_password() { password.clone() } else { Bytes::new() };
            StoredUser { user: User { password, ..stored.user }, since: after.revision }.store(transaction)?;
        }
        Change::GrantRole(pb::AuthUserGrantRoleRequest { user, role }) => {
            let mut stored = find_user(view, user)?;
            require(role == ROOT || view.role(role.as_bytes()).is_some(), Error::RoleNotFound)?;
            if stored.has_role(role) {
                return Ok(None);
            }
            stored.user.roles.push(role.clone());
            stored.user.roles.sort();
            stored.store(transaction)?;
        }
        Change::RevokeRole(pb::AuthUserRevokeRoleRequest { name, role }) => {
            protect_root(name == ROOT && role == ROOT)?;
            let stored = find_user(view, name)?;
            require(stored.has_role(role), Error::RoleNotGranted)?;
            revoke_role(stored, role, transaction)?;
        }
        Change::AddRole(name) => {
            require(view.role(name.as_bytes()).is_none(), Error::RoleExists)?;
            store_role(transaction, &Role { name: name.clone().into(), key_permission: Vec::new() })?;
        }
        Change::DeleteRole(name) => {
            protect_root(name == ROOT)?;
            let holders: Vec<StoredUser> = view.users().filter(|user| user.has_role(name)).collect();
            let existed = transaction.delete(&entry(ROLE, name.as_bytes()))?;
            require(existed, Error::RoleNotFound)?;
            for holder in holders {
                revoke_role(holder, name, transaction)?;
            }
        }
        Change::GrantPermission(request) => {
            let role = with_permission(view, request)?;
            store_role(transaction, &role)?;
        }
        Change::RevokePermission(pb::AuthRoleRevokePermissionRequest { role, key, range_end }) => {
            let mut role = view.role(role.as_bytes()).ok_or(Error::RoleNotFound)?;
            let has_range = |permission: &mut Permission| permission.key == key && permission.range_end == range_end;
            let revoked = role.key_permission.extract_if(.., has_range).count();
            require(revoked > 0, Error::PermissionNotGranted)?;
            store_role(transaction, &role)?;
        }
    }
    after.store(transaction)?;
    Ok(None)
}

/// Checks that the user root exists and has the role root.
pub(super) fn check_root(view: View<'_>) -> Result<(), Error> {
    let root = view.user(ROOT.as_bytes()).ok_or(Error::NoRootUser)?;
    require(root.has_role(ROOT), Error::NoRootRole)
}

fn find_user(view: View<'_>, name: impl AsRef<[u8]>) -> Result<StoredUser, Error> {
    view.user(name.as_ref()).ok_or(Error::UserNotFound)
}

fn revoke_role(mut stored: StoredUser, role: &str, transaction: &mut Transaction) -> Result<(), Failure> {
    stored.user.roles.retain(|own| own != role);
    stored.store(transaction)
}

/// Returns a role with a further permission. One for the same range is replaced.
fn with_permission(view: View<'_>, request: &pb::AuthRoleGrantPermissionRequest) -> Result<Role, Error> {
    let granted @ Permission { key, range_end, .. } = request.perm.as_ref().ok_or(Error::PermissionNotGiven)?;
    require(covers_keys(granted), Error::InvalidAuthManagement)?;
    let mut role = view.role(request.name.as_bytes()).ok_or(Error::RoleNotFound)?;

    let permissions = &mut role.key_permission;
    let has_same_range = |permission: &Permission| permission.key == key && permission.range_end == range_end;
    let position = match permissions.iter().position(has_same_range) {
        Some(replaced) => replaced,
        // A new range goes in at its place in key order.
        None => permissions.iter().take_while(|permission| permission.key <= key).count(),
    };
    permissions.retain(|permission| !has_same_range(permission));
    permissions.insert(position, granted.clone());
    Ok(role)
}
