//! Collects the root and the sheets of a manifest from peers, one after another.

use bytes::Bytes;
use lockstep_types::{Digest, ServiceId, SnapshotRef};

use crate::snapshot_files::manifest::{Manifest, PartialManifest};

/// The manifest of a snapshot, as far as it has arrived.
#[derive(Debug)]
pub(super) struct ManifestFetch {
    snapshot: SnapshotRef,
    service: ServiceId,
    partial: Option<Box<PartialManifest>>,
}

/// The result of adding a piece.
pub(super) enum Fetched {
    /// Another piece is [wanted](ManifestFetch::wanted).
    Partly,
    Wholly(Box<Manifest>),
    /// The piece has the right digest, so every peer would send the same invalid bytes.
    Invalid,
}

impl ManifestFetch {
    pub fn new(snapshot: SnapshotRef, service: ServiceId) -> Self {
        ManifestFetch { snapshot, service, partial: None }
    }

    /// Returns the digest of the next piece.
    pub fn wanted(&self) -> Digest {
        let next_sheet = self.partial.as_ref().and_then(|partial| partial.next_sheet());
        next_sheet.unwrap_or(self.snapshot.manifest)
    }

    /// Adds the wanted piece, whose digest the caller has checked.
    pub fn add(&mut self, piece: Bytes) -> Fetched {
        let extended = match self.partial.take() {
            Some(mut partial) => partial.add_sheet(piece).map(|()| partial),
            None => PartialManifest::of_root(piece).map(Box::new),
        };
        let Ok(partial) = extended else { return Fetched::Invalid };
        let head = partial.head();
        if head.service != self.service || head.block != self.snapshot.block {
            return Fetched::Invalid;
        }
        if partial.next_sheet().is_none() {
            return Fetched::Wholly(Box::new(partial.finish()));
        }
        self.partial = Some(partial);
        Fetched::Partly
    }
}
