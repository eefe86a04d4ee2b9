//! Remembers in the store which height a restore of the newest state has chosen.
//!
//! An interrupted import can continue only with the same state, but the archive may have grown in the meantime.

use lockstep_types::{Height, ServiceId};

use crate::format::{self, RESTORES};
use crate::{BackupError, Store};

impl Store {
    /// Records that the service `target` is being restored from this height of `source`.
    ///
    /// # Errors
    /// The store fails or is read-only.
    pub async fn record_choice(&self, source: ServiceId, target: ServiceId, height: Height) -> Result<(), BackupError> {
        self.folder(source, RESTORES).put(&target.to_string(), format::seal(|out| _ = out.height(height))).await
    }

    /// Returns the height that [`Store::record_choice`] recorded, if any.
    ///
    /// # Errors
    /// The store fails, or the object is corrupt.
    pub async fn choice(&self, source: ServiceId, target: ServiceId) -> Result<Option<Height>, BackupError> {
        let (folder, name) = (self.folder(source, RESTORES), target.to_string());
        let decode = |bytes| format::open(folder.locate(&name), bytes, |reader| reader.height("height"));
        folder.get(&name).await?.map(decode).transpose()
    }
}
