//! Copies a running etcd into a new service with the `Etcd` machine.
//!
//! The import reads the source at one revision and builds the whole state in memory. It therefore finds every key that
//! exceeds a limit before it changes the service. It then restores that state, and reads it back through etcd's API.
//!
//! | Module | Contents |
//! |---|---|
//! | `source` | [`Source`]: the address and the credentials of etcd |
//! | `connection` | Calls with timeouts, retries and etcd's authentication |
//! | `pages` | Reading all keys of one revision |

mod connection;
mod pages;
mod source;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use lockstep_client::ClientOptions;
use lockstep_etcd::{LoadError, Loader, pb, quote_key};
use lockstep_machine::Executor;
use lockstep_types::{Digest, ServiceId};
use thiserror::Error;

use self::connection::Connection;
use self::pages::Pages;
pub use self::source::Source;
use crate::{Numbering, Progress, RestoreError, Target, restore};

/// The number of leases that are looked up at a time.
const LEASE_CALLS_MAX: usize = 32;

/// Returns one page of the keys of a service with the `Etcd` machine, and whether more follow. An empty `end` is the
/// end of all keys.
///
/// # Errors
/// The message of the failed call.
pub async fn read_page(
    service: &ClientOptions,
    start: Bytes,
    end: Bytes,
    limit: u32,
) -> Result<(Vec<(Bytes, Bytes)>, bool), String> {
    let [key, range_end] = [start, end].map(|bound| if bound.is_empty() { Bytes::from_static(&[0]) } else { bound });
    let (connection, mut limit) = (Connection::to_service(service)?, i64::from(limit));
    loop {
        let request = pb::RangeRequest { key: key.clone(), range_end: range_end.clone(), limit, ..Default::default() };
        match connection.range(request).await {
            Ok(page) => return Ok((page.kvs.into_iter().map(|kv| (kv.key, kv.value)).collect(), page.more)),
            Err(status) if limit > 1 && status.code() == tonic::Code::OutOfRange => limit /= 2,
            Err(status) => return Err(status.message().to_owned()),
        }
    }
}

/// A finished and verified import.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Imported {
    /// The id of the new service.
    pub service: ServiceId,
    /// The revision that was copied.
    pub revision: i64,
    /// The number of keys.
    pub keys: usize,
    /// The number of leases.
    pub leases: usize,
    /// The source's revision after the import, if it still answered. Writes after `revision` were not copied.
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
/// `allow_incomplete` imports that revision even if the source has moved on by the time that it has been read. The
/// service should then skip revisions, because clients may resume from one that only the source has assigned.
///
/// # Errors
/// See [`ImportError`].
pub async fn import(
    source: &Source,
    target: &Target,
    allow_incomplete: bool,
    numbering: Numbering,
    progress: &Progress,
) -> Result<Imported, ImportError> {
    let source = Connection::to_source(source, target.options().timeout).map_err(ImportError::Invalid)?;
    let revision = source.revision().await.map_err(source_error)?;
    let mut loader = Loader::new(revision)?;
    let lease_ids = source.leases().await.map_err(source_error)?;
    load_leases(&source, &lease_ids, &mut loader, progress).await?;
    let fingerprints = load_keys(&source, revision, &mut loader, progress).await?;
    let leases = loader.leases();
    let state: Executor = loader.finish()?;
    // A service takes only one import, so this is the last moment at which the user can simply try again.
    if !allow_incomplete {
        let newest = source.revision().await.map_err(source_error)?;
        if newest != revision {
            return Err(ImportError::Moved { read: revision, newest });
        }
    }

    let service =
        restore(&state, target, numbering, |done, parts| progress.report("importing", done, parts)).await?.service;
    drop(state);
    let copy = Connection::to_service(target.options()).map_err(ImportError::Unverified)?;
    let first = if numbering == Numbering::Skip { copy.oldest_revision().await.map_err(copy_error)? } else { revision };
    verify(&copy, first, &fingerprints, progress).await?;
    let (source_revision, granted) = futures::future::try_join(source.revision(), source.leases()).await.ok().unzip();
    let missed_leases = granted.iter().flatten().filter(|id| lease_ids.binary_search(id).is_err()).count();
    Ok(Imported { service, revision, keys: fingerprints.len(), leases, source_revision, missed_leases })
}

fn copy_error(status: tonic::Status) -> ImportError {
    ImportError::Unverified(connection::describe(&status))
}

fn source_error(status: tonic::Status) -> ImportError {
    ImportError::Source(connection::describe(&status))
}

/// Adds the leases that exist now. etcd keeps no history of leases.
async fn load_leases(
    source: &Connection,
    ids: &[i64],
    loader: &mut Loader,
    progress: &Progress,
) -> Result<(), ImportError> {
    let (mut done, total) = (0, ids.len() as u64);
    let mut leases = futures::stream::iter(ids.to_vec()).map(|id| source.lease(id)).buffered(LEASE_CALLS_MAX);
    while let Some(lease) = leases.try_next().await.map_err(source_error)? {
        // A lease that has ended meanwhile has no granted TTL. The loader replaces it if a key needs it.
        if lease.granted_ttl > 0 {
            loader.lease(lease.id, lease.granted_ttl, lease.ttl)?;
        }
        done += 1;
        progress.report("reading leases", done, total);
    }
    Ok(())
}

/// Adds the keys, and returns their fingerprints in key order.
async fn load_keys(
    source: &Connection,
    revision: i64,
    loader: &mut Loader,
    progress: &Progress,
) -> Result<Vec<Digest>, ImportError> {
    let (mut pages, mut fingerprints) = (Pages::new(source, revision), Vec::new());
    while let Some(page) = pages.next().await.map_err(source_error)? {
        for kv in page {
            fingerprints.push(fingerprint(&kv));
            loader.key(kv)?;
        }
        progress.report("reading keys", fingerprints.len() as u64, pages.total());
    }
    match (fingerprints.len() as u64, pages.total()) {
        (read, total) if read == total => Ok(fingerprints),
        (read, total) => Err(ImportError::Source(format!("it counted {total} keys, but returned {read}"))),
    }
}

/// Compares the keys of the service with what the source returned.
async fn verify(copy: &Connection, revision: i64, expected: &[Digest], progress: &Progress) -> Result<(), ImportError> {
    let (mut pages, mut done) = (Pages::new(copy, revision), 0);
    while let Some(page) = pages.next().await.map_err(copy_error)? {
        compare(&page, &expected[done..])?;
        done += page.len();
        progress.report("verifying", done as u64, expected.len() as u64);
    }
    if done < expected.len() {
        return Err(ImportError::Differs(format!("it has {done} keys instead of {}", expected.len())));
    }
    Ok(())
}

/// Checks that the fingerprints of a page are a prefix of `expected`.
fn compare(page: &[pb::KeyValue], expected: &[Digest]) -> Result<(), ImportError> {
    match page.iter().enumerate().find(|(index, kv)| expected.get(*index) != Some(&fingerprint(kv))) {
        Some((_, kv)) => {
            Err(ImportError::Differs(format!("the first difference is at the key {}", quote_key(&kv.key))))
        }
        None => Ok(()),
    }
}

/// Returns a digest of all fields of a key.
fn fingerprint(kv: &pb::KeyValue) -> Digest {
    let pb::KeyValue { key, create_revision, mod_revision, version, value, lease } = kv;
    let numbers = [*create_revision, *mod_revision, *version, *lease, key.len() as i64].map(i64::to_le_bytes);
    Digest::of_parts(&[numbers.as_flattened(), key, value])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparison_notices_every_field_and_an_extra_key() {
        let kv = || pb::KeyValue { key: "ab".into(), value: "c".into(), ..Default::default() };
        let expected = [fingerprint(&kv())];
        assert!(compare(&[kv()], &expected).is_ok());
        assert!(compare(&[kv(), kv()], &expected).is_err());
        for changed in [
            pb::KeyValue { key: "a".into(), value: "bc".into(), ..kv() },
            pb::KeyValue { value: "d".into(), ..kv() },
            pb::KeyValue { create_revision: 1, ..kv() },
            pb::KeyValue { mod_revision: 1, ..kv() },
            pb::KeyValue { version: 1, ..kv() },
            pb::KeyValue { lease: 1, ..kv() },
        ] {
            assert!(matches!(compare(&[changed], &expected), Err(ImportError::Differs(_))));
        }
    }
}
