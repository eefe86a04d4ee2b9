//! Linearizable reads with a read index.
//!
//! A read may be answered from the local state once that includes everything that was committed when the read arrived.
//! The leader supplies this height, the read index, after it has confirmed that it still leads.
//!
//! Reads share read indexes in batches. The leader gives consensus one batch per poll. A follower keeps one request to
//! the leader in flight, and reads that arrive meanwhile form the next batch. They must not join the request in flight,
//! because its index may predate them. See `docs/internals/protocol.md#reads`.
//!
//! ```text
//! read a arrives      a follower sends ReadIndex 1 for the batch [a]
//! reads b, c arrive   they form the next batch, because request 1 is in flight
//! reply 1: height 7   a waits until block 7 is applied; the follower sends ReadIndex 2 for [b, c]
//! reply 2: height 9   b and c wait until block 9 is applied
//! ```
//!
//! On a distant link, the wait for the request in flight would add half a round trip. Batches then overlap, with a
//! short pause between them.
//!
//! A replica that has just started obtains one read index even without a read. It is the floor of its state.

use std::collections::{BTreeMap, VecDeque};

use lockstep_consensus::{Moment, ReadId, ReadOutcome};
use lockstep_types::{Height, Slot, planted};

use super::pending::{Pending, RETRY_TIMEOUT};
use crate::client::{Token, wire_id};
use crate::execution::ReadyRead;
use crate::message::PeerMessage;
use crate::output::{NEVER, OutputBuffer};

/// The number of reads at which a task is full, and the most that it takes from one height at a time. The last height
/// can thus bring a task to `2 * TASK_READS - 1` reads.
const TASK_READS: usize = 2048;
/// The maximum number of read batches that wait for consensus.
const CONFIRMING_MAX: usize = 4096;
/// The maximum number of overlapping requests to the leader.
const IN_FLIGHT_MAX: usize = 256;
/// The microseconds between two attempts to obtain the first read index.
const PROBE_INTERVAL: u64 = 100_000;

/// The reads in progress on this replica.
#[derive(Debug, Default)]
pub(super) struct Reads {
    boot: u64,
    /// The number of the last batch, whether it went to consensus or to the leader.
    last_id: u64,
    /// Reads for which no read index has been requested yet.
    batch: Vec<Token>,
    /// On the leader, the batches that consensus is confirming.
    confirming: BTreeMap<ReadId, Reader>,
    /// On a follower, the requests to the leader that are in flight, oldest first.
    in_flight: VecDeque<IndexRequest>,
    /// The microseconds between two batches, or zero if they do not overlap.
    pub pause: u64,
    /// The time at which the last batch was closed.
    closed_at: Moment,
    /// The end of the pause for which the current batch is waiting.
    wake_at: Option<Moment>,
    /// Reads for which the leader refused a read index. The next scan or leader change retries them.
    refused: Vec<Token>,
    /// Reads that wait for their read index to be applied.
    by_height: BTreeMap<Height, Vec<Token>>,
    /// The lowest read index that this process has obtained.
    lowest_index: Option<Height>,
    /// Whether the next batch needs a read index even if it is empty.
    wants_index: bool,
    /// The earliest time for the next such batch.
    probe_at: Moment,
}

/// The party that waits for a read index from consensus.
#[derive(Debug)]
enum Reader {
    Clients(Vec<Token>),
    /// A peer, with the wire id of its request.
    Peer(Slot, u64),
}

#[derive(Debug)]
struct IndexRequest {
    id: u64,
    to: Slot,
    sent: Moment,
    tokens: Vec<Token>,
}

impl Reads {
    pub fn new(boot: u64) -> Self {
        Reads { boot, ..Reads::default() }
    }

    /// Adds a read to the next batch.
    #[inline]
    pub fn add(&mut self, token: Token) {
        self.batch.push(token);
    }

    pub fn lowest_index(&self) -> Option<Height> {
        self.lowest_index
    }

    /// Asks for a read index at intervals, until this process has one.
    pub fn probe(&mut self, now: Moment) {
        if self.lowest_index.is_some() || now < self.probe_at || self.awaits_index() {
            return;
        }
        self.wants_index = true;
        self.probe_at = now.plus(PROBE_INTERVAL);
        // An earlier probe may have been lost.
        self.in_flight.retain(|request| !request.tokens.is_empty());
    }

    /// Returns whether a read index is on its way, or will be requested again, without another probe.
    fn awaits_index(&self) -> bool {
        !self.refused.is_empty()
            || self.in_flight.iter().any(|request| !request.tokens.is_empty())
            || self.confirming.values().any(|reader| matches!(reader, Reader::Clients(_)))
    }

    pub fn deadline(&self) -> Moment {
        self.wake_at.unwrap_or(NEVER)
    }

    /// Takes the current batch if there is one, there is room for it, and the pause has ended.
    #[inline]
    fn close_batch(&mut self, now: Moment, has_room: bool) -> Option<Vec<Token>> {
        let has_batch = !self.batch.is_empty() || self.wants_index;
        if !has_batch || !has_room {
            self.wake_at = None;
            return None;
        }
        let pause_end = self.closed_at.plus(self.pause);
        if now < pause_end {
            self.wake_at = Some(pause_end);
            return None;
        }
        self.closed_at = now;
        Some(self.take_batch())
    }

    /// Lets the reads of a batch wait until their read index, `height`, is applied.
    fn on_index(&mut self, height: Height, tokens: Vec<Token>) {
        let lowest = self.lowest_index.unwrap_or(height);
        self.lowest_index = Some(lowest.min(height));
        if !tokens.is_empty() {
            self.by_height.entry(height).or_default().extend(tokens);
        }
    }

    pub fn take_batch(&mut self) -> Vec<Token> {
        self.wants_index = false;
        self.wake_at = None;
        std::mem::take(&mut self.batch)
    }

    /// On the leader, closes the current batch and returns its id for consensus.
    pub fn confirm_batch(&mut self, now: Moment) -> Option<ReadId> {
        // Consensus confirms nothing before the view's first block commits, so batches pile up while disks are stalled.
        // Half of the capacity is reserved for peers.
        let has_room = self.confirming.len() < CONFIRMING_MAX / 2;
        let tokens = self.close_batch(now, has_room)?;
        Some(self.confirm(Reader::Clients(tokens)))
    }

    /// Registers a peer's request and returns its id for consensus. An excess request is dropped, and the peer retries
    /// it.
    pub fn confirm_for_peer(&mut self, from: Slot, id: u64) -> Option<ReadId> {
        if self.confirming.len() >= CONFIRMING_MAX {
            return None;
        }
        Some(self.confirm(Reader::Peer(from, id)))
    }

    /// Returns a new id. Its decision is ignored unless a reader is registered for it.
    pub fn next_id(&mut self) -> ReadId {
        self.last_id += 1;
        ReadId(self.last_id)
    }

    fn confirm(&mut self, reader: Reader) -> ReadId {
        let id = self.next_id();
        self.confirming.insert(id, reader);
        id
    }

    /// Handles the decision of consensus on a batch.
    pub fn on_decided(&mut self, id: ReadId, outcome: ReadOutcome, pending: &mut Pending, out: &mut OutputBuffer) {
        let Some(reader) = self.confirming.remove(&id) else { return };
        let height = match outcome {
            ReadOutcome::At(height) => Some(height),
            ReadOutcome::NotLeader => None,
        };
        match (reader, height) {
            (Reader::Clients(tokens), Some(height)) => self.on_index(height, tokens),
            (Reader::Clients(tokens), None) => {
                for token in tokens {
                    pending.retry(token);
                }
            }
            (Reader::Peer(to, id), height) => out.send(to, PeerMessage::ReadIndexReply { id, height }),
        }
    }

    /// Requests a read index for the current batch, unless it must wait for an earlier request.
    pub fn request_index(&mut self, now: Moment, leader: Slot, out: &mut OutputBuffer) {
        let limit = if self.pause == 0 { 1 } else { IN_FLIGHT_MAX };
        let has_room = self.in_flight.len() < limit;
        let Some(tokens) = self.close_batch(now, has_room) else { return };
        self.last_id += 1;
        let id = wire_id(self.boot, self.last_id);
        self.in_flight.push_back(IndexRequest { id, to: leader, sent: now, tokens });
        out.send(leader, PeerMessage::ReadIndex { id });
    }

    /// Handles a read index reply. Returns whether it answered a request in flight.
    pub fn on_index_reply(&mut self, from: Slot, id: u64, height: Option<Height>) -> bool {
        let position = self.in_flight.iter().position(|request| request.id == id && request.to == from);
        let Some(request) = position.and_then(|position| self.in_flight.remove(position)) else {
            // On a slow link, each probe is replaced before its reply arrives. The reply to any request of this process
            // still gives a floor.
            let own_ids = wire_id(self.boot, 1)..=wire_id(self.boot, self.last_id);
            if own_ids.contains(&id)
                && let Some(height) = height
            {
                self.on_index(height, Vec::new());
            }
            return false;
        };
        match height {
            Some(height) => self.on_index(height, request.tokens),
            // The sender may be a fenced leader, which would refuse an immediate retry as well.
            None => self.refused.extend(request.tokens),
        }
        true
    }

    /// Returns whether the read index of any read is applied.
    pub fn has_ready(&self, applied: Height) -> bool {
        let Some((lowest, _)) = self.by_height.first_key_value() else { return false };
        *lowest <= applied || planted!("read-before-apply")
    }

    /// Takes a bounded number of the reads whose read index is applied.
    pub fn take_ready(&mut self, applied: Height, pending: &Pending) -> Vec<ReadyRead> {
        let mut reads = Vec::new();
        while reads.len() < TASK_READS
            && self.has_ready(applied)
            && let Some(mut lowest) = self.by_height.first_entry()
        {
            let tokens = lowest.get_mut();
            let count = tokens.len().min(TASK_READS);
            for token in tokens.drain(..count) {
                // The read may have been refused meanwhile.
                if let Some(operation) = pending.operation(token) {
                    reads.push((token, operation.clone()));
                }
            }
            if tokens.is_empty() {
                lowest.remove();
            }
        }
        reads
    }

    /// Puts reads back that a task did not answer. They wait for that task's height, in case the state is rebuilt.
    pub fn put_back(&mut self, applied: Height, reads: Vec<Token>) {
        if !reads.is_empty() {
            self.by_height.entry(applied).or_default().splice(..0, reads);
        }
    }

    /// After a leader change, retries the reads that depend on the previous leader.
    pub fn retry_all(&mut self, pending: &mut Pending) {
        self.probe_at = Moment::default();
        let in_flight = self.in_flight.drain(..).flat_map(|request| request.tokens);
        for token in in_flight.chain(self.batch.drain(..)).chain(self.refused.drain(..)) {
            pending.retry(token);
        }
    }

    /// Retries the refused reads, and those whose request to the leader has timed out.
    pub fn retry_overdue(&mut self, now: Moment, delay: u64, pending: &mut Pending) {
        let timeout = RETRY_TIMEOUT + delay;
        let overdue_count = self.in_flight.partition_point(|request| now.since(request.sent) >= timeout);
        let overdue = self.in_flight.drain(..overdue_count).flat_map(|request| request.tokens);
        for token in self.refused.drain(..).chain(overdue) {
            pending.retry(token);
        }
    }

    /// Removes the reads whose clients have already been answered.
    pub fn drop_closed(&mut self, pending: &Pending) {
        let is_pending = |token: &Token| pending.contains(*token);
        self.batch.retain(is_pending);
        for reader in self.confirming.values_mut() {
            if let Reader::Clients(tokens) = reader {
                tokens.retain(is_pending);
            }
        }
        self.by_height.retain(|_, tokens| {
            tokens.retain(is_pending);
            !tokens.is_empty()
        });
    }
}

/// A leaked read shows only in memory use, so these tests inspect the private state.
#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::client::Operation;

    const EXPIRED: Token = Token(1);
    const WAITING: Token = Token(2);

    /// Lets `place` store two reads, and returns the state after one of them has expired.
    fn after_expiry(place: impl FnOnce(&mut Reads)) -> Reads {
        let (mut pending, mut reads) = (Pending::new(0), Reads::new(0));
        for token in [EXPIRED, WAITING] {
            pending.insert(Moment::default(), token, Operation::Read(Bytes::new()), Moment::default());
        }
        place(&mut reads);
        pending.close(EXPIRED);
        reads.drop_closed(&pending);
        reads
    }

    #[test]
    fn expired_read_stops_waiting_for_its_height() {
        // A halted replica answers no reads, so nothing else would remove the entry.
        let (expired, waiting) = ((Height::new(1), vec![EXPIRED]), (Height::new(2), vec![WAITING]));
        let reads = after_expiry(|reads| reads.by_height.extend([expired, waiting.clone()]));
        assert_eq!(reads.by_height, BTreeMap::from([waiting]));
    }

    #[test]
    fn expired_read_leaves_the_next_batch() {
        let reads = after_expiry(|reads| reads.batch = vec![EXPIRED, WAITING]);
        assert_eq!(reads.batch, [WAITING]);
    }

    #[test]
    fn expired_read_leaves_a_batch_under_confirmation() {
        let batch = (ReadId(1), Reader::Clients(vec![EXPIRED, WAITING]));
        let reads = after_expiry(|reads| reads.confirming.extend([batch]));
        let remaining = &reads.confirming[&ReadId(1)];
        assert!(matches!(remaining, Reader::Clients(tokens) if *tokens == [WAITING]), "{remaining:?}");
    }
}
