//! The errors of the etcd API. etcd's Go client recognizes an error by its exact text.

use std::sync::Arc;

use lockstep_types::{Failure, FailureCode};
use tonic::{Code, Status};

/// The answer to a request that is meant for another machine or for a higher feature level.
pub(crate) const FOREIGN_REQUEST: &str = "this service has etcd's API; use etcdctl or an etcd client library";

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
    NoRootUser = 26, FailedPrecondition, "etcdserver: root user does not exist";
    NoRootRole = 27, FailedPrecondition, "etcdserver: root user does not have root role";
    UserExists = 28, FailedPrecondition, "etcdserver: user name already exists";
    UserEmpty = 29, InvalidArgument, "etcdserver: user name is empty";
    UserNotFound = 30, FailedPrecondition, "etcdserver: user name not found";
    RoleExists = 31, FailedPrecondition, "etcdserver: role name already exists";
    RoleNotFound = 32, FailedPrecondition, "etcdserver: role name not found";
    RoleEmpty = 33, InvalidArgument, "etcdserver: role name is empty";
    AuthFailed = 34, InvalidArgument, "etcdserver: authentication failed, invalid user ID or password";
    PermissionNotGiven = 35, InvalidArgument, "etcdserver: permission not given";
    RoleNotGranted = 36, FailedPrecondition, "etcdserver: role is not granted to the user";
    PermissionNotGranted = 37, FailedPrecondition, "etcdserver: permission is not granted to the role";
    AuthNotEnabled = 38, FailedPrecondition, "etcdserver: authentication is not enabled";
    InvalidToken = 39, Unauthenticated, "etcdserver: invalid auth token";
    InvalidAuthManagement = 40, InvalidArgument, "etcdserver: invalid auth management";
    AuthOldRevision = 41, InvalidArgument, "etcdserver: revision of auth store is old";
    AccountTooLarge = 42, InvalidArgument,
        "lockstep: a user or a role may have a name of 1,024 bytes, and 256 KiB of roles or permissions";
    NotLeader = 43, FailedPrecondition, "etcdserver: not leader";
    BadTransferee = 44, FailedPrecondition, "etcdserver: bad leader transferee";
    UnknownRequest = 45, FailedPrecondition,
        "lockstep: this needs every member to run the current release; upgrade and start all of them, then retry";
    WriteTooLarge = 46, InvalidArgument,
        "lockstep: the replicas lack the memory to change this many keys at once; use smaller ranges or leases \
         (each 256 MiB of their memory limit allows about 60,000 keys of 100 bytes)";
}

impl Error {
    /// Returns the error that this process has converted to a status, if there is one.
    pub fn behind(status: &Status) -> Option<Self> {
        std::error::Error::source(status)?.downcast_ref().copied()
    }

    /// Returns the error that a failure of the machine or the executor stands for, if there is one.
    pub fn of(failure: &Failure) -> Option<Self> {
        match (failure.code, &*failure.detail) {
            (FailureCode::Rejected, [tag]) => Error::from_tag(*tag),
            (FailureCode::Rejected, detail) if detail == FOREIGN_REQUEST.as_bytes() => Some(Error::UnknownRequest),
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
        let mut status = Status::new(error.code(), error.to_string());
        status.set_source(Arc::new(error));
        status
    }
}
