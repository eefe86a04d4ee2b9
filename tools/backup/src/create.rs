//! Creates a backup of a running service, and moves to another replica if its source fails.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures::TryStreamExt;
use lockstep_types::{Genesis, Height, LogTime};

use crate::format::{self, BACKUPS};
use crate::upload::{Inventory, Upload};
use crate::{Backup, BackupError, Name, Progress, Service, Store, snapshot};

/// The number of attempts in a row that may fail without uploading a chunk.
const ATTEMPTS_MAX: u32 = 10;
/// The pause after the first such attempt. It grows by this much with each further one.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// The result of [`create`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Created {
    /// The backup.
    pub backup: Backup,
    /// The size of the chunks that were uploaded.
    pub uploaded_bytes: u64,
    /// Whether the store already had a backup of the service with this name. It is returned unchanged.
    pub existed: bool,
    /// The time until which Object Lock protects all objects of a new backup, if the bucket reports one.
    pub locked_until: Option<jiff::Timestamp>,
}

/// Backs up the current state of a service. The default name consists of `backup-` and the time.
///
/// # Errors
/// The service takes no snapshot, no replica delivers it, or the store fails. Earlier backups are not affected, and a
/// later one reuses the chunks that were uploaded.
pub async fn create(
    store: &Store,
    service: &impl Service,
    name: Option<Name>,
    progress: &Progress,
) -> Result<Created, BackupError> {
    let name = name.unwrap_or_else(|| Name::generate("backup-"));
    create_observed(store, service, name, progress, |_| {}).await
}

/// Like [`create`], and calls `on_open` with each snapshot that it starts to upload.
pub(crate) async fn create_observed(
    store: &Store,
    service: &impl Service,
    name: Name,
    progress: &Progress,
    mut on_open: impl FnMut(&Backup),
) -> Result<Created, BackupError> {
    let survey = service.survey().await?;
    let genesis = survey.genesis.clone();
    let folder = store.folder(genesis.service, BACKUPS);
    // Unlike a get, a listing also shows that the bucket exists, before the service does any work.
    if folder.list().await?.iter().any(|entry| entry.name == name.as_str())
        && let Some(record) = folder.get(name.as_str()).await?
    {
        let backup = Backup::decode(genesis.service, name.clone(), folder.locate(name.as_str()), record)?;
        if !Inventory::read(store, genesis.service).await?.has_all(&backup) {
            let cause = "it already exists, but chunks are missing or corrupt; choose another name".to_owned();
            return Err(BackupError::Damaged { object: format!("backup {name}"), cause });
        }
        return Ok(Created { backup, uploaded_bytes: 0, existed: true, locked_until: None });
    }

    progress.report("waiting for a snapshot", 0, 0);
    let requested = survey.clamp_time(format::now());
    let height = snapshot::take(service, survey).await?;

    let mut creation = Creation {
        store,
        progress,
        name,
        genesis,
        requested,
        height,
        uploaded: Cell::new(0),
        failures: BTreeMap::new(),
    };
    let mut attempts_without_progress = 0;
    loop {
        let uploaded_before = creation.uploaded.get();
        match creation.attempt(service, &mut on_open).await {
            Err(BackupError::Unavailable(cause)) if attempts_without_progress + 1 < ATTEMPTS_MAX => {
                tracing::debug!(%cause, "failed to read the snapshot; retrying");
                if creation.uploaded.get() > uploaded_before {
                    attempts_without_progress = 0;
                } else {
                    attempts_without_progress += 1;
                }
                tokio::time::sleep(RETRY_PAUSE * attempts_without_progress).await;
            }
            result => return result,
        }
    }
}

/// What the attempts of one backup share.
struct Creation<'a> {
    store: &'a Store,
    progress: &'a Progress,
    name: Name,
    genesis: Genesis,
    /// The time at which the snapshot point was requested, and its height.
    requested: LogTime,
    height: Height,
    uploaded: Cell<u64>,
    /// The number of attempts with each replica's address. All but the current one have failed.
    failures: BTreeMap<String, u32>,
}

impl Creation<'_> {
    /// Opens the newest snapshot and uploads it. It may be newer than that of the last attempt, but shares most chunks.
    async fn attempt(
        &mut self,
        service: &impl Service,
        on_open: &mut impl FnMut(&Backup),
    ) -> Result<Created, BackupError> {
        let survey = service.survey().await?.require_genesis(&self.genesis)?;
        let (manifest, reader) = snapshot::open(&survey, snapshot::Wanted::Newest, self.height, &self.failures).await?;
        // The attempt counts as failed in advance, because only a failure leads to another one that reads the count.
        *self.failures.entry(reader.address().to_owned()).or_default() += 1;
        let time = manifest.log_time.max(self.requested);
        let backup = Backup { name: self.name.clone(), time, genesis: self.genesis.clone(), manifest };
        on_open(&backup);
        let failed = |error| BackupError::Unavailable(format!("failed to read the snapshot: {error}"));
        let upload = Upload { store: self.store, backup: &backup, uploaded: &self.uploaded, progress: self.progress };
        let (backup, lock) = upload.run(|digests| reader.chunks(digests).map_err(failed)).await?;
        let locked_until = lock.map(|lock| lock.until);
        Ok(Created { backup, uploaded_bytes: self.uploaded.get(), existed: false, locked_until })
    }
}
