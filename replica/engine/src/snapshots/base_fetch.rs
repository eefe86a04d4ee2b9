//! Fetches only the manifest of a snapshot, to serve as a new log base.
//!
//! A replica that stays fenced keeps appending to its log but takes no snapshots, so the log would eventually fill the
//! disk. Once it exceeds the retention limit, the replica fetches the manifest of an agreed snapshot and compacts the
//! log up to it. A later rebuild then has to fetch that snapshot or a newer one in full.

use std::collections::BTreeSet;

use bytes::Bytes;
use lockstep_consensus::Moment;
use lockstep_types::{Digest, ServiceId, Slot, SnapshotRef};

use super::manifest_fetch::{Fetched, ManifestFetch};
use super::transfer::PEER_TIMEOUT;
use crate::jobs::Job;
use crate::message::PeerMessage;
use crate::output::{NEVER, OutputBuffer};

/// The state of a manifest-only fetch.
#[derive(Debug, Default)]
pub(super) enum BaseFetch {
    #[default]
    Idle,
    /// The next piece of the manifest has been requested from a peer.
    Requested { fetch: ManifestFetch, timeout_at: Moment },
    /// The manifest is being written.
    Storing,
}

impl BaseFetch {
    pub fn deadline(&self) -> Moment {
        match self {
            BaseFetch::Requested { timeout_at, .. } => *timeout_at,
            BaseFetch::Idle | BaseFetch::Storing => NEVER,
        }
    }

    pub fn is_storing(&self) -> bool {
        matches!(self, BaseFetch::Storing)
    }

    /// Ends a request that has timed out. Returns whether a new request may start.
    pub fn poll_idle(&mut self, now: Moment) -> bool {
        if matches!(self, BaseFetch::Requested { timeout_at, .. } if now >= *timeout_at) {
            *self = BaseFetch::Idle;
        }
        matches!(self, BaseFetch::Idle)
    }

    /// Requests the manifest from one of its `holders`, which must not be empty.
    pub fn request(
        &mut self,
        now: Moment,
        snapshot: SnapshotRef,
        service: ServiceId,
        holders: &BTreeSet<Slot>,
        out: &mut OutputBuffer,
    ) {
        // The choice rotates with each timeout period, so an unresponsive peer is not asked every time.
        let period = now.as_micros() / PEER_TIMEOUT;
        let turn = period % holders.len() as u64;
        let peer = holders.iter().nth(turn as usize).expect("the index is below the length");
        *self =
            BaseFetch::Requested { fetch: ManifestFetch::new(snapshot, service), timeout_at: now.plus(PEER_TIMEOUT) };
        out.send(*peer, PeerMessage::FetchChunk { digest: snapshot.manifest });
    }

    /// Takes a peer's reply if it is the requested piece. Asks that peer for the next one, or stores the manifest.
    pub fn on_reply(&mut self, now: Moment, from: Slot, digest: Digest, bytes: &Bytes, out: &mut OutputBuffer) {
        let BaseFetch::Requested { fetch, timeout_at } = self else { return };
        if digest != fetch.wanted() || Digest::of(bytes) != digest {
            return;
        }
        match fetch.add(bytes.clone()) {
            Fetched::Partly => {
                *timeout_at = now.plus(PEER_TIMEOUT);
                out.send(from, PeerMessage::FetchChunk { digest: fetch.wanted() });
            }
            Fetched::Wholly(manifest) => {
                *self = BaseFetch::Storing;
                out.start_job(Job::StoreBase(manifest));
            }
            // The next attempt follows the timeout.
            Fetched::Invalid => {}
        }
    }

    pub fn finish(&mut self) {
        *self = BaseFetch::Idle;
    }
}
