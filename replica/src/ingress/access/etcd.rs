//! Checks that a request to etcd's API stays within the role and the prefixes of a certificate.

use bytes::Bytes;
use lockstep_etcd::limits::REQUEST_BYTES_MAX;
use lockstep_etcd::{Error, Operation, Request, pb};
use lockstep_tls::Role;
use tonic::Status;

use super::{Access, Denial, Need, is_limited, keys};

/// An encoded request whose content its caller's certificate permits. The ingress takes no other.
#[derive(Clone)]
pub(crate) struct Authorized {
    pub(in crate::ingress) body: Bytes,
    /// The result of [`Request::may_free_space`].
    pub(in crate::ingress) may_free_space: bool,
}

impl Access {
    /// Authorizes a range, a put, a delete or a transaction.
    pub fn authorize_operation(&self, operation: &Operation) -> Result<Authorized, Status> {
        lockstep_etcd::validate(operation)?;
        let body = Request::encode_operation(operation);
        if body.len() > REQUEST_BYTES_MAX {
            return Err(Error::RequestTooLarge.into());
        }
        self.check_etcd_operation(operation)?;
        Ok(Authorized { body, may_free_space: !lockstep_etcd::may_put(operation) })
    }

    /// Authorizes any request by its content. The keys of a lease are state, which the Lease service checks.
    pub fn authorize(&self, request: &Request) -> Result<Authorized, Status> {
        let need = match request {
            Request::Operation(operation) => return self.authorize_operation(operation),
            Request::Compact { .. } => Need::AllKeys(Role::Write),
            Request::Reclaim | Request::Grant { .. } | Request::Revoke { .. } | Request::KeepAlive { .. } => {
                Need::Role(Role::Write)
            }
        };
        self.require(need).map_err(Denial::for_etcd)?;
        Ok(Authorized { body: request.encode(), may_free_space: request.may_free_space() })
    }

    /// Returns whether the call came over TLS, which always needs a client certificate.
    pub fn has_certificate(&self) -> bool {
        self.0.is_some()
    }

    /// Returns whether the caller may use only some keys.
    pub fn is_limited(&self) -> bool {
        self.0.as_ref().and_then(|holder| holder.grant()).is_some_and(is_limited)
    }

    /// Checks a read of a range in etcd's notation.
    pub fn check_etcd_read(&self, key: &[u8], range_end: &[u8]) -> Result<(), Status> {
        self.check_etcd_range(Role::Read, key, range_end)
    }

    /// Checks a write to a range in etcd's notation.
    pub fn check_etcd_write(&self, key: &[u8], range_end: &[u8]) -> Result<(), Status> {
        self.check_etcd_range(Role::Write, key, range_end)
    }

    /// Checks every key that an operation could read or write, whichever branches it takes.
    fn check_etcd_operation(&self, operation: &Operation) -> Result<(), Status> {
        match operation {
            _ if self.0.is_none() => Ok(()),
            Operation::RequestRange(range) => self.check_etcd_read(&range.key, &range.range_end),
            Operation::RequestPut(put) => self.check_etcd_write(&put.key, &[]),
            Operation::RequestDeleteRange(delete) => self.check_etcd_write(&delete.key, &delete.range_end),
            Operation::RequestTxn(pb::TxnRequest { compare, success, failure }) => {
                compare.iter().try_for_each(|compare| self.check_etcd_read(&compare.key, &compare.range_end))?;
                let mut operations = success.iter().chain(failure).filter_map(|operation| operation.request.as_ref());
                operations.try_for_each(|operation| self.check_etcd_operation(operation))
            }
        }
    }

    fn check_etcd_range(&self, role: Role, key: &[u8], range_end: &[u8]) -> Result<(), Status> {
        let Some(holder) = &self.0 else { return Ok(()) };
        let result = holder.counted(holder.require(role).and_then(|grant| match range_end {
            _ if !is_limited(grant) => Ok(()),
            [] => keys::check_key(grant, key),
            [0] => keys::check_range(grant, key, &[]),
            end => keys::check_range(grant, key, end),
        }));
        result.map_err(Denial::for_etcd)
    }
}
