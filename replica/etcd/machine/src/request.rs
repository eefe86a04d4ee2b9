//! The requests in the log and their receipts. Both encodings are stored, so they must never change.

use bytes::Bytes;
use lockstep_types::Height;
use prost::Message;

use crate::auth::Change;
use crate::layout::{read_number, write_numbers};
use crate::validate::operations;
use crate::{Operation, pb};

// The first bytes of the requests. No request of the key-value machine and no ASCII text starts with one of them.
pub(crate) const OPERATION: u8 = 0xe0;
const COMPACT: u8 = 0xe1;
const GRANT: u8 = 0xe2;
const REVOKE: u8 = 0xe3;
const KEEP_ALIVE: u8 = 0xe4;
const RECLAIM: u8 = 0xe5;
// These need feature level 5.
const ELECTED: u8 = 0xe6;
const AUTH: u8 = 0xe7;
const GUARD: u8 = 0xe8;

/// Returns whether only a replica may submit an encoded request, because it vouches for a password or a permission.
pub fn is_reserved(request: &[u8]) -> bool {
    matches!(request.first(), Some(ELECTED..=GUARD))
}

/// The revision of the users and roles against which a replica has checked a request, or `None` if authentication was
/// disabled. It is an optional prefix of the encoded request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Guard(pub Option<u64>);

impl Guard {
    /// Returns an encoded request with this guard.
    pub fn attach(self, request: Bytes) -> Bytes {
        let Some(revision) = self.0 else { return request };
        let mut out = vec![GUARD];
        write_numbers(&mut out, [revision]);
        [&out, &*request].concat().into()
    }

    /// Separates an encoded request from its guard.
    pub fn split(request: &[u8]) -> (Guard, &[u8]) {
        if let Some(mut rest) = request.strip_prefix(&[GUARD])
            && let Some(revision) = read_number(&mut rest)
        {
            return (Guard(Some(revision)), rest);
        }
        (Guard(None), request)
    }
}

/// A request to the machine.
#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    /// A range, a put, a delete or a transaction.
    Operation(Operation),
    /// Compacts the history up to a revision.
    Compact {
        /// The oldest revision that stays readable.
        revision: i64,
    },
    /// Removes what the last compaction has kept for watches from its own revision. A full store needs this if that
    /// revision deleted its keys, because no later revision can then be written and compacted.
    Reclaim,
    /// Grants a lease. The receipt's results are its id and its TTL.
    Grant {
        /// The id, or 0 to let the machine choose.
        id: i64,
        /// The TTL in seconds.
        ttl: i64,
    },
    /// Revokes a lease and deletes its keys.
    Revoke {
        /// The lease.
        id: i64,
    },
    /// Renews a lease. The receipt's result is its TTL, or 0 if it does not exist.
    KeepAlive {
        /// The lease.
        id: i64,
    },
    /// Restarts the TTLs of all leases. A new leader submits it.
    Elected,
    /// Changes a user, a role or a token.
    Auth(Box<Change>),
}

/// Returns whether either branch of an operation has a put.
pub fn may_put(operation: &Operation) -> bool {
    match operation {
        Operation::RequestPut(_) => true,
        Operation::RequestRange(_) | Operation::RequestDeleteRange(_) => false,
        Operation::RequestTxn(txn) => operations(&txn.success).chain(operations(&txn.failure)).any(may_put),
    }
}

/// Returns the size of the smallest value that either branch of an operation puts.
fn smallest_value(operation: &Operation) -> Option<usize> {
    match operation {
        Operation::RequestPut(put) => Some(put.value.len()),
        Operation::RequestRange(_) | Operation::RequestDeleteRange(_) => None,
        Operation::RequestTxn(txn) => {
            operations(&txn.success).chain(operations(&txn.failure)).filter_map(smallest_value).min()
        }
    }
}

impl Request {
    /// Returns a lower bound of the space that the request needs, if it needs any.
    pub fn bytes_min(&self) -> u64 {
        let Request::Operation(operation) = self else { return 0 };
        smallest_value(operation).unwrap_or(0) as u64
    }

    /// Returns whether the request may use the reserve of a disk that is nearly full.
    pub fn may_free_space(&self) -> bool {
        match self {
            Request::Operation(operation) => !may_put(operation),
            // Refusing a renewal would expire the lease.
            Request::Compact { .. } | Request::Reclaim | Request::Revoke { .. } | Request::KeepAlive { .. } => true,
            Request::Grant { .. } => false,
            Request::Elected => true,
            Request::Auth(change) => !change.adds_data(),
        }
    }

    /// Returns whether the request needs a permission, and so a [`Guard`] while authentication is enabled.
    pub fn is_guarded(&self) -> bool {
        match self {
            Request::Auth(change) => !matches!(**change, Change::Login(_) | Change::Renew(_)),
            request => !matches!(request, Request::Elected),
        }
    }

    /// Returns the encoding.
    pub fn encode(&self) -> Bytes {
        let (tag, numbers) = match self {
            Request::Operation(operation) => return Request::encode_operation(operation),
            Request::Compact { revision } => (COMPACT, &[*revision][..]),
            Request::Reclaim => (RECLAIM, &[][..]),
            Request::Elected => (ELECTED, &[][..]),
            Request::Auth(change) => {
                let mut out = vec![AUTH];
                change.encode(&mut out);
                return out.into();
            }
            Request::Grant { id, ttl } => (GRANT, &[*id, *ttl][..]),
            Request::Revoke { id } => (REVOKE, &[*id][..]),
            Request::KeepAlive { id } => (KEEP_ALIVE, &[*id][..]),
        };
        let mut out = vec![tag];
        write_numbers(&mut out, numbers.iter().map(|number| number.cast_unsigned()));
        out.into()
    }

    /// Returns the encoding of [`Request::Operation`], whose body is etcd's `RequestOp`.
    pub fn encode_operation(operation: &Operation) -> Bytes {
        let mut out = Vec::with_capacity(1 + operation.encoded_len());
        out.push(OPERATION);
        operation.encode(&mut out);
        out.into()
    }

    /// Decodes a request that has no guard. Returns `None` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (tag, mut rest) = bytes.split_first()?;
        if *tag == OPERATION {
            // Decoding is recursive and multiplies the size, so the limits are checked first.
            crate::size::count_in_operation(rest).ok()?;
            let decoded = pb::RequestOp::decode(Bytes::copy_from_slice(rest)).ok()?;
            return decoded.request.map(Request::Operation);
        }
        let mut number = || read_number(&mut rest).map(u64::cast_signed);
        let request = match *tag {
            COMPACT => Request::Compact { revision: number()? },
            RECLAIM => Request::Reclaim,
            ELECTED => Request::Elected,
            AUTH => return Change::decode(&bytes[1..]).map(|change| Request::Auth(Box::new(change))),
            GRANT => Request::Grant { id: number()?, ttl: number()? },
            REVOKE => Request::Revoke { id: number()? },
            KEEP_ALIVE => Request::KeepAlive { id: number()? },
            _ => return None,
        };
        rest.is_empty().then_some(request)
    }
}

/// The result of an executed request. Together with the history, it determines the response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Receipt {
    /// The block that executed the request.
    pub height: Height,
    /// The revision before the request.
    pub base: i64,
    /// The revision after the request.
    pub revision: i64,
    /// For an operation, whether each transaction succeeded, in the order in which they started.
    pub branches: Vec<bool>,
    /// For an operation, the number of keys that each delete removed. [`Request`] describes the other results.
    pub results: Vec<i64>,
}

impl Receipt {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(16);
        let added = (self.revision - self.base).cast_unsigned();
        write_numbers(&mut out, [self.height.get(), self.base.cast_unsigned(), added, self.branches.len() as u64]);
        write_numbers(&mut out, self.branches.iter().map(|succeeded| u64::from(*succeeded)));
        write_numbers(&mut out, self.results.iter().map(|result| result.cast_unsigned()));
        out.into()
    }

    /// Decodes the machine's reply. Returns `None` if it is malformed.
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let mut numbers = std::iter::from_fn(|| read_number(&mut bytes));
        let height = Height::new(numbers.next()?);
        let base = numbers.next()?.cast_signed();
        let revision = base.checked_add_unsigned(numbers.next()?)?;
        let branch_count = numbers.next()?;
        let branches = (0..branch_count).map(|_| Some(numbers.next()? != 0)).collect::<Option<_>>()?;
        let results = numbers.map(u64::cast_signed).collect();
        Some(Receipt { height, base, revision, branches, results })
    }
}
