//! A reference model of etcd's users and tokens, and of the guards that keep a lagging replica from using old ones.
//!
//! The only role is root. The comparison with real etcd covers the rules for other roles, which faults do not affect.

use std::collections::BTreeMap;

use bytes::Bytes;
use lockstep_etcd::auth::{Change, ROOT};
use lockstep_etcd::{Error, Guard, Request, View};

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Users {
    enabled: bool,
    revision: u64,
    users: BTreeMap<Bytes, User>,
    /// The user of each token's digest, and the revision of the login. No token expires during a run.
    tokens: BTreeMap<Bytes, (Bytes, u64)>,
}

#[derive(Debug, PartialEq, Eq)]
struct User {
    is_root: bool,
    /// The revision at which the password was set.
    since: u64,
}

impl Default for Users {
    fn default() -> Self {
        Users { enabled: false, revision: 1, users: BTreeMap::new(), tokens: BTreeMap::new() }
    }
}

impl Users {
    /// Returns the guard that a replica attaches if it does not lag.
    pub fn guard(&self) -> Guard {
        Guard(self.enabled.then_some(self.revision))
    }

    /// Returns the revision at which a user's password was set.
    pub fn since(&self, name: &str) -> Option<u64> {
        self.users.get(name.as_bytes()).map(|user| user.since)
    }

    pub fn has_root(&self) -> bool {
        self.users.get(ROOT.as_bytes()).is_some_and(|user| user.is_root)
    }

    pub(super) fn admit(&self, Guard(checked): Guard, request: &Request) -> Result<(), Error> {
        match request {
            Request::Elected => Ok(()),
            Request::Auth(change) if matches!(**change, Change::Login(_)) => Ok(()),
            _ if !self.enabled || checked == Some(self.revision) => Ok(()),
            _ if checked.is_some() => Err(Error::AuthOldRevision),
            _ => Err(Error::UserEmpty),
        }
    }

    pub(super) fn apply(&mut self, change: &Change) -> Result<(), Error> {
        let next = self.revision + 1;
        let adds_revision = match change {
            Change::Enable(true) if self.since(ROOT).is_none() => return Err(Error::NoRootUser),
            Change::Enable(true) if !self.has_root() => return Err(Error::NoRootRole),
            Change::Enable(enabled) => {
                let is_turned_off = self.enabled && !enabled;
                self.enabled = *enabled;
                is_turned_off
            }
            Change::AddUser(user) if self.users.contains_key(&user.name) => return Err(Error::UserExists),
            Change::AddUser(user) => {
                self.users.insert(user.name.clone(), User { is_root: false, since: next });
                true
            }
            Change::DeleteUser(name) if self.enabled && name == ROOT => return Err(Error::InvalidAuthManagement),
            Change::DeleteUser(name) => {
                self.users.remove(name.as_bytes()).ok_or(Error::UserNotFound)?;
                true
            }
            Change::SetPassword(user) => {
                self.find(&user.name)?.since = next;
                true
            }
            Change::GrantRole(grant) => {
                let user = self.find(grant.user.as_bytes())?;
                let is_new_role = !user.is_root;
                user.is_root = true;
                is_new_role
            }
            Change::Login(_) if !self.enabled => return Err(Error::AuthNotEnabled),
            Change::Login(login) => {
                let is_password_current = self.users.get(&login.user).is_some_and(|user| user.since == login.since);
                if !is_password_current {
                    return Err(Error::AuthFailed);
                }
                self.tokens.insert(login.token.digest.clone(), (login.user.clone(), self.revision));
                false
            }
            _ => unreachable!("the simulator does not generate {change:?}"),
        };
        if adds_revision {
            self.revision = next;
        }
        Ok(())
    }

    fn find(&mut self, name: &[u8]) -> Result<&mut User, Error> {
        self.users.get_mut(name).ok_or(Error::UserNotFound)
    }

    /// Returns a replica's users, and those of this model's tokens that the replica has.
    pub(super) fn found_in(&self, view: View<'_>) -> Users {
        let users = view.users().map(|stored| {
            let user = User { is_root: stored.has_role(ROOT), since: stored.since };
            (stored.user.name.clone(), user)
        });
        let token = |digest: &Bytes| view.token(digest).map(|token| (digest.clone(), (token.user, token.issued)));
        let settings = view.auth();
        let tokens = self.tokens.keys().filter_map(token).collect();
        Users { enabled: settings.enabled, revision: settings.revision, users: users.collect(), tokens }
    }
}
