//! Serves manifests and chunks to peers, in the order of their requests and at a limited rate.
//!
//! The server also tracks which snapshot each peer is fetching, so that it is not pruned. Otherwise a peer that fetches
//! more slowly than new snapshots are taken would never finish.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use lockstep_consensus::Moment;
use lockstep_types::{Digest, Height, Slot};

use super::catalog::Catalog;
use super::transfer::PEER_TIMEOUT_MAX;
use crate::jobs::Job;
use crate::message::PeerMessage;
use crate::output::{NEVER, Outbox};

/// The maximum number of queued requests per peer. A correct peer has fewer in flight.
const QUEUED_PER_PEER_MAX: usize = 16;
/// Microseconds without activity after which a peer no longer counts as fetching. It may wait a full timeout for this
/// replica and another one for a different source.
const IDLE_TIMEOUT: u64 = 2 * PEER_TIMEOUT_MAX;

/// The requests of peers that fetch snapshots from this replica.
#[derive(Debug, Default)]
pub(super) struct Server {
    queue: VecDeque<(Slot, Digest)>,
    /// The earliest time for the next reply, according to the rate limit.
    next_at: Moment,
    /// The height of the snapshot that each peer is fetching, and the time at which that entry expires.
    fetching: BTreeMap<Slot, (Height, Moment)>,
    served: u64,
}

impl Server {
    pub fn served(&self) -> u64 {
        self.served
    }

    /// Returns whether a peer is fetching the snapshot at `height`.
    pub fn is_serving(&self, height: Height) -> bool {
        self.fetching.values().any(|(fetched, _)| *fetched == height)
    }

    pub fn deadline(&self) -> Moment {
        let next_reply = self.queue.front().map(|_| self.next_at);
        self.fetching.values().map(|(_, expiry)| *expiry).chain(next_reply).min().unwrap_or(NEVER)
    }

    pub fn on_request(&mut self, now: Moment, from: Slot, digest: Digest, catalog: &Catalog) {
        if self.queue.iter().filter(|(slot, _)| *slot == from).count() < QUEUED_PER_PEER_MAX {
            self.queue.push_back((from, digest));
            self.record_activity(now, from, digest, catalog);
        }
    }

    /// Serves queued requests as far as the rate limit allows. A fenced replica refuses them all.
    pub fn serve(&mut self, now: Moment, catalog: &Catalog, is_fenced: bool, bytes_per_second: u64, out: &mut Outbox) {
        while now >= self.next_at
            && let Some((to, digest)) = self.queue.pop_front()
        {
            // Manifests are served from memory, so a damaged manifest file does not matter.
            let snapshot = catalog.intact().find(|snapshot| snapshot.reference.manifest == digest);
            let manifest = snapshot.map(|snapshot| snapshot.manifest.encode());
            let chunk_size = catalog.with_chunks().find_map(|snapshot| snapshot.chunk_bytes(digest));
            let size = manifest.as_ref().map(|bytes| bytes.len() as u64).or(chunk_size.map(u64::from));
            let Some(size) = size.filter(|_| !is_fenced) else {
                out.send(to, PeerMessage::Chunk { digest, bytes: None });
                continue;
            };
            self.record_activity(now, to, digest, catalog);
            self.next_at = now.plus(size * 1_000_000 / bytes_per_second.max(1));
            match manifest {
                Some(bytes) => out.send(to, PeerMessage::Chunk { digest, bytes: Some(bytes) }),
                None => out.start_job(Job::ReadChunk { to, digest }),
            }
        }
    }

    /// Sends a chunk that a job has read, or a refusal if the read failed.
    pub fn send_chunk(&mut self, to: Slot, digest: Digest, bytes: Option<Bytes>, out: &mut Outbox) {
        self.served += u64::from(bytes.is_some());
        out.send(to, PeerMessage::Chunk { digest, bytes });
    }

    /// Removes the peers that have stopped fetching. Returns whether there were any.
    pub fn expire_idle(&mut self, now: Moment) -> bool {
        let before = self.fetching.len();
        self.fetching.retain(|_, (_, expiry)| *expiry > now);
        self.fetching.len() != before
    }

    /// Records which snapshot a peer is fetching: the one whose manifest it requested last. If it got the manifest
    /// elsewhere, the oldest snapshot with the requested chunk is assumed.
    fn record_activity(&mut self, now: Moment, peer: Slot, digest: Digest, catalog: &Catalog) {
        let by_manifest = catalog.intact().find(|snapshot| snapshot.reference.manifest == digest);
        let height = by_manifest
            .map(|snapshot| snapshot.height())
            .or_else(|| self.fetching.get(&peer).map(|(height, _)| *height))
            .or_else(|| catalog.intact().find(|snapshot| snapshot.has(digest)).map(|snapshot| snapshot.height()));
        if let Some(height) = height {
            self.fetching.insert(peer, (height, now.plus(IDLE_TIMEOUT)));
        }
    }
}
