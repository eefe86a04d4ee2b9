//! Writes a backup to a store: the chunks that the store lacks, and then the record. `lease` explains the order.
//!
//! Object Lock counts a retention from the upload of each object, so a new backup could depend on old chunks that are
//! no longer protected. A backup therefore extends the locks of the chunks that it reuses, or else writes them again.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use lockstep_engine::snapshot_files::manifest::Chunk;
use lockstep_types::{Digest, ServiceId};

use crate::format::{BACKUPS, CHUNKS, DAMAGED};
use crate::head::Head;
use crate::lease::{self, Lease};
use crate::s3::Lock;
use crate::store::CONCURRENCY;
use crate::{Backup, BackupError, Progress, Store};

/// The time between two checks whether a prune has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The chunks of one service in a store.
pub(crate) struct Inventory {
    pub sizes: BTreeMap<Digest, u64>,
    pub damaged: BTreeSet<Digest>,
}

impl Inventory {
    pub async fn read(store: &Store, service: ServiceId) -> Result<Self, BackupError> {
        let chunks = store.folder(service, CHUNKS).list().await?;
        let damaged = store.folder(service, DAMAGED).list().await?;
        Ok(Inventory {
            sizes: chunks.iter().filter_map(|entry| Some((Digest::from_hex(&entry.name)?, entry.bytes))).collect(),
            damaged: damaged.iter().filter_map(|entry| Digest::from_hex(&entry.name)).collect(),
        })
    }

    /// Returns whether the store has the chunk, and nothing suggests that it is corrupt.
    pub fn has(&self, chunk: &Chunk) -> bool {
        self.sizes.get(&chunk.digest) == Some(&u64::from(chunk.bytes)) && !self.damaged.contains(&chunk.digest)
    }

    /// Returns whether that holds for all chunks of a backup.
    pub fn has_all(&self, backup: &Backup) -> bool {
        backup.manifest.chunks.iter().all(|chunk| self.has(chunk))
    }
}

/// Marks chunks as corrupt. They are not deleted, because the fault may lie in the read and not in the object.
pub(crate) async fn mark(store: &Store, backup: &Backup, corrupt: &[Digest]) -> Result<(), BackupError> {
    for digest in corrupt {
        store.folder(backup.service(), DAMAGED).put(&digest.to_hex(), Bytes::new()).await?;
    }
    Ok(())
}

/// One attempt to write a backup.
pub(crate) struct Upload<'a> {
    pub store: &'a Store,
    pub backup: &'a Backup,
    /// The bytes of the chunks that have been written, including those of earlier attempts.
    pub uploaded: &'a Cell<u64>,
    pub progress: &'a Progress,
}

impl Upload<'_> {
    /// Writes the backup. `fetch` must deliver the requested chunks, verified. Returns the backup that now has the
    /// name, which is another one if a concurrent process was faster, and the lock that all of its objects have.
    pub async fn run<S>(&self, fetch: impl FnOnce(Vec<Digest>) -> S) -> Result<(Backup, Option<Lock>), BackupError>
    where
        S: Stream<Item = Result<(Digest, Bytes), BackupError>>,
    {
        let lease = Lease::take(self.store, self.backup.service(), lease::BACKUP, self.backup.encode()).await?;
        let write = async {
            lease.guard(self.wait_for_prunes(&lease)).await?;
            let lock = lease.lock().await?;
            lease.guard(self.write_chunks(fetch)).await?;
            // This comes last, because a replica closes a snapshot that stays idle.
            if let Some(lock) = lock {
                lease.guard(self.lock_chunks(lock)).await?;
            }
            let backup = self.write_record(&lease).await?;
            // The lock says nothing about the chunks of another process's backup.
            let is_same_snapshot = backup.digest() == self.backup.digest();
            Ok((backup, if is_same_snapshot { lock } else { None }))
        };
        let result = write.await;
        lease.release().await;
        result
    }

    /// Waits for the prunes that may not have seen the lease.
    async fn wait_for_prunes(&self, lease: &Lease) -> Result<(), BackupError> {
        let mut prunes = lease.others().await?.live;
        prunes.retain(|name| name.starts_with(lease::PRUNE));
        while !prunes.is_empty() {
            self.progress.report("waiting for a prune to end", 0, 0);
            tokio::time::sleep(POLL_INTERVAL).await;
            let live = lease.others().await?.live;
            prunes.retain(|name| live.contains(name));
        }
        Ok(())
    }

    async fn write_chunks<S>(&self, fetch: impl FnOnce(Vec<Digest>) -> S) -> Result<(), BackupError>
    where
        S: Stream<Item = Result<(Digest, Bytes), BackupError>>,
    {
        let store = self.store;
        let service = self.backup.service();
        let inventory = &Inventory::read(store, service).await?;
        let chunks = self.backup.manifest.chunks.iter();
        let distinct: BTreeSet<Digest> =
            chunks.filter(|chunk| !inventory.has(chunk)).map(|chunk| chunk.digest).collect();
        let missing: Vec<Digest> = distinct.into_iter().collect();

        let done = &Cell::new(0);
        let total = missing.len() as u64;
        let write = |(digest, bytes): (Digest, Bytes)| async move {
            let size = bytes.len() as u64;
            store.folder(service, CHUNKS).put(&digest.to_hex(), bytes).await?;
            if inventory.damaged.contains(&digest) {
                store.folder(service, DAMAGED).delete(&[digest.to_hex()]).await?;
            }
            self.uploaded.set(self.uploaded.get() + size);
            done.set(done.get() + 1);
            self.progress.report("uploading chunks", done.get(), total);
            Ok(())
        };
        fetch(missing).try_for_each_concurrent(CONCURRENCY, write).await
    }

    /// Gives each chunk at least this lock.
    async fn lock_chunks(&self, lock: Lock) -> Result<(), BackupError> {
        let chunks: BTreeSet<Digest> = self.backup.manifest.chunks.iter().map(|chunk| chunk.digest).collect();
        let folder = &self.store.folder(self.backup.service(), CHUNKS);
        let done = &Cell::new(0);
        let total = chunks.len() as u64;
        let has_warned = &Cell::new(false);
        let extend = |digest: Digest| async move {
            if let Err(error) = folder.extend_lock(&digest.to_hex(), lock).await {
                if !has_warned.replace(true) {
                    let advice = "unless the bucket's retention mode has changed, grant s3:PutObjectRetention";
                    tracing::warn!(%error, "uploading old chunks again to lock them; {advice}");
                }
                self.rewrite(digest).await?;
            }
            done.set(done.get() + 1);
            self.progress.report("locking chunks", done.get(), total);
            Ok(())
        };
        stream::iter(chunks).map(Ok).try_for_each_concurrent(CONCURRENCY, extend).await
    }

    /// Adds a version of a stored chunk. If the chunk is corrupt, the next attempt takes it from a replica.
    async fn rewrite(&self, digest: Digest) -> Result<(), BackupError> {
        let folder = self.store.folder(self.backup.service(), CHUNKS);
        let name = digest.to_hex();
        let Some(bytes) = folder.get(&name).await?.filter(|bytes| Digest::of(bytes) == digest) else {
            mark(self.store, self.backup, &[digest]).await?;
            return Err(BackupError::Unavailable(format!("{} is missing or corrupt", folder.locate(&name))));
        };
        folder.put(&name, bytes.clone()).await?;
        self.uploaded.set(self.uploaded.get() + bytes.len() as u64);
        Ok(())
    }

    /// Writes the record unless its name is taken, and then the head. Returns the backup that has the name.
    async fn write_record(&self, lease: &Lease) -> Result<Backup, BackupError> {
        let service = self.backup.service();
        let name = &self.backup.name;
        let record = self.backup.encode();
        let folder = self.store.folder(service, BACKUPS);
        let stored = folder.put_if_absent(name.as_str(), record.clone()).await?;
        if stored == record
            && let Err(lost) = lease.check()
        {
            // A prune may have deleted chunks while the record was on its way.
            folder.delete(&[name.to_string()]).await?;
            return Err(lost);
        }
        let backup = Backup::decode(service, name.clone(), folder.locate(name.as_str()), stored)?;
        Head { folder: BACKUPS, height: backup.height() }.write(self.store, service).await?;
        Ok(backup)
    }
}
