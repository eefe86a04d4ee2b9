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

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use lockstep_consensus::Moment;
use lockstep_types::{Digest, ServiceId, Slot, SnapshotRef};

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

/// The chunks that have not been requested yet.
#[derive(Debug)]
struct Missing {
    /// The first position in the manifest of each chunk, missing or not.
    positions: BTreeMap<Digest, usize>,
    /// The missing chunks by that position, which is the order of the requests.
    queue: BTreeMap<usize, Digest>,
}

impl Missing {
    fn new(chunks: &[Chunk], is_on_disk: impl Fn(Digest) -> bool) -> Self {
        // A chunk can occur more than once. In reverse order, its first position is the one that the map keeps.
        let in_reverse = chunks.iter().enumerate().rev();
        let positions: BTreeMap<Digest, usize> = in_reverse.map(|(position, chunk)| (chunk.digest, position)).collect();
        let absent = positions.iter().filter(|(chunk, _)| !is_on_disk(**chunk));
        let queue = absent.map(|(chunk, position)| (*position, *chunk)).collect();
        Missing { positions, queue }
    }

    fn contains(&self, chunk: &Digest) -> bool {
        self.positions.get(chunk).is_some_and(|position| self.queue.contains_key(position))
    }

    fn remove(&mut self, chunk: &Digest) -> bool {
        let Some(position) = self.positions.get(chunk) else { return false };
        self.queue.remove(position).is_some()
    }

    fn extend(&mut self, chunks: impl Iterator<Item = Digest>) {
        self.queue.extend(chunks.map(|chunk| (self.positions[&chunk], chunk)));
    }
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
            Stage::Chunks { missing, requested, arrived, storing, .. } => {
                let total = missing.positions.len();
                let in_memory = requested.len() + arrived.len() + storing.len();
                (total - missing.queue.len() - in_memory, total)
            }
        }
    }

    /// Returns whether a peer has been dropped for being silent.
    pub fn had_timeout(&self) -> bool {
        self.had_timeout
    }

    /// The time at which the next peer times out.
    pub fn deadline(&self) -> Moment {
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
                missing.extend(unanswered.map(|(digest, _)| digest));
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
            Stage::Chunks { requested, missing, .. } => requested.contains_key(&digest) || missing.contains(&digest),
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
                if was_requested || (has_room && missing.remove(&digest)) {
                    arrived.push((digest, bytes));
                }
            }
        }
    }

    /// Moves on to the chunks of the snapshot's manifest. `is_on_disk` tells which of them need not be fetched.
    pub fn on_manifest(&mut self, manifest: Manifest, is_on_disk: impl Fn(Digest) -> bool) {
        self.stage = Stage::Chunks {
            missing: Missing::new(&manifest.chunks, is_on_disk),
            manifest: Arc::new(manifest),
            requested: BTreeMap::new(),
            arrived: Vec::new(),
            storing: BTreeSet::new(),
        };
    }

    /// Records that chunks have been written.
    pub fn on_stored(&mut self, chunks: &[Digest]) {
        match &mut self.stage {
            Stage::Manifest { .. } => {}
            Stage::Chunks { storing, .. } => storing.retain(|chunk| !chunks.contains(chunk)),
        }
    }

    /// Returns how many of the first of these chunks the next write can load.
    pub fn loadable(&self, chunks: &[Chunk]) -> usize {
        let Stage::Chunks { missing, requested, arrived, storing, .. } = &self.stage else { return 0 };
        let is_pending = |chunk: &Digest| {
            missing.contains(chunk)
                || requested.contains_key(chunk)
                || storing.contains(chunk)
                || arrived.iter().any(|(other, _)| other == chunk)
        };
        chunks.iter().take(LOADED_CHUNKS).take_while(|chunk| !is_pending(&chunk.digest)).count()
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
            Stage::Chunks { missing, requested, arrived, storing, .. } => {
                if storing.is_empty() && !arrived.is_empty() {
                    let group: Vec<_> = arrived.drain(..arrived.len().min(GROUP_CHUNKS)).collect();
                    storing.extend(group.iter().map(|(digest, _)| *digest));
                    return Some(TransferStep::Store(group));
                }

                let in_memory = requested.len() + arrived.len() + storing.len();
                if missing.queue.is_empty() {
                    return if in_memory == 0 { Some(TransferStep::Install) } else { None };
                }

                // Without a source, ask the peers that lack other parts of the snapshot, for one chunk at a time.
                if self.peers.is_empty() {
                    if !requested.is_empty() || !arrived.is_empty() {
                        return None;
                    }
                    let (_, &next) = missing.queue.first_key_value()?;
                    let may_have_it = self.partial.iter().find(|(_, refused)| !refused.contains(&next));
                    // The next attempt reuses what has been written.
                    let Some((peer, _)) = may_have_it else { return Some(TransferStep::Fail) };
                    missing.remove(&next);
                    requested.insert(next, (*peer, now));
                    return Some(TransferStep::Request(*peer, next));
                }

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
                let (_, digest) = missing.queue.pop_first()?;
                // The peer moves to the back, so that the sources take turns.
                self.peers.rotate_left(turn + 1);
                requested.insert(digest, (peer, now));
                Some(TransferStep::Request(peer, digest))
            }
        }
    }
}

#[cfg(test)]
mod tests;
