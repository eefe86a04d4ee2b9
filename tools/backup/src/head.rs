//! Records how far the backups and the archive of a service reach, so that the loss of the last objects shows.
//!
//! A head is an empty object whose name has the height. It is written after the object that it vouches for, and read
//! and deleted before it. No head is overwritten, so concurrent writers cannot lower it. A store without heads is valid.
//!
//! Each backup has a head, because any of them can become the newest by a deletion. The archive needs only its highest.

use std::fmt;

use bytes::Bytes;
use lockstep_types::{Height, ServiceId};

use crate::format::{ARCHIVE, BACKUPS, HEADS};
use crate::{BackupError, Store};

/// A height that an object of the store has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Head {
    /// [`BACKUPS`] or [`ARCHIVE`].
    pub folder: &'static str,
    pub height: Height,
}

impl Head {
    pub async fn list(store: &Store, service: ServiceId) -> Result<Vec<Self>, BackupError> {
        let entries = store.folder(service, HEADS).list().await?;
        Ok(entries.iter().filter_map(|entry| Self::parse(&entry.name)).collect())
    }

    fn parse(text: &str) -> Option<Self> {
        let (folder, height) = text.split_once('-')?;
        let folder = [BACKUPS, ARCHIVE].into_iter().find(|known| *known == folder)?;
        let head = Head { folder, height: Height::new(height.parse().ok()?) };
        // Requests derive the object's name from the head, so no other spelling of the height counts.
        if head.to_string() == text { Some(head) } else { None }
    }

    pub async fn write(self, store: &Store, service: ServiceId) -> Result<(), BackupError> {
        store.folder(service, HEADS).put(&self.to_string(), Bytes::new()).await
    }

    /// Writes this head, and deletes the one at a `lower` height if the credentials allow that.
    pub async fn replace(self, lower: Height, store: &Store, service: ServiceId) -> Result<(), BackupError> {
        self.write(store, service).await?;
        let obsolete = Head { height: lower, ..self };
        if let Err(error) = store.folder(service, HEADS).delete(&[obsolete.to_string()]).await {
            tracing::debug!(%error, "failed to delete an obsolete head");
        }
        Ok(())
    }
}

impl fmt::Display for Head {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:020}", self.folder, self.height.get())
    }
}
