//! One attempt to fetch a snapshot: first the manifest, then the missing chunks from all peers that have it.
//!
//! Each peer has a window of requests, so a faster peer serves more. The leader's window is smaller, because it has
//! the most other work. The chunks that arrive during one write form the next group for the disk. At most
//! [`CHUNKS_IN_MEMORY`] are requested and not yet written, so the transfer runs at the pace of its slowest part.
//!
//! Chunks are requested in the order of the manifest, so that the state can be loaded while the rest arrives.
//!
//! Chunks that are already on the disk are not fetched, so an attempt resumes where an earlier one stopped. A peer that
//! stays silent with a request outstanding is dropped until it responds again. Peers that announce the snapshot during
//! the transfer are added.
//!
//! A peer that lacks a chunk is dropped too, but it may have others that no source has. When no source is left, such
//! peers are asked for the next missing chunk, and the one that has it becomes a source again.
//!
//! A transfer performs no I/O. Its owner sends the requests and starts the jobs.

mod missing;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use lockstep_consensus::Moment;
use lockstep_types::{Digest, ServiceId, Slot, SnapshotRef};

use missing::Missing;

use super::manifest_fetch::{Fetched, ManifestFetch};
use crate::output::NEVER;
use crate::snapshot_files::manifest::{Chunk, Manifest};

/// The maximum number of outstanding requests to one follower.
const IN_FLIGHT: usize = 8;
/// The same for the leader if it is the only source. Its blocks may wait behind these chunks. Among other sources,
/// it gets one request at a time.
const LEADER_IN_FLIGHT: usize = 4;
/// The maximum number of chunks that are written together.
const GROUP_CHUNKS: usize = 8;
/// The maximum number of chunks that are requested, wait for the disk or are being written.
const CHUNKS_IN_MEMORY: usize = 24;
/// The maximum number of chunks that are loaded during one write. The next write waits for them.
const LOADED_CHUNKS: usize = 2 * GROUP_CHUNKS;
/// The initial and the maximum microseconds that a peer may stay silent with a request outstanding.
pub(super) const PEER_TIMEOUT: u64 = 1_000_000;
pub(super) const PEER_TIMEOUT_MAX: u64 = 16_000_000;

/// A snapshot that is being fetched.
#[derive(Debug)]
pub(super) struct Transfer {
    snapshot: SnapshotRef,
    /// The peers that are believed to have the snapshot. They take turns, starting with the first.
    peers: VecDeque<Slot>,
    /// The time of each peer's last valid reply.
    last_reply: BTreeMap<Slot, Moment>,
    /// The peers that have sent false data.
    excluded: BTreeSet<Slot>,
    /// The peers that lack a part of the snapshot, with the digests that they have refused.
    partial: BTreeMap<Slot, BTreeSet<Digest>>,
    /// Microseconds that a peer may stay silent with a request outstanding.
    timeout: u64,
    /// The microseconds that the network currently adds to it.
    pub network_delay: u64,
    /// Whether a peer has been dropped because of that timeout.
    had_timeout: bool,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    /// The manifest is being fetched.
    Manifest { fetch: ManifestFetch, requested: Option<(Slot, Moment)> },
    /// The chunks are being fetched.
    Chunks {
        manifest: Arc<Manifest>,
        missing: Missing,
        /// The outstanding requests, with peer and time.
        requested: BTreeMap<Digest, (Slot, Moment)>,
        /// The verified chunks that wait for the disk.
        arrived: Vec<(Digest, Bytes)>,
        /// The chunks that are being written.
        storing: BTreeSet<Digest>,
    },
}

/// The next step of a transfer.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum TransferStep {
    /// Request the piece of the manifest or the chunk with this digest from this peer.
    Request(Slot, Digest),
    /// Write these chunks, and then call [`Transfer::on_stored`].
    Store(Vec<(Digest, Bytes)>),
    /// All chunks are on the disk, so the snapshot can be installed.
    Install,
    /// No source is left.
    Fail,
}

impl Transfer {
    /// Starts to fetch `snapshot` from `peers`.
    pub fn new(snapshot: SnapshotRef, service: ServiceId, peers: impl IntoIterator<Item = Slot>, timeout: u64) -> Self {
        Transfer {
            snapshot,
            peers: peers.into_iter().collect(),
            last_reply: BTreeMap::new(),
            excluded: BTreeSet::new(),
            partial: BTreeMap::new(),
            timeout,
            network_delay: 0,
            had_timeout: false,
            stage: Stage::Manifest { fetch: ManifestFetch::new(snapshot, service), requested: None },
        }
    }

    pub fn snapshot(&self) -> SnapshotRef {
        self.snapshot
    }

    /// The manifest, once it has arrived.
    pub fn manifest(&self) -> Option<&Arc<Manifest>> {
        match &self.stage {
            Stage::Manifest { .. } => None,
            Stage::Chunks { manifest, .. } => Some(manifest),
        }
    }

    /// The number of chunks on the disk, and the total number.
    pub fn progress(&self) -> (usize, usize) {
        match &self.stage {
            Stage::Manifest { .. } => (0, 0),
            Stage::Chunks { manifest, missing, .. } => (missing.stored(), manifest.chunks.len()),
        }
    }

    /// Returns whether a peer has been dropped for being silent.
    pub fn had_timeout(&self) -> bool {
        self.had_timeout
    }

    /// The time at which the next peer times out, or a past one if [`Self::look_ahead`] has work.
    pub fn deadline(&self) -> Moment {
        if let Stage::Chunks { manifest, missing, .. } = &self.stage
            && missing.is_running_short(&manifest.chunks)
        {
            return Moment::default();
        }
        self.outstanding().map(|request| self.timeout_at(request)).min().unwrap_or(NEVER)
    }

    /// The peer and the time of each outstanding request.
    fn outstanding(&self) -> impl Iterator<Item = (Slot, Moment)> {
        let (manifest, chunks) = match &self.stage {
            Stage::Manifest { requested, .. } => (*requested, None),
            Stage::Chunks { requested, .. } => (None, Some(requested)),
        };
        manifest.into_iter().chain(chunks.into_iter().flat_map(|requested| requested.values().copied()))
    }

    /// The time at which the peer of a request times out. Any valid reply from it extends this.
    fn timeout_at(&self, (peer, requested): (Slot, Moment)) -> Moment {
        let last_reply = self.last_reply.get(&peer).copied().unwrap_or_default();
        let silent_since = requested.max(last_reply);
        silent_since.plus(self.timeout + self.network_delay)
    }

    /// Adds a peer that has announced the snapshot, unless it has refused a part of it since.
    pub fn add_source(&mut self, peer: Slot) {
        if !self.partial.contains_key(&peer) {
            self.use_peer(peer);
        }
    }

    fn use_peer(&mut self, peer: Slot) {
        if !self.excluded.contains(&peer) && !self.peers.contains(&peer) {
            self.peers.push_back(peer);
        }
    }

    /// Handles a lost connection. The peer's requests move to the other sources at once, if there are any.
    pub fn on_disconnected(&mut self, peer: Slot) {
        if self.peers.iter().any(|other| *other != peer) {
            self.drop_peer(peer);
        }
    }

    /// Removes a source and queues its outstanding requests for the others.
    fn drop_peer(&mut self, peer: Slot) {
        self.peers.retain(|other| *other != peer);
        match &mut self.stage {
            Stage::Manifest { requested, .. } => *requested = requested.filter(|(other, _)| *other != peer),
            Stage::Chunks { requested, missing, .. } => {
                let unanswered = requested.extract_if(.., |_, (other, _)| *other == peer);
                missing.requeue(unanswered.map(|(digest, _)| digest));
            }
        }
    }

    /// Handles a peer's reply. `bytes` is `None` if the peer does not have the data.
    /// `is_on_disk` tells which chunks need not be fetched. A late reply is still used, because its digest identifies
    /// it.
    pub fn on_reply(
        &mut self,
        now: Moment,
        from: Slot,
        digest: Digest,
        bytes: Option<Bytes>,
        is_on_disk: impl Fn(Digest) -> bool,
    ) {
        let wanted = match &self.stage {
            Stage::Manifest { fetch, .. } => digest == fetch.wanted(),
            Stage::Chunks { requested, missing, .. } => requested.contains_key(&digest) || missing.is_queued(&digest),
        };
        if !wanted {
            return;
        }
        let Some(bytes) = bytes else {
            self.partial.entry(from).or_default().insert(digest);
            self.drop_peer(from);
            return;
        };
        if Digest::of(&bytes) != digest {
            self.excluded.insert(from);
            self.partial.remove(&from);
            self.drop_peer(from);
            return;
        }

        self.last_reply.insert(from, now);
        self.use_peer(from);
        match &mut self.stage {
            Stage::Manifest { fetch, requested } => {
                *requested = None;
                match fetch.add(bytes) {
                    Fetched::Partly => {}
                    Fetched::Wholly(manifest) => self.on_manifest(*manifest, is_on_disk),
                    Fetched::Invalid => self.excluded.extend(self.peers.drain(..)),
                }
            }
            Stage::Chunks { requested, missing, arrived, storing, .. } => {
                // A chunk that was not requested, or has timed out, has no memory reserved for it.
                let has_room = requested.len() + arrived.len() + storing.len() < CHUNKS_IN_MEMORY;
                let was_requested = requested.remove(&digest).is_some();
                if was_requested || (has_room && missing.dequeue(&digest)) {
                    arrived.push((digest, bytes));
                }
            }
        }
    }

    /// Moves on to the chunks of the snapshot's manifest. `is_on_disk` tells which of them need not be fetched.
    pub fn on_manifest(&mut self, manifest: Manifest, is_on_disk: impl Fn(Digest) -> bool) {
        self.stage = Stage::Chunks {
            missing: Missing::default(),
            manifest: Arc::new(manifest),
            requested: BTreeMap::new(),
            arrived: Vec::new(),
            storing: BTreeSet::new(),
        };
        self.look_ahead(is_on_disk);
    }

    /// Finds the next chunks to fetch, if few are queued.
    pub fn look_ahead(&mut self, is_on_disk: impl Fn(Digest) -> bool) {
        if let Stage::Chunks { manifest, missing, .. } = &mut self.stage {
            missing.look_ahead(&manifest.chunks, is_on_disk);
        }
    }

    /// Records that chunks have been written.
    pub fn on_stored(&mut self, chunks: &[Digest]) {
        let Stage::Chunks { missing, storing, .. } = &mut self.stage else { return };
        // The job may be that of an earlier attempt, and this one may have requested the same chunks.
        for chunk in chunks {
            if storing.remove(chunk) {
                missing.on_stored(chunk);
            }
        }
    }

    /// Returns how many of the first of these chunks the next write can load. They are the end of the manifest.
    pub fn loadable(&self, chunks: &[Chunk]) -> usize {
        let Stage::Chunks { manifest, missing, .. } = &self.stage else { return 0 };
        let first_position = manifest.chunks.len() - chunks.len();
        let candidates = (first_position..).zip(chunks).take(LOADED_CHUNKS);
        candidates.take_while(|(position, chunk)| missing.is_stored(*position, chunk)).count()
    }

    /// Drops the peers whose requests have timed out.
    fn drop_silent_peers(&mut self, now: Moment) {
        let timed_out = self.outstanding().filter(|request| now >= self.timeout_at(*request));
        let silent: BTreeSet<Slot> = timed_out.map(|(peer, _)| peer).collect();
        for peer in silent {
            self.had_timeout = true;
            self.partial.remove(&peer);
            self.drop_peer(peer);
        }
    }

    /// Returns the next step, or `None` if there is nothing to do yet.
    pub fn next(&mut self, now: Moment, leader: Option<Slot>) -> Option<TransferStep> {
        self.drop_silent_peers(now);
        match &mut self.stage {
            Stage::Manifest { requested: Some(_), .. } => None,
            Stage::Manifest { fetch, requested } => {
                let Some(peer) = self.peers.front() else { return Some(TransferStep::Fail) };
                *requested = Some((*peer, now));
                Some(TransferStep::Request(*peer, fetch.wanted()))
            }
            Stage::Chunks { manifest, missing, requested, arrived, storing } => {
                if storing.is_empty() && !arrived.is_empty() {
                    let group: Vec<_> = arrived.drain(..arrived.len().min(GROUP_CHUNKS)).collect();
                    storing.extend(group.iter().map(|(digest, _)| *digest));
                    return Some(TransferStep::Store(group));
                }

                if missing.stored() == manifest.chunks.len() {
                    return Some(TransferStep::Install);
                }
                let next = missing.first_queued()?;

                // Without a source, ask the peers that lack other parts of the snapshot, for one chunk at a time.
                if self.peers.is_empty() {
                    if !requested.is_empty() || !arrived.is_empty() {
                        return None;
                    }
                    let may_have_it = self.partial.iter().find(|(_, refused)| !refused.contains(&next));
                    // The next attempt reuses what has been written.
                    let Some((peer, _)) = may_have_it else { return Some(TransferStep::Fail) };
                    missing.dequeue(&next);
                    requested.insert(next, (*peer, now));
                    return Some(TransferStep::Request(*peer, next));
                }

                let in_memory = requested.len() + arrived.len() + storing.len();
                if in_memory >= CHUNKS_IN_MEMORY {
                    return None;
                }
                let leader_window = if self.peers.len() == 1 { LEADER_IN_FLIGHT } else { 1 };
                let has_capacity = |peer: &Slot| {
                    let window = if leader == Some(*peer) { leader_window } else { IN_FLIGHT };
                    requested.values().filter(|(other, _)| other == peer).count() < window
                };
                let turn = self.peers.iter().position(has_capacity)?;
                let peer = self.peers[turn];
                missing.dequeue(&next);
                // The peer moves to the back, so that the sources take turns.
                self.peers.rotate_left(turn + 1);
                requested.insert(next, (peer, now));
                Some(TransferStep::Request(peer, next))
            }
        }
    }
}

#[cfg(test)]
mod tests;
