//! Leases, with which backups and prunes of one service run at the same time.
//!
//! A backup reuses the chunks that it finds in the store, and a prune deletes the chunks that no record names. Without
//! coordination, a prune could delete a chunk between the moment when a backup finds it and the moment when the backup
//! writes its record. The protocol needs only puts and listings that are strongly consistent:
//!
//! - A **backup** puts a lease that contains its record. It then lists the leases and waits for the prunes among them.
//!   Only then does it list the chunks. It writes its record before it deletes its lease.
//! - A **prune** puts a lease. It then reads the backups' leases, and after those the records. It keeps the chunks that
//!   any of them names.
//!
//! Each side writes before it reads, so at least one sees the other. If the prune sees the backup, it keeps the chunks.
//! If the backup sees the prune, it looks for chunks only after the prune has ended. Prunes never wait, so there is no
//! deadlock.
//!
//! A holder puts its lease again every [`RENEW_INTERVAL`]. The others ignore a lease that is [`EXPIRY`] older than
//! their own, so a dead process delays others briefly. Both times come from the store, and no clocks need to agree. A
//! holder that has not renewed for [`VALIDITY`] by its own clock sends no further request and fails. The protocol
//! assumes that a request takes effect within the rest of the expiry time or never.
//!
//! Conditional writes would be simpler, but not every S3 server has them.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Poll, ready};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use lockstep_types::ServiceId;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::format::LEASES;
use crate::s3::Lock;
use crate::store::Folder;
use crate::{BackupError, Store};

/// The time between two puts of a lease.
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// The time for which a holder relies on a put of its lease.
const VALIDITY: Duration = Duration::from_secs(60);
/// The age at which others ignore a lease.
pub(crate) const EXPIRY: Duration = Duration::from_secs(180);

/// The start of the name of a backup's lease.
pub(crate) const BACKUP: &str = "backup-";
/// The start of the name of a prune's lease.
pub(crate) const PRUNE: &str = "prune-";

/// A lease that is renewed until it is dropped.
pub(crate) struct Lease {
    folder: Folder,
    name: String,
    renewed: Arc<Mutex<Renewed>>,
    renewal: JoinHandle<()>,
}

struct Renewed {
    /// The start of the last put that completed while the lease was valid.
    at: Stamp,
    /// The error of a later put, if a retry cannot cure it. Some buckets never let an object be replaced.
    refusal: Option<BackupError>,
}

/// The leases of other processes.
#[derive(Default)]
pub(crate) struct Others {
    pub live: Vec<String>,
    pub expired: Vec<String>,
}

/// A moment by both clocks. The monotonic one stands still while the machine is suspended.
#[derive(Clone, Copy)]
struct Stamp(Instant, SystemTime);

impl Stamp {
    fn now() -> Self {
        Stamp(Instant::now(), SystemTime::now())
    }

    fn is_valid(self) -> bool {
        let Stamp(monotonic, wall) = self;
        let age = monotonic.elapsed().max(wall.elapsed().unwrap_or_default());
        age < VALIDITY
    }
}

impl Lease {
    /// Puts a lease of this kind, [`BACKUP`] or [`PRUNE`].
    pub async fn take(store: &Store, service: ServiceId, kind: &str, contents: Bytes) -> Result<Self, BackupError> {
        let folder = store.folder(service, LEASES);
        let name = format!("{kind}{:032x}", rand::random::<u128>());
        let renewed = Arc::new(Mutex::new(Renewed { at: Stamp::now(), refusal: None }));
        folder.put(&name, contents.clone()).await?;
        let renewal = tokio::spawn(renew(folder.clone(), name.clone(), contents, Arc::clone(&renewed)));
        Ok(Lease { folder, name, renewed, renewal })
    }

    /// Fails unless the lease has been valid ever since it was taken.
    pub fn check(&self) -> Result<(), BackupError> {
        let renewed = self.renewed.lock().unwrap_or_else(PoisonError::into_inner);
        if renewed.at.is_valid() {
            return Ok(());
        }
        Err(renewed.refusal.clone().unwrap_or_else(|| self.lost()))
    }

    /// Returns the lock that the bucket has given to the lease. Later uploads get at least this one.
    pub async fn lock(&self) -> Result<Option<Lock>, BackupError> {
        // Every store gets this request, and some proxies ignore a range.
        match self.folder.lock_of(&self.name, None).await {
            // Creating a backup needs no permission to read.
            Err(BackupError::Denied { .. }) => Ok(None),
            result => result,
        }
    }

    fn lost(&self) -> BackupError {
        BackupError::LeaseLost(self.folder.locate(&self.name))
    }

    /// Runs `work`, which advances only while the lease is valid.
    pub async fn guard<T>(&self, work: impl Future<Output = Result<T, BackupError>>) -> Result<T, BackupError> {
        let mut work = pin!(work);
        poll_fn(|cx| {
            self.check()?;
            let result = ready!(work.as_mut().poll(cx));
            // A result counts only if the lease is still valid when it arrives.
            self.check()?;
            Poll::Ready(result)
        })
        .await
    }

    /// Lists the other leases.
    pub async fn others(&self) -> Result<Others, BackupError> {
        let listed = self.folder.list().await?;
        let own_entry = listed.iter().find(|entry| entry.name == self.name).ok_or_else(|| self.lost())?;
        // Ages are measured against this lease, so that both times come from the store's clock.
        let own_time = own_entry.modified;
        let mut others = Others::default();
        for entry in listed.into_iter().filter(|entry| entry.name != self.name) {
            let is_expired = own_time.duration_since(entry.modified).is_ok_and(|age| age > EXPIRY);
            if is_expired {
                others.expired.push(entry.name);
            } else {
                others.live.push(entry.name);
            }
        }
        Ok(others)
    }

    /// Deletes the lease. If that fails, the lease expires.
    pub async fn release(self) {
        self.renewal.abort();
        if let Err(error) = self.folder.delete(std::slice::from_ref(&self.name)).await {
            tracing::debug!(%error, "failed to delete a lease");
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.renewal.abort();
    }
}

async fn renew(folder: Folder, name: String, contents: Bytes, renewed: Arc<Mutex<Renewed>>) {
    loop {
        sleep(RENEW_INTERVAL).await;
        let began = Stamp::now();
        let put = folder.put(&name, contents.clone()).await;
        let mut renewed = renewed.lock().unwrap_or_else(PoisonError::into_inner);
        // A lease that has lapsed stays lost, because others may have ignored it meanwhile.
        if !renewed.at.is_valid() {
            return;
        }
        match put {
            Ok(()) => *renewed = Renewed { at: began, refusal: None },
            Err(error) => {
                tracing::warn!(%error, "failed to renew a lease");
                renewed.refusal = if error.is_transient() { None } else { Some(error) };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lost_lease_names_the_refusal_of_its_renewal() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(directory.path().to_str().unwrap(), &|_| None).unwrap();
        let lease = Lease::take(&store, ServiceId::from_bytes([7; 16]), BACKUP, Bytes::new()).await.unwrap();
        directory.close().unwrap();
        sleep(VALIDITY).await;
        assert!(lease.check().unwrap_err().to_string().contains("moved or removed"));
    }
}
