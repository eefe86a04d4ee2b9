//! Copies a running etcd, or a snapshot file of one, into a new service with the `Etcd` machine.
//!
//! The import reads the source at one revision and builds the whole state in memory. It therefore finds every key that
//! exceeds a limit before it changes the service. It then restores that state, and reads it back through etcd's API.
//!
//! | Module | Contents |
//! |---|---|
//! | `source` | [`Source`]: the address and the credentials of etcd |
//! | `connection` | Calls with timeouts, retries and etcd's authentication |
//! | `pages` | Reading all keys of one revision |
//! | `running`, `file` | Reading each kind of source |
//! | `copy` | The state in memory, its import and its verification |

mod connection;
mod copy;
mod file;
mod pages;
mod running;
mod source;

use std::path::Path;

use bytes::Bytes;
use lockstep_client::ClientOptions;
use lockstep_etcd::{Accounts, LoadError, pb};
use lockstep_types::ServiceId;
use thiserror::Error;

use self::connection::Connection;
use self::copy::Draft;
use self::running::source_error;
pub use self::source::Source;
use crate::restore::quota_of;
use crate::{Numbering, Progress, RestoreError, Target};

/// Returns one page of the keys of a service with the `Etcd` machine, and whether more follow. An empty `end` is the
/// end of all keys. A store with authentication needs the admin token or an admin certificate.
///
/// # Errors
/// The message of the failed call.
pub async fn read_page(
    service: &ClientOptions,
    admin_token: Option<&str>,
    start: Bytes,
    end: Bytes,
    limit: u32,
) -> Result<(Vec<(Bytes, Bytes)>, bool), String> {
    // In etcd's API, a single zero byte stands for an open bound.
    let [key, range_end] = [start, end].map(|bound| if bound.is_empty() { Bytes::from_static(&[0]) } else { bound });
    let connection = Connection::to_service(service, admin_token)?;
    let mut limit = i64::from(limit);
    loop {
        let request = pb::RangeRequest { key: key.clone(), range_end: range_end.clone(), limit, ..Default::default() };
        match connection.range(request).await {
            Ok(page) => return Ok((page.kvs.into_iter().map(|kv| (kv.key, kv.value)).collect(), page.more)),
            Err(status) if limit > 1 && status.code() == tonic::Code::OutOfRange => limit /= 2,
            Err(status) => return Err(status.message().to_owned()),
        }
    }
}

/// The choices for an import.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImportOptions {
    /// Whether to import a revision of a running etcd even if that has moved on by the time that it has been read. The
    /// service should then skip revisions, because clients may resume from one that only the source has assigned.
    pub allow_incomplete: bool,
    /// Whether to leave out the users and roles, and thus to disable authentication.
    pub without_auth: bool,
    /// Whether the service continues at the copied revision.
    pub numbering: Numbering,
}

/// A finished and verified import.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Imported {
    /// The id of the new service.
    pub service: ServiceId,
    /// The revision that was copied.
    pub revision: i64,
    /// The revision at which the service continues.
    pub service_revision: i64,
    /// The number of keys.
    pub keys: usize,
    /// The number of leases.
    pub leases: usize,
    /// The number of users.
    pub users: usize,
    /// The number of roles.
    pub roles: usize,
    /// Whether the service has authentication enabled.
    pub auth_enabled: bool,
    /// A running source's revision after the import, if it still answered. Later writes were not copied.
    pub source_revision: Option<i64>,
    /// The number of leases that the source granted meanwhile. A grant does not change the revision.
    pub missed_leases: usize,
}

/// The reason why an import failed.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ImportError {
    /// The address or the credentials of the source are malformed.
    #[error("{0}")]
    Invalid(String),
    /// A call to the source failed.
    #[error("failed to read from etcd: {0}; nothing was imported")]
    Source(String),
    /// The file is unreadable, damaged or too large.
    #[error("cannot import the file: {0}; nothing was imported")]
    File(#[from] lockstep_etcd_file::Error),
    /// The source has authentication enabled, but did not hand out its users and roles.
    #[error("etcd has authentication enabled, but its users cannot be copied: {0}; nothing was imported")]
    Accounts(String),
    /// The state does not fit the service.
    #[error(
        "the first {read} of {total} keys exceed the service's quota of {quota} bytes; nothing was imported; give the \
         replicas more memory and larger volumes, or raise the quota (see `lockstep quota`)"
    )]
    Quota {
        /// The quota.
        quota: u64,
        /// The number of keys that were read.
        read: u64,
        /// The number of all keys.
        total: u64,
    },
    /// The source was written to while it was read.
    #[error("etcd moved from revision {read} to {newest} while it was read; nothing was imported")]
    Moved {
        /// The revision that was read.
        read: i64,
        /// The source's revision afterwards.
        newest: i64,
    },
    /// The source holds something that the service cannot store.
    #[error("cannot import this etcd: {0}; nothing was imported")]
    Load(#[from] LoadError),
    /// The service did not take the state.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// The service took the state, but it could not be read back.
    #[error("the state was imported, but reading it back failed: {0}")]
    Unverified(String),
    /// The service returns other keys than the source did.
    #[error("the imported state differs from etcd's: {0}; do not use this service")]
    Differs(String),
}

/// Copies the newest revision of `source` into the new service at `target`, and compares every key afterwards.
///
/// # Errors
/// See [`ImportError`].
pub async fn import(
    source: &Source,
    target: &Target,
    options: ImportOptions,
    progress: &Progress,
) -> Result<Imported, ImportError> {
    let source = Connection::to_source(source, target.options().timeout).map_err(ImportError::Invalid)?;
    // A wrong address fails at once, whereas the service gets time to start.
    source.revision().await.map_err(source_error)?;
    let quota = quota_of(target).await?;
    let accounts =
        if options.without_auth { Accounts::default() } else { running::accounts(&source, progress).await? };
    let revision = source.revision().await.map_err(source_error)?;
    let mut draft = Draft::new(revision, accounts, quota)?;
    if options.numbering == Numbering::Keep {
        draft.deletes(running::deletes(&source, revision).await)?;
    }
    let lease_ids = source.leases().await.map_err(source_error)?;
    running::leases(&source, &lease_ids, &mut draft, progress).await?;
    running::keys(&source, revision, &mut draft, progress).await?;
    // A service takes only one import, so this is the last moment at which the user can simply try again.
    if !options.allow_incomplete {
        let newest = source.revision().await.map_err(source_error)?;
        if newest != revision {
            return Err(ImportError::Moved { read: revision, newest });
        }
    }

    let imported = draft.import(target, options.numbering, progress).await?;

    // The import has succeeded, so a source that no longer answers is not an error.
    let Ok((source_revision, granted)) = futures::future::try_join(source.revision(), source.leases()).await else {
        return Ok(Imported { source_revision: None, missed_leases: 0, ..imported });
    };
    let missed_leases = granted.iter().filter(|id| lease_ids.binary_search(id).is_err()).count();
    Ok(Imported { source_revision: Some(source_revision), missed_leases, ..imported })
}

/// Like [`import`], from a snapshot file or a member's database.
///
/// # Errors
/// See [`ImportError`].
pub async fn import_file(
    path: &Path,
    target: &Target,
    options: ImportOptions,
    progress: &Progress,
) -> Result<Imported, ImportError> {
    let path = path.to_owned();
    let open_progress = progress.clone();
    let reader = blocking(move || file::open(&path, &open_progress)).await?;
    let quota = quota_of(target).await?;
    let read_progress = progress.clone();
    let draft = blocking(move || file::read(reader, quota, options, &read_progress)).await?;
    draft.import(target, options.numbering, progress).await
}

/// Runs work in another thread, so that connections stay alive meanwhile.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}
