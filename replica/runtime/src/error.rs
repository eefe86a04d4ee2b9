//! Errors that stop a replica. Each message is one line and includes a remedy if there is one.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use lockstep_engine::key::KeyError;
use lockstep_engine::log::ReadError;
use lockstep_engine::{IdentityError, StartError};
use thiserror::Error;

/// The reason why a replica cannot start or cannot continue.
#[derive(Debug, Error)]
pub enum RunError {
    /// An option has an invalid value.
    #[error("{option}: {reason}")]
    Option {
        /// The name of the option.
        option: &'static str,
        /// The problem with its value.
        reason: String,
    },
    /// A port is in use, or the address does not belong to this machine.
    #[error(
        "failed to listen for {purpose} on {address}: {}; stop the process that uses it, or choose another address \
         with {option}",
        describe(.source)
    )]
    Listen {
        /// The purpose of the port: "clients", "peers" or "metrics".
        purpose: &'static str,
        /// The address that could not be bound.
        address: SocketAddr,
        /// The option that sets the address.
        option: &'static str,
        /// The operating system's error.
        source: io::Error,
    },
    /// The admin token file cannot be read.
    #[error(
        "failed to read the admin token from {}: {source}; write the token to that file, or omit --admin-token-file",
        .path.display()
    )]
    AdminToken {
        /// The path of the file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The data directory cannot be opened.
    #[error(transparent)]
    Disk(#[from] lockstep_wal::DiskError),
    /// The data directory was removed or replaced while the replica was running.
    #[error(
        "data directory {} was removed or replaced while the replica was running, so new writes would be lost; move \
         the original directory back (never a copy), or start with an empty directory and join as a new replica",
        .path.display()
    )]
    DataDirLost {
        /// The path of the data directory.
        path: PathBuf,
    },
    /// The identity in the data directory is unusable.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The signing key in the data directory is unusable.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The engine cannot open the log or the state machine.
    #[error(transparent)]
    Start(#[from] StartError),
    /// A block in the log cannot be read back.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The operating system failed to provide a thread, a signal handler or a similar resource.
    #[error("failed to {action}: {source}")]
    System {
        /// The action that failed.
        action: &'static str,
        /// The operating system's error.
        source: io::Error,
    },
}

/// Describes a bind error. Common errors are given without the `(os error N)` suffix.
fn describe(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => "the address is in use".to_owned(),
        io::ErrorKind::AddrNotAvailable => "the address does not belong to this machine".to_owned(),
        io::ErrorKind::PermissionDenied => "permission denied; ports below 1024 need privileges".to_owned(),
        _ => error.to_string(),
    }
}

/// Returns a function that wraps an I/O error as a failure of `action`.
pub(crate) fn system(action: &'static str) -> impl Fn(std::io::Error) -> RunError {
    move |source| RunError::System { action, source }
}
