//! The verified sender of a request.

use serde_json::{Map, Value};

/// A name and a role that Lockstep has verified. The default is anonymous.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Caller {
    /// The common name of the certificate, the signing key in hexadecimal, or the id of a user. It may be empty.
    pub name: String,
    /// The role.
    pub role: Role,
    /// Only `testing::user` sets this, and a machine never gets it with its caller.
    pub(crate) claims: Option<String>,
}

impl Caller {
    /// Returns a caller, for tests.
    pub fn new(name: impl Into<String>, role: Role) -> Self {
        Caller { name: name.into(), role, claims: None }
    }
}

/// A caller with a valid bearer token.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct User {
    /// `ISSUER#SUBJECT`. Use it in keys, because a subject is unique only within its issuer.
    pub id: String,
    /// The URL of the token's issuer.
    pub issuer: String,
    /// The issuer's name for the user.
    pub subject: String,
    /// The claims of the token that the service's configuration selects.
    pub claims: Map<String, Value>,
}

/// The rights of a [`Caller`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Role {
    /// A client without a certificate or a key.
    #[default]
    Anonymous,
    /// A certificate with the role read.
    Read,
    /// A certificate with the role write, or a client key.
    Write,
    /// A certificate with the role admin, or the admin key.
    Admin,
    /// Lockstep itself, for timers, answers, migrations and backfills.
    System,
    /// A caller with a valid bearer token.
    User,
    /// A caller on the web port without a token.
    Guest,
}

impl Role {
    /// Returns the name in lower case.
    pub fn name(self) -> &'static str {
        match self {
            Role::Anonymous => "anonymous",
            Role::Read => "read",
            Role::Write => "write",
            Role::Admin => "admin",
            Role::System => "system",
            Role::User => "user",
            Role::Guest => "guest",
        }
    }

    /// Returns the role with this name.
    pub fn from_name(name: &str) -> Option<Role> {
        [Role::Anonymous, Role::Read, Role::Write, Role::Admin, Role::System, Role::User, Role::Guest]
            .into_iter()
            .find(|it| it.name() == name)
    }
}
