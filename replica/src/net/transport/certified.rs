//! What a verified certificate says about the other end of a connection.

use std::fmt;

use lockstep_tls::{CertificateInfo, Identity, Principal, Role, TlsError};
use lockstep_types::{Caller, CallerRole};

#[derive(Debug)]
pub(crate) struct Certified {
    pub identity: Identity,
    /// The holder as a state machine sees it.
    pub caller: Caller,
}

impl Certified {
    pub fn from_der(certificate: &[u8]) -> Result<Self, TlsError> {
        let info = CertificateInfo::from_der(certificate)?;
        let identity = info.identity()?;
        let caller = match &identity.principal {
            Principal::Client(grant) => Caller::new(&info.common_name, role_of(grant.role())),
            _ => Caller::ANONYMOUS,
        };
        Ok(Certified { identity, caller })
    }
}

impl fmt::Display for Certified {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.identity.fmt(f)
    }
}

fn role_of(role: Role) -> CallerRole {
    match role {
        Role::Admin => CallerRole::Admin,
        Role::Write => CallerRole::Write,
        _ => CallerRole::Read,
    }
}
