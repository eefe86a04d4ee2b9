//! Users, roles and tokens (`docs/reference/etcd-auth.md`).
//!
//! The machine only stores them. The replica that receives a call checks passwords and permissions, as it does for
//! certificates. That replica may lag, so it puts a [guard](crate::Guard) on each request: the revision of the users
//! and roles against which it checked. The machine refuses a request with another guard, and the replica checks again.
//!
//! | Module | Contents |
//! |---|---|
//! | `change` | [`Change`], and the rules for users and roles |
//! | `token` | Tokens and their expiry |

mod change;
mod token;

use lockstep_machine::Transaction;
use lockstep_types::Failure;
use prost::Message;

pub use change::Change;
pub(crate) use change::apply;
pub use token::{Login, Renewal, Token};

use crate::layout::{AUTH, ROLE, TOKEN, USER, fixed_numbers};
use crate::limits::{ACCOUNT_BYTES_MAX, NAME_BYTES_MAX};
use crate::pb::authpb::{Permission, Role, User};
use crate::{Error, Guard, View};

/// The name of the user that authentication needs, and of the role that may do everything.
pub const ROOT: &str = "root";

/// The bound on the stored revision, which keeps increments from overflowing.
const REVISION_MAX: u64 = u64::MAX / 4;

/// The state of authentication as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Whether clients must log in.
    pub enabled: bool,
    /// The revision of the users and roles. It is unrelated to that of the keys.
    pub revision: u64,
    /// The revision at which authentication was last disabled. Older tokens are invalid.
    pub since: u64,
    /// The number of stored tokens.
    tokens: u64,
}

impl Default for Settings {
    fn default() -> Self {
        Settings { enabled: false, revision: 1, since: 0, tokens: 0 }
    }
}

impl Settings {
    /// Returns the guard of a request that was checked against these settings.
    pub fn guard(&self) -> Guard {
        Guard(self.enabled.then_some(self.revision))
    }

    /// Checks the guard of a request.
    pub(crate) fn admit(&self, guard: Guard) -> Result<(), Error> {
        if !self.enabled || guard == self.guard() {
            return Ok(());
        }
        match guard {
            Guard(None) => Err(Error::UserEmpty),
            Guard(Some(_)) => Err(Error::AuthOldRevision),
        }
    }

    fn store(&self, transaction: &mut Transaction) -> Result<(), Failure> {
        let numbers = [self.enabled.into(), self.revision, self.since, self.tokens];
        transaction.put(&[AUTH], numbers.map(u64::to_be_bytes).as_flattened())
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let [enabled, revision, since, tokens] = fixed_numbers(bytes)?.map(i64::cast_unsigned);
        (enabled <= 1).then_some(Settings { enabled: enabled == 1, revision, since, tokens })
    }
}

/// A user in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredUser {
    /// The name, the hash of the password, and the roles in order.
    pub user: User,
    /// The revision at which the password was set. Older tokens are invalid.
    pub since: u64,
}

impl StoredUser {
    /// Returns whether the user has a role.
    pub fn has_role(&self, role: &str) -> bool {
        self.user.roles.iter().any(|own| own == role)
    }

    /// Returns whether the user can log in with a password.
    pub fn has_password(&self) -> bool {
        !self.user.options.is_some_and(|options| options.no_password)
    }

    fn store(&self, transaction: &mut Transaction) -> Result<(), Failure> {
        let value = [&self.since.to_be_bytes()[..], &self.user.encode_to_vec()].concat();
        store_account(transaction, USER, &self.user.name, &value)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (since, user) = bytes.split_first_chunk()?;
        Some(StoredUser { user: User::decode(user).ok()?, since: u64::from_be_bytes(*since) })
    }
}

/// All users and roles, as etcd stores them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Accounts {
    /// Whether clients must log in.
    pub enabled: bool,
    /// The revision of the users and roles.
    pub revision: u64,
    /// The users in the order of their names. Each has the bcrypt hash of its password.
    pub users: Vec<User>,
    /// The roles in the order of their names.
    pub roles: Vec<Role>,
}

impl Accounts {
    /// Stores the accounts in a state that has none. Nothing is stored if there is nothing to protect or to keep, so
    /// that the state needs no higher feature level.
    pub(crate) fn load(self, transaction: &mut Transaction) -> Result<(), Failure> {
        let Accounts { enabled, revision, users, mut roles } = self;
        if !enabled && users.is_empty() && roles.is_empty() {
            return Ok(());
        }
        for user in users {
            StoredUser { user, since: 0 }.store(transaction)?;
        }
        for role in &mut roles {
            // Replicas before release 0.1.3 would let an empty key stand for the lowest one.
            role.key_permission.retain(covers_keys);
            store_role(transaction, role)?;
        }
        if enabled {
            change::check_root(View::Live(transaction.store()))?;
        }
        Settings { enabled, revision: revision.clamp(1, REVISION_MAX), ..Settings::default() }.store(transaction)
    }
}

impl<'a> View<'a> {
    /// Returns the state of authentication.
    pub fn auth(self) -> Settings {
        self.get(&[AUTH]).and_then(|settings| Settings::decode(&settings)).unwrap_or_default()
    }

    /// Returns a user.
    pub fn user(self, name: &[u8]) -> Option<StoredUser> {
        StoredUser::decode(&self.get(&entry(USER, name))?)
    }

    /// Returns a role.
    pub fn role(self, name: &[u8]) -> Option<Role> {
        Role::decode(&**self.get(&entry(ROLE, name))?).ok()
    }

    /// Iterates over the users in the order of their names.
    pub fn users(self) -> impl Iterator<Item = StoredUser> + use<'a> {
        self.scan(&[USER], &[USER + 1]).filter_map(|(_, user)| StoredUser::decode(&user))
    }

    /// Iterates over the roles in the order of their names.
    pub fn roles(self) -> impl Iterator<Item = Role> + use<'a> {
        self.scan(&[ROLE], &[ROLE + 1]).filter_map(|(_, role)| Role::decode(&**role).ok())
    }

    /// Returns a copy of all users and roles.
    pub fn accounts(self) -> Accounts {
        let Settings { enabled, revision, .. } = self.auth();
        let users = self.users().map(|stored| stored.user).collect();
        let roles = self.roles().collect();
        Accounts { enabled, revision, users, roles }
    }
}

/// Returns whether a permission is for any key. A grant refuses all others, but etcd 3.4 has stored them, and every
/// release of etcd ignores them.
pub fn covers_keys(Permission { key, range_end, .. }: &Permission) -> bool {
    let is_single_or_open = matches!(**range_end, [] | [0]);
    !key.is_empty() && (is_single_or_open || key < range_end)
}

fn entry(table: u8, name: &[u8]) -> Vec<u8> {
    [&[table], name].concat()
}

fn store_role(transaction: &mut Transaction, role: &Role) -> Result<(), Failure> {
    store_account(transaction, ROLE, &role.name, &role.encode_to_vec())
}

fn store_account(transaction: &mut Transaction, table: u8, name: &[u8], value: &[u8]) -> Result<(), Failure> {
    if name.is_empty() {
        let error = if table == USER { Error::UserEmpty } else { Error::RoleEmpty };
        return Err(error.into());
    }
    if name.len() > NAME_BYTES_MAX || value.len() > ACCOUNT_BYTES_MAX {
        return Err(Error::AccountTooLarge.into());
    }
    transaction.put(&entry(table, name), value)
}

/// Returns whether the machine could have written an entry of one of this module's tables.
pub(crate) fn is_valid(table: u8, name: &[u8], value: &[u8]) -> bool {
    let fits = (1..=NAME_BYTES_MAX).contains(&name.len()) && value.len() <= ACCOUNT_BYTES_MAX;
    match table {
        AUTH => {
            name.is_empty() && Settings::decode(value).is_some_and(|settings| settings.revision <= 2 * REVISION_MAX)
        }
        USER => fits && StoredUser::decode(value).is_some_and(|stored| stored.user.name == name),
        ROLE => fits && Role::decode(value).is_ok_and(|role| role.name == name),
        TOKEN => name.len() == token::DIGEST_BYTES && Token::decode(value).is_some(),
        _ => false,
    }
}
