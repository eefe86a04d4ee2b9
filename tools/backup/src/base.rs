//! Checks that a backup still leads to the end of the archive. Segments without such a base restore nothing.
//!
//! Listing the records is cheap, and happens in every round of the archiver. Listing all chunks and segments is not, so
//! it happens only after a record has gone or an object was marked as corrupt, and at a long interval.

use std::collections::BTreeSet;
use std::time::Duration;

use lockstep_types::{Height, ServiceId};
use tokio::time::Instant;

use crate::format::{BACKUPS, DAMAGED};
use crate::{BackupError, Catalog, Store};

/// The longest time between two checks of all objects.
const FULL_CHECK_INTERVAL: Duration = Duration::from_secs(600);

/// What the earlier checks have seen.
#[derive(Default)]
pub(crate) struct BaseWatch {
    records: BTreeSet<String>,
    marks: BTreeSet<String>,
    checked: Option<Instant>,
}

impl BaseWatch {
    /// Returns whether the state at `height`, or a later one, can be restored.
    pub async fn holds(&mut self, store: &Store, service: ServiceId, height: Height) -> Result<bool, BackupError> {
        let records = names(store, service, BACKUPS).await?;
        let marks = names(store, service, DAMAGED).await?;
        let is_recent = self.checked.is_some_and(|checked| checked.elapsed() < FULL_CHECK_INTERVAL);
        let can_skip_full_check = is_recent && self.records.is_subset(&records) && marks.is_subset(&self.marks);
        if !can_skip_full_check {
            // The listings are not atomic, so a backup and a prune between them can look like a loss once.
            if !reaches(store, service, height).await? && !reaches(store, service, height).await? {
                return Ok(false);
            }
            self.checked = Some(Instant::now());
        }
        self.records = records;
        self.marks = marks;
        Ok(true)
    }
}

async fn names(store: &Store, service: ServiceId, kind: &str) -> Result<BTreeSet<String>, BackupError> {
    Ok(store.folder(service, kind).list().await?.into_iter().map(|entry| entry.name).collect())
}

/// Lists all objects, and returns whether the intact ones lead to `height` or beyond.
async fn reaches(store: &Store, service: ServiceId, height: Height) -> Result<bool, BackupError> {
    let catalog = Catalog::read(store, service).await?.intact(store).await?;
    Ok(catalog.ranges().last().is_some_and(|range| range.last >= height))
}
