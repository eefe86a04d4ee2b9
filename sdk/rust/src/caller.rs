//! The verified sender of a request.

/// A name and a role that Lockstep has verified. The default is anonymous.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Caller {
    /// The common name of the certificate, or the signing key in hexadecimal. It is empty if there is neither.
    pub name: String,
    /// The role.
    pub role: Role,
}

impl Caller {
    /// Returns a caller, for tests.
    pub fn new(name: impl Into<String>, role: Role) -> Self {
        Caller { name: name.into(), role }
    }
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
        }
    }

    /// Returns the role with this name.
    pub fn from_name(name: &str) -> Option<Role> {
        [Role::Anonymous, Role::Read, Role::Write, Role::Admin, Role::System].into_iter().find(|it| it.name() == name)
    }
}
