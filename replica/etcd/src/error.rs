//! The errors of the etcd API. etcd's Go client recognizes an error by its exact text.

use lockstep_types::{Failure, FailureCode};
use tonic::{Code, Status};

/// Defines [`Error`] from a table of tags, gRPC codes and texts. The tags are part of the execution digest.
macro_rules! errors {
    ($($variant:ident = $tag:literal, $code:ident, $text:literal;)*) => {
        /// The reason why a call failed.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
        pub enum Error {
            $(#[doc = $text] #[error($text)] $variant = $tag,)*
        }

        impl Error {
            /// Returns the gRPC status code.
            pub fn code(self) -> Code {
                match self {
                    $(Error::$variant => Code::$code,)*
                }
            }

            fn from_tag(tag: u8) -> Option<Self> {
                match tag {
                    $($tag => Some(Error::$variant),)*
                    _ => None,
                }
            }
        }
    };
}

errors! {
    EmptyKey = 1, InvalidArgument, "etcdserver: key is not provided";
    KeyNotFound = 2, InvalidArgument, "etcdserver: key not found";
    ValueProvided = 3, InvalidArgument, "etcdserver: value is provided";
    LeaseProvided = 4, InvalidArgument, "etcdserver: lease is provided";
    TooManyOperations = 5, InvalidArgument, "etcdserver: too many operations in txn request";
    DuplicateKey = 6, InvalidArgument, "etcdserver: duplicate key given in txn request";
    InvalidSortOption = 7, InvalidArgument, "etcdserver: invalid sort option";
    RequestTooLarge = 8, InvalidArgument, "etcdserver: request is too large";
    Compacted = 9, OutOfRange, "etcdserver: mvcc: required revision has been compacted";
    FutureRevision = 10, OutOfRange, "etcdserver: mvcc: required revision is a future revision";
    TtlTooLarge = 11, OutOfRange, "etcdserver: too large lease TTL";
    LeaseNotFound = 12, NotFound, "etcdserver: requested lease not found";
    LeaseExists = 13, FailedPrecondition, "etcdserver: lease already exists";
    NoSpace = 14, ResourceExhausted, "etcdserver: mvcc: database space exceeded";
    TooManyRequests = 15, ResourceExhausted, "etcdserver: too many requests";
    NoLeader = 16, Unavailable, "etcdserver: no leader";
    Timeout = 17, Unavailable, "etcdserver: request timed out";
    Stopped = 18, Unavailable, "etcdserver: server stopped";
    KeyTooLarge = 19, InvalidArgument, "lockstep: the key is longer than 4,000 bytes";
    TooManyKeys = 20, InvalidArgument,
        "lockstep: a write may delete 4,000,000 keys (200,000 until all members are upgraded), examine 8,000,000 and \
         read 256 MiB of values; use smaller ranges";
    LeaseFull = 21, ResourceExhausted, "lockstep: the lease has 200,000 keys, which is the limit";
    TooManyLeases = 22, ResourceExhausted, "lockstep: the service has reached its limit of 250,000 leases";
    ResponseTooLarge = 23, ResourceExhausted,
        "lockstep: the read needs more memory or work than this replica allows; set a limit and read in pages";
    TxnTooLarge = 24, InvalidArgument,
        "lockstep: a transaction may nest 32 levels deep and have 16,384 operations and comparisons in total";
    Inconsistent = 25, DataLoss, "lockstep: the imported state contradicts itself, so this key cannot be written";
}

impl Error {
    /// Returns the error that a failure of the machine or the executor stands for, if there is one.
    pub fn of(failure: &Failure) -> Option<Self> {
        match (failure.code, &*failure.detail) {
            (FailureCode::Rejected, [tag]) => Error::from_tag(*tag),
            (FailureCode::QuotaExceeded | FailureCode::DiskFull, _) => Some(Error::NoSpace),
            (FailureCode::Busy, _) => Some(Error::TooManyRequests),
            _ => None,
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Failure::rejected(vec![error as u8])
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        Status::new(error.code(), error.to_string())
    }
}
