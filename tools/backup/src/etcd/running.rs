//! Reads a running etcd.

use std::collections::BTreeSet;
use std::io::Write;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use lockstep_etcd::pb::event::EventType;
use lockstep_etcd::{Accounts, pb};
use lockstep_etcd_file::Reader;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::connection::{Connection, describe};
use super::copy::Draft;
use super::pages::Pages;
use super::{ImportError, blocking};
use crate::Progress;

/// The number of leases that are looked up at a time.
const LEASE_CALLS_MAX: usize = 32;
/// The wait for the events of a revision. One that a restore has skipped to has none.
const EVENTS_WAIT_MAX: Duration = Duration::from_secs(3);

pub(super) fn source_error(status: Status) -> ImportError {
    let is_anonymous = status.message() == lockstep_etcd::Error::UserEmpty.to_string();
    let advice = if is_anonymous { "; pass --from-user root" } else { "" };
    ImportError::Source(describe(&status) + advice)
}

/// Returns the users and roles, or none if authentication is disabled. Only a snapshot has the password hashes, so
/// this downloads one into a temporary file, which has no name and is thus gone however the process ends.
pub(super) async fn accounts(source: &Connection, progress: &Progress) -> Result<Accounts, ImportError> {
    if !source.has_authentication().await.map_err(source_error)? {
        return Ok(Accounts::default());
    }
    let unwritable = |error| ImportError::Accounts(format!("cannot keep its snapshot in a temporary file: {error}"));
    let failed = |status: Status| match status.code() {
        Code::PermissionDenied => {
            ImportError::Accounts("only a user with the role root may take a snapshot".to_owned())
        }
        _ => ImportError::Accounts(describe(&status)),
    };

    let mut file = tempfile::tempfile().map_err(unwritable)?;
    let mut done = 0;
    let mut pieces = source.snapshot().await.map_err(failed)?;
    while let Some(piece) = source.next_piece(&mut pieces).await.map_err(failed)? {
        file.write_all(&piece.blob).map_err(unwritable)?;
        done += piece.blob.len() as u64;
        progress.report("reading users", done, done.saturating_add(piece.remaining_bytes));
    }
    match blocking(move || Reader::open(file, |_, _| {})?.accounts()).await {
        Ok(accounts) if accounts.enabled => Ok(accounts),
        Ok(_) => Err(ImportError::Accounts("its snapshot has authentication disabled".to_owned())),
        Err(error) => Err(ImportError::Accounts(format!("cannot read its snapshot, because {error}"))),
    }
}

/// Returns the keys that a revision has deleted, unless the source does not send its events.
pub(super) async fn deletes(source: &Connection, revision: i64) -> Option<BTreeSet<Bytes>> {
    let mut keys = BTreeSet::new();
    // No write has the first revision.
    if revision == 1 {
        return Some(keys);
    }
    let key = Bytes::from_static(&[0]);
    let range_end = Bytes::from_static(&[0]);
    let request =
        pb::WatchCreateRequest { key, range_end, start_revision: revision, fragment: true, ..Default::default() };
    let Ok(Ok(mut responses)) = timeout(EVENTS_WAIT_MAX, source.watch(request)).await else { return None };
    loop {
        let Ok(Ok(Some(response))) = timeout(EVENTS_WAIT_MAX, responses.message()).await else { return None };
        if response.canceled {
            return None;
        }
        // Only fragments divide a revision.
        let is_last = !response.events.is_empty() && !response.fragment;
        for event in response.events {
            if event.r#type() == EventType::Delete
                && let Some(kv) = event.kv
                && kv.mod_revision == revision
            {
                keys.insert(Bytes::copy_from_slice(&kv.key));
            }
        }
        if is_last {
            return Some(keys);
        }
    }
}

/// Adds the leases that exist now. etcd keeps no history of leases.
pub(super) async fn leases(
    source: &Connection,
    ids: &[i64],
    draft: &mut Draft,
    progress: &Progress,
) -> Result<(), ImportError> {
    let mut done = 0;
    let total = ids.len() as u64;
    let mut leases = futures::stream::iter(ids.to_vec()).map(|id| source.lease(id)).buffered(LEASE_CALLS_MAX);
    while let Some(lease) = leases.try_next().await.map_err(source_error)? {
        // A lease that has ended meanwhile has no granted TTL. The loader replaces it if a key needs it.
        if lease.granted_ttl > 0 {
            draft.lease(lease.id, lease.granted_ttl, lease.ttl)?;
        }
        done += 1;
        progress.report("reading leases", done, total);
    }
    Ok(())
}

/// Adds the keys of a revision.
pub(super) async fn keys(
    source: &Connection,
    revision: i64,
    draft: &mut Draft,
    progress: &Progress,
) -> Result<(), ImportError> {
    let mut pages = Pages::new(source, revision);
    let mut read = 0;
    while let Some(page) = pages.next().await.map_err(source_error)? {
        read += page.len() as u64;
        for kv in page {
            draft.key(kv, pages.total(), progress)?;
        }
    }
    let total = pages.total();
    if read != total {
        return Err(ImportError::Source(format!("it counted {total} keys, but returned {read}")));
    }
    Ok(())
}
