//! What a verified certificate says about the other end of a connection.

use std::fmt;

use bytes::Bytes;
use lockstep_tls::{CertificateInfo, Identity, Principal, Role, TlsError};
use lockstep_types::{Caller, CallerRole};

/// The holder of a verified certificate.
#[derive(Debug)]
pub struct Certified {
    /// `None` for an [anonymous client](lockstep_tls::Guests), who may use only etcd's API.
    pub identity: Option<Identity>,
    /// The common name, or an empty one.
    pub common_name: Bytes,
    /// The holder as a state machine sees it.
    pub caller: Caller,
}

impl Certified {
    /// Returns an anonymous client that has presented no certificate.
    pub(crate) fn anonymous() -> Self {
        Certified { identity: None, common_name: Bytes::new(), caller: Caller::ANONYMOUS }
    }

    pub(crate) fn is_admin(&self) -> bool {
        self.caller.role() == CallerRole::Admin
    }

    /// Returns the holder with the role write.
    pub(crate) fn demoted(self) -> Self {
        let identity = self.identity.map(|identity| Identity::client(identity.service, Role::Write));
        Certified { identity, caller: Caller::new(self.caller.name(), CallerRole::Write), ..self }
    }

    pub(crate) fn from_der(certificate: &[u8]) -> Result<Self, TlsError> {
        let info = CertificateInfo::from_der(certificate)?;
        let identity = match info.identity() {
            Ok(identity) => Some(identity),
            // A certificate without a URI is an anonymous client's.
            Err(TlsError::Uris(0)) => None,
            Err(error) => return Err(error),
        };
        let caller = match identity.as_ref().map(|identity| &identity.principal) {
            Some(Principal::Client(grant)) => Caller::new(&info.common_name, role_of(grant.role())),
            _ => Caller::ANONYMOUS,
        };
        Ok(Certified { identity, common_name: info.common_name.into(), caller })
    }
}

impl fmt::Display for Certified {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.identity {
            Some(identity) => identity.fmt(f),
            None => write!(f, "guest \"{}\"", self.common_name.escape_ascii()),
        }
    }
}

fn role_of(role: Role) -> CallerRole {
    match role {
        Role::Admin => CallerRole::Admin,
        Role::Write => CallerRole::Write,
        _ => CallerRole::Read,
    }
}
