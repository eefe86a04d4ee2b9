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
            _ => Err(if checked.is_some() { Error::AuthOldRevision } else { Error::UserEmpty }),
        }
    }

    pub(super) fn apply(&mut self, change: &Change) -> Result<(), Error> {
        let next = self.revision + 1;
        let adds_revision = match change {
            Change::Enable(true) if self.since(ROOT).is_none() => return Err(Error::NoRootUser),
            Change::Enable(true) if !self.has_root() => return Err(Error::NoRootRole),
            Change::Enable(enabled) => std::mem::replace(&mut self.enabled, *enabled) && !enabled,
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
            Change::GrantRole(grant) => !std::mem::replace(&mut self.find(grant.user.as_bytes())?.is_root, true),
            Change::Login(_) if !self.enabled => return Err(Error::AuthNotEnabled),
            Change::Login(login) => {
                self.users.get(&login.user).filter(|user| user.since == login.since).ok_or(Error::AuthFailed)?;
                self.tokens.insert(login.token.digest.clone(), (login.user.clone(), self.revision));
                false
            }
            _ => unreachable!("the simulator does not generate {change:?}"),
        };
        self.revision += u64::from(adds_revision);
        Ok(())
    }

    fn find(&mut self, name: &[u8]) -> Result<&mut User, Error> {
        self.users.get_mut(name).ok_or(Error::UserNotFound)
    }

    /// Returns a replica's users, and those of this model's tokens that the replica has.
    pub(super) fn found_in(&self, view: View<'_>) -> Users {
        let users = view.users().map(|it| (it.user.name.clone(), User { is_root: it.has_role(ROOT), since: it.since }));
        let token = |digest: &Bytes| view.token(digest).map(|token| (digest.clone(), (token.user, token.issued)));
        let (settings, tokens) = (view.auth(), self.tokens.keys().filter_map(token).collect());
        Users { enabled: settings.enabled, revision: settings.revision, users: users.collect(), tokens }
    }
}
