//! Remembers in the store which height a restore of the newest state has chosen.
//!
//! An interrupted import can continue only with the same state, but the archive may have grown in the meantime.

use lockstep_types::{Height, ServiceId};

use crate::format::{self, RESTORES};
use crate::{BackupError, Store};

/// The state that a restore has begun to import.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Choice {
    /// Its height.
    pub height: Height,
    /// What it lacks, if the user accepted a loss. A repeated run must not report that state as complete.
    pub missing: Option<String>,
}

impl Store {
    /// Records from which state of `source` the service `target` is being restored.
    ///
    /// # Errors
    /// The store fails or is read-only.
    pub async fn record_choice(
        &self,
        source: ServiceId,
        target: ServiceId,
        choice: &Choice,
    ) -> Result<(), BackupError> {
        let missing = choice.missing.as_deref().unwrap_or_default();
        let object = format::seal(|out| _ = out.height(choice.height).raw(missing.as_bytes()));
        self.folder(source, RESTORES).put(&target.to_string(), object).await
    }

    /// Returns what [`Store::record_choice`] recorded, if anything.
    ///
    /// # Errors
    /// The store fails, or the object is corrupt.
    pub async fn choice(&self, source: ServiceId, target: ServiceId) -> Result<Option<Choice>, BackupError> {
        let folder = self.folder(source, RESTORES);
        let name = target.to_string();
        let Some(bytes) = folder.get(&name).await? else { return Ok(None) };
        format::open(folder.locate(&name), bytes, |reader| {
            let height = reader.height("height")?;
            let text = reader.raw(reader.remaining(), "loss")?;
            let missing = if text.is_empty() { None } else { Some(String::from_utf8_lossy(&text).into()) };
            Ok(Some(Choice { height, missing }))
        })
    }
}
