//! Serves manifests and chunks to peers, in the order of their requests and within an optional rate limit.
//!
//! The server also tracks which snapshot each peer is fetching, so that it is not pruned. Otherwise a peer that fetches
//! more slowly than new snapshots are taken would never finish.
//!
//! The calls of a state that has spilled wait for the same disk as the chunks. While they keep the executor busy, the
//! server *yields* half of the time to them: it reads a few chunks, and then pauses for as long as those have taken. A
//! fixed rate would waste a fast disk, and overload a slow one.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use lockstep_consensus::Moment;
use lockstep_types::{Digest, Height, Slot};

use super::catalog::Catalog;
use super::transfer::{PEER_TIMEOUT, PEER_TIMEOUT_MAX};
use crate::jobs::Job;
use crate::message::PeerMessage;
use crate::output::{NEVER, OutputBuffer};

/// The maximum number of queued requests per peer. A correct peer has fewer in flight.
const QUEUED_PER_PEER_MAX: usize = 16;
/// The maximum number of chunks that are being read. Other disk jobs wait behind no more than these.
const READS_MAX: usize = 8;
/// The default rate limit in the Byzantine model, where a faulty peer may request data without end.
pub(super) const BYZANTINE_BYTES_PER_SECOND: u64 = 64 << 20;
/// The longest pause while the server yields. A peer must not take it for silence.
const YIELDING_PAUSE_MAX: u64 = PEER_TIMEOUT / 4;
/// The microseconds over which the executor's load is measured, and the load from which the server yields.
const LOAD_PERIOD: u64 = 100_000;
const YIELDING_LOAD_PERCENT: u64 = 75;
/// Microseconds without activity after which a peer no longer counts as fetching. It may wait a full timeout for this
/// replica and another one for a different source.
const IDLE_TIMEOUT: u64 = 2 * PEER_TIMEOUT_MAX;

/// The requests of peers that fetch snapshots from this replica.
#[derive(Debug, Default)]
pub(super) struct Server {
    queue: VecDeque<(Slot, Digest)>,
    /// The earliest time for the next reply, according to the rate limit.
    next_at: Moment,
    /// The number of chunks that are being read.
    reads: usize,
    /// Those among them that no manifest lists, such as the chunks of a lost one. Only the read reveals their size.
    unlisted: Vec<Digest>,
    /// The bytes of such chunks that have been sent. They count against the rate limit with the next reply.
    uncharged_bytes: u64,
    /// The height of the snapshot that each peer is fetching, and the time at which that entry expires.
    fetching: BTreeMap<Slot, (Height, Moment)>,
    served: u64,
    /// The start of the current period, and the executor's busy time until then.
    load_since: (Moment, u64),
    is_yielding: bool,
    /// The time at which the reads have started that the next pause follows, and their number.
    burst: Option<(Moment, usize)>,
}

impl Server {
    pub fn served(&self) -> u64 {
        self.served
    }

    /// Takes the microseconds for which a state that has spilled has executed blocks, or `None` to never yield.
    #[inline]
    pub fn observe_load(&mut self, now: Moment, busy: Option<u64>) {
        let Some(busy) = busy else {
            self.is_yielding = false;
            return;
        };
        let (period_start, busy_before) = self.load_since;
        let elapsed = now.since(period_start);
        let worked = busy - busy_before;
        if elapsed >= LOAD_PERIOD {
            self.load_since = (now, busy);
            self.is_yielding = worked * 100 >= elapsed * YIELDING_LOAD_PERCENT;
        }
    }

    /// Returns whether a peer is fetching the snapshot at `height`.
    pub fn is_serving(&self, height: Height) -> bool {
        self.fetching.values().any(|(fetched, _)| *fetched == height)
    }

    pub fn deadline(&self) -> Moment {
        let next_expiry = self.fetching.values().map(|(_, expiry)| *expiry).min().unwrap_or(NEVER);
        // The end of a read causes a poll, so a request that waits for one needs no timer.
        let can_reply = !self.queue.is_empty() && self.may_read();
        if can_reply { next_expiry.min(self.next_at) } else { next_expiry }
    }

    pub fn on_request(&mut self, now: Moment, from: Slot, digest: Digest, catalog: &Catalog) {
        let queued = self.queue.iter().filter(|(slot, _)| *slot == from).count();
        if queued < QUEUED_PER_PEER_MAX {
            self.queue.push_back((from, digest));
            self.record_activity(now, from, digest, catalog);
        }
    }

    /// Serves queued requests as far as the rate limit allows.
    ///
    /// The condition of this replica and of its snapshots does not matter. A peer asks only for a digest that it has a
    /// reason to trust, and verifies the reply.
    pub fn serve(&mut self, now: Moment, catalog: &Catalog, bytes_per_second: Option<u64>, out: &mut OutputBuffer) {
        if self.reads == 0
            && let Some((started_at, _)) = self.burst.take()
        {
            let pause = now.since(started_at).min(YIELDING_PAUSE_MAX);
            self.next_at = self.next_at.max(now.plus(pause));
        }

        while now >= self.next_at
            && self.may_read()
            && let Some((to, digest)) = self.queue.pop_front()
        {
            // Manifests are served from memory, so a damaged manifest file does not matter.
            let manifest = catalog.manifest_piece(digest).cloned();
            let listed_size = catalog.chunk_bytes(digest);
            let known_size = manifest.as_ref().map(|bytes| bytes.len() as u64).or(listed_size.map(u64::from));
            if known_size.is_none() {
                if !catalog.has_intact_chunk(digest) {
                    out.send(to, PeerMessage::Chunk { digest, bytes: None });
                    continue;
                }
                self.unlisted.push(digest);
            }
            self.record_activity(now, to, digest, catalog);

            let size = known_size.unwrap_or(0) + std::mem::take(&mut self.uncharged_bytes);
            let pause = match bytes_per_second {
                Some(rate) => size * 1_000_000 / rate.max(1),
                None => 0,
            };
            self.next_at = now.plus(pause);

            match manifest {
                Some(bytes) => out.send(to, PeerMessage::Chunk { digest, bytes: Some(bytes) }),
                None => {
                    self.reads += 1;
                    if self.is_yielding {
                        let (_, reads) = self.burst.get_or_insert((now, 0));
                        *reads += 1;
                    }
                    out.start_job(Job::ReadChunk { to, digest });
                }
            }
        }
    }

    fn may_read(&self) -> bool {
        let has_full_burst = self.burst.is_some_and(|(_, reads)| reads == READS_MAX);
        self.reads < READS_MAX && !has_full_burst
    }

    /// Sends a chunk that a job has read, or a refusal if the read failed.
    pub fn send_chunk(&mut self, to: Slot, digest: Digest, bytes: Option<Bytes>, out: &mut OutputBuffer) {
        self.reads -= 1;
        if let Some(position) = self.unlisted.iter().position(|unlisted| *unlisted == digest) {
            self.unlisted.swap_remove(position);
            self.uncharged_bytes += bytes.as_ref().map_or(0, |bytes| bytes.len() as u64);
        }
        if bytes.is_some() {
            self.served += 1;
        }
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
        // Replicas that all lack a chunk ask each other for as long as they keep its snapshot.
        if catalog.damaged_chunks().contains(&digest) {
            return;
        }
        let by_manifest = catalog.intact().find(|snapshot| snapshot.reference.manifest == digest);
        let height = if let Some(snapshot) = by_manifest {
            snapshot.height()
        } else if let Some((height, _)) = self.fetching.get(&peer) {
            *height
        } else if let Some(snapshot) = catalog.intact().find(|snapshot| snapshot.has(digest)) {
            snapshot.height()
        } else {
            return;
        };
        self.fetching.insert(peer, (height, now.plus(IDLE_TIMEOUT)));
    }
}

#[cfg(test)]
mod tests {
    use lockstep_types::Epoch;

    use super::*;
    use crate::snapshot_files::manifest::Snapshot;
    use crate::snapshot_files::manifest::tests::manifest_of;

    const PEER: Slot = Slot::new(2);
    const CHUNK: &[u8] = &[7; 1_000];

    /// Returns a server that a peer has flooded with requests for one chunk.
    fn flooded() -> (Server, Catalog, OutputBuffer) {
        let (mut server, mut catalog) = (Server::default(), Catalog::default());
        catalog.add_installed(Snapshot::new(manifest_of(3, &[CHUNK])));
        (0..100).for_each(|_| server.on_request(Moment::default(), PEER, Digest::of(CHUNK), &catalog));
        (server, catalog, OutputBuffer::new(Epoch::FIRST))
    }

    #[test]
    fn without_a_rate_limit_the_disk_sets_the_pace() {
        let ((mut server, catalog, mut out), now) = (flooded(), Moment::default());
        server.serve(now, &catalog, None, &mut out);
        assert_eq!(out.take().jobs.len(), READS_MAX);
        assert!(server.deadline() > now, "waiting for the disk needs no timer");
        server.send_chunk(PEER, Digest::of(CHUNK), Some(CHUNK.into()), &mut out);
        server.serve(now, &catalog, None, &mut out);
        assert_eq!(out.take().jobs.len(), 1);
    }

    #[test]
    fn busy_executor_of_a_state_on_the_disk_gets_as_much_time_as_the_reads_have_taken() {
        let cases = [(Some(80_000), 3000, 3000), (Some(80_000), 900_000, YIELDING_PAUSE_MAX), (Some(70_000), 3000, 0)];
        for (busy, read_time, pause) in cases.into_iter().chain([(None, 3000, 0)]) {
            let (mut server, catalog, mut out) = flooded();
            let start = Moment::default().plus(LOAD_PERIOD);
            server.observe_load(start, busy);
            server.serve(start, &catalog, None, &mut out);
            assert_eq!(out.take().jobs.len(), READS_MAX);

            let end = start.plus(read_time);
            for _ in 0..READS_MAX {
                server.send_chunk(PEER, Digest::of(CHUNK), Some(CHUNK.into()), &mut out);
                server.serve(end, &catalog, None, &mut out);
            }
            if pause > 0 {
                assert_eq!((out.take().jobs.len(), server.deadline()), (0, end.plus(pause)));
                server.serve(end.plus(pause), &catalog, None, &mut out);
            }
            assert_eq!(out.take().jobs.len(), READS_MAX, "{busy:?}");
        }
    }

    #[test]
    fn rate_limit_spaces_the_chunks() {
        let ((mut server, catalog, mut out), now) = (flooded(), Moment::default());
        server.serve(now, &catalog, Some(10_000), &mut out);
        assert_eq!((out.take().jobs.len(), server.deadline()), (1, now.plus(100_000)));
    }
}
