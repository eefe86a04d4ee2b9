//! The certified chain of a Byzantine service in a store.
//!
//! The chain is kept apart from the archive, because it starts at the genesis and not at a backup, and no prune removes
//! it. Each part is a complete export, with all membership changes so far, and is named like a segment. Parts of two
//! archivers may overlap.

mod file;
mod keeper;

use std::ops::RangeInclusive;

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use lockstep_types::{Height, ServiceId};

use crate::format::CHAIN;
use crate::segment::SegmentName;
use crate::store::{CONCURRENCY, Folder};
use crate::{BackupError, Store};
pub use file::{ChainReader, ChainWriter, Record};
pub(crate) use keeper::Keeper;

/// The parts of one service's chain.
pub struct StoredChain {
    folder: Folder,
    parts: Vec<SegmentName>,
}

impl StoredChain {
    /// Lists the parts.
    ///
    /// # Errors
    /// The store fails.
    pub async fn list(store: &Store, service: ServiceId) -> Result<Self, BackupError> {
        let folder = store.folder(service, CHAIN);
        Ok(StoredChain { parts: SegmentName::list(&folder).await?, folder })
    }

    /// Returns the runs of consecutive blocks, oldest first, going by the names of the parts.
    pub fn ranges(&self) -> Vec<RangeInclusive<Height>> {
        let mut ranges: Vec<RangeInclusive<Height>> = Vec::new();
        for part in &self.parts {
            match ranges.last_mut() {
                Some(range) if part.after <= *range.end() => *range = *range.start()..=part.last.max(*range.end()),
                _ => ranges.push(part.after.next()..=part.last),
            }
        }
        ranges
    }

    /// Passes the contents of the parts that cover `heights` to `visit`, in order.
    ///
    /// # Errors
    /// The store or `visit` fails.
    pub async fn read(
        &self,
        heights: RangeInclusive<Height>,
        mut visit: impl FnMut(&[u8]) -> Result<(), String>,
    ) -> Result<(), BackupError> {
        let mut parts = std::pin::pin!(self.fetch(heights));
        while let Some((name, bytes)) = parts.next().await {
            let visited = match bytes? {
                Some(bytes) => visit(&bytes),
                None => Err("it is missing".to_owned()),
            };
            visited.map_err(|cause| BackupError::Damaged { object: self.folder.locate(&name), cause })?;
        }
        Ok(())
    }

    /// Downloads the parts that cover `heights`, in order. It skips a part whose blocks the earlier ones have.
    fn fetch(
        &self,
        heights: RangeInclusive<Height>,
    ) -> impl Stream<Item = (String, Result<Option<Bytes>, BackupError>)> {
        let mut reached = heights.start().prev();
        let mut names = Vec::new();
        for part in &self.parts {
            let adds_blocks = reached < part.last;
            let adds_from_within_range = reached.max(part.after) < *heights.end();
            if adds_blocks && adds_from_within_range {
                reached = part.last;
                names.push(part.to_string());
            }
        }
        let get = move |name: String| async move { (name.clone(), self.folder.get(&name).await) };
        stream::iter(names).map(get).buffered(CONCURRENCY)
    }
}
