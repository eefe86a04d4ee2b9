//! The identity in a certificate, which is a URI among its subject alternative names.
//!
//! | URI | Holder |
//! |---|---|
//! | `lockstep://shop/kv/replica` | The replicas of the service `kv` in the namespace `shop` |
//! | `lockstep://shop/kv/read`, `…/write`, `…/admin` | A client with that role |
//! | `lockstep://shop/kv/write?prefix=carts/&prefix=orders/` | A client that is limited to these key prefixes |
//!
//! Parsing is strict. A parameter that this release does not know may be a restriction, so it is not ignored.

use std::fmt;
use std::str::FromStr;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use thiserror::Error;

pub(crate) const SCHEME: &str = "lockstep://";
const REPLICA: &str = "replica";
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.');

/// The reason why an identity is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum IdentityError {
    /// The text does not have the form of an identity.
    #[error("{0:?} does not have the form lockstep://NAMESPACE/NAME/ROLE")]
    Form(String),
    /// A namespace or a name is not a DNS label.
    #[error("{0:?} is not a DNS label: use 1 to 63 lower-case letters, digits and hyphens")]
    Label(String),
    /// The role is unknown.
    #[error("unknown role {0:?}; the roles are read, write and admin")]
    Role(String),
    /// The query has something other than a prefix.
    #[error("unknown parameter {0:?}; the only parameter is prefix")]
    Parameter(String),
    /// The prefixes are outside their limits.
    #[error("give at most {} prefixes of 1 to {} bytes each", Grant::PREFIXES_MAX, Grant::PREFIX_BYTES_MAX)]
    Prefixes,
    /// An admin or a replica has prefixes.
    #[error("only the roles read and write can be limited to prefixes")]
    Unlimited,
}

/// The namespace and name of a service. Certificates are issued before a service has an id, so they use these.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ServiceName {
    namespace: String,
    name: String,
}

impl ServiceName {
    /// Creates a name.
    ///
    /// # Errors
    /// One of the parts is not a DNS label.
    pub fn new(namespace: &str, name: &str) -> Result<Self, IdentityError> {
        let label = |text: &str| {
            let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
            let is_label = (1..=63).contains(&text.len()) && text.bytes().all(is_allowed);
            if is_label { Ok(text.to_owned()) } else { Err(IdentityError::Label(text.to_owned())) }
        };
        Ok(ServiceName { namespace: label(namespace)?, name: label(name)? })
    }

    /// Returns the namespace.
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Returns the name within the namespace.
    pub fn name(&self) -> &str {
        &self.name
    }
}

impl fmt::Display for ServiceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// What a client may do. Each role includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Role {
    /// Read the state and watch its events.
    Read,
    /// Also change the state.
    Write,
    /// Also change the members, the code and the quota, and take backups.
    Admin,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Read => "read",
            Role::Write => "write",
            Role::Admin => "admin",
        })
    }
}

impl FromStr for Role {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, IdentityError> {
        match text {
            "read" => Ok(Role::Read),
            "write" => Ok(Role::Write),
            "admin" => Ok(Role::Admin),
            _ => Err(IdentityError::Role(text.to_owned())),
        }
    }
}

/// A role, and the keys to which it applies.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Grant {
    role: Role,
    prefixes: Vec<Vec<u8>>,
}

impl Grant {
    /// The maximum number of prefixes.
    pub const PREFIXES_MAX: usize = 16;
    /// The maximum size of a prefix.
    pub const PREFIX_BYTES_MAX: usize = 256;

    /// Creates a grant for the keys that start with one of `prefixes`, or for all keys if there are none.
    ///
    /// # Errors
    /// The prefixes exceed their limits, or the role is admin.
    pub fn new(role: Role, prefixes: impl IntoIterator<Item = impl Into<Vec<u8>>>) -> Result<Self, IdentityError> {
        let mut prefixes: Vec<Vec<u8>> = prefixes.into_iter().map(Into::into).collect();
        prefixes.sort();
        prefixes.dedup();
        let has_valid_size = |prefix: &Vec<u8>| (1..=Self::PREFIX_BYTES_MAX).contains(&prefix.len());
        if prefixes.len() > Self::PREFIXES_MAX || !prefixes.iter().all(has_valid_size) {
            return Err(IdentityError::Prefixes);
        }
        if role == Role::Admin && !prefixes.is_empty() {
            return Err(IdentityError::Unlimited);
        }
        Ok(Grant { role, prefixes })
    }

    /// Returns the role.
    pub fn role(&self) -> Role {
        self.role
    }

    /// Returns the prefixes in byte order. The grant covers all keys if there are none.
    pub fn prefixes(&self) -> &[Vec<u8>] {
        &self.prefixes
    }

    /// Returns true if the grant covers `key`.
    pub fn covers(&self, key: &[u8]) -> bool {
        self.prefixes.is_empty() || self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }
}

impl From<Role> for Grant {
    fn from(role: Role) -> Self {
        Grant { role, prefixes: Vec::new() }
    }
}

/// The kind of holder of a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Principal {
    /// A replica. It serves clients and talks to its peers, but has no role.
    Replica,
    /// A client.
    Client(Grant),
}

/// The holder of a certificate. `Display` and `FromStr` convert it to and from its URI.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Identity {
    /// The only service at which the certificate is valid.
    pub service: ServiceName,
    /// What the holder is to that service.
    pub principal: Principal,
}

impl Identity {
    /// Returns the identity of a service's replicas.
    pub fn replica(service: ServiceName) -> Self {
        Identity { service, principal: Principal::Replica }
    }

    /// Returns the identity of a client.
    pub fn client(service: ServiceName, grant: impl Into<Grant>) -> Self {
        Identity { service, principal: Principal::Client(grant.into()) }
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/", self.service)?;
        let Principal::Client(grant) = &self.principal else { return f.write_str(REPLICA) };
        write!(f, "{}", grant.role)?;
        for (index, prefix) in grant.prefixes.iter().enumerate() {
            let separator = if index == 0 { '?' } else { '&' };
            write!(f, "{separator}prefix={}", percent_encode(prefix, ESCAPED))?;
        }
        Ok(())
    }
}

impl FromStr for Identity {
    type Err = IdentityError;

    fn from_str(uri: &str) -> Result<Self, IdentityError> {
        let malformed = || IdentityError::Form(uri.to_owned());
        let rest = uri.strip_prefix(SCHEME).ok_or_else(malformed)?;
        if rest.contains('#') {
            return Err(malformed());
        }
        let (path, query) = match rest.split_once('?') {
            Some((path, query)) => (path, Some(query)),
            None => (rest, None),
        };
        let [namespace, name, role] = path.split('/').collect::<Vec<_>>()[..] else { return Err(malformed()) };
        let service = ServiceName::new(namespace, name)?;
        let prefixes: Vec<Vec<u8>> = match query {
            Some(query) => query.split('&').map(parse_prefix).collect::<Result<_, _>>()?,
            None => Vec::new(),
        };
        match role {
            REPLICA if prefixes.is_empty() => Ok(Identity::replica(service)),
            REPLICA => Err(IdentityError::Unlimited),
            role => Ok(Identity::client(service, Grant::new(role.parse()?, prefixes)?)),
        }
    }
}

fn parse_prefix(parameter: &str) -> Result<Vec<u8>, IdentityError> {
    let value = parameter.strip_prefix("prefix=").ok_or_else(|| IdentityError::Parameter(parameter.to_owned()))?;
    Ok(percent_decode_str(value).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uri_round_trips() {
        let service = ServiceName::new("shop", "kv").unwrap();
        let grant = Grant::new(Role::Write, [&b"orders/"[..], b"a&b=c?#%\xff +"]).unwrap();
        let limited = Identity::client(service.clone(), grant);
        assert_eq!(limited.to_string(), "lockstep://shop/kv/write?prefix=a%26b%3Dc%3F%23%25%FF%20%2B&prefix=orders/");
        for identity in [limited, Identity::replica(service.clone()), Identity::client(service, Role::Admin)] {
            assert_eq!(identity.to_string().parse(), Ok(identity));
        }
    }

    #[test]
    fn malformed_uris_are_refused() {
        for (uri, message) in [
            ("spiffe://shop/kv/read", "does not have the form"),
            ("lockstep://shop/read", "does not have the form"),
            ("lockstep://shop/kv/read#prefix=a", "does not have the form"),
            ("lockstep://Shop/kv/read", "not a DNS label"),
            ("lockstep://shop/kv/root", "unknown role"),
            ("lockstep://shop/kv/read?prefixes=a", "unknown parameter"),
            ("lockstep://shop/kv/read?", "unknown parameter"),
            ("lockstep://shop/kv/read?prefix=", "1 to 256 bytes"),
            ("lockstep://shop/kv/admin?prefix=a", "only the roles"),
            ("lockstep://shop/kv/replica?prefix=a", "only the roles"),
        ] {
            let error = uri.parse::<Identity>().unwrap_err().to_string();
            assert!(error.contains(message), "{uri}: {error}");
        }
    }
}
