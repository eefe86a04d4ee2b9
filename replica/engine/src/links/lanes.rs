//! Chooses the lane for each message to one peer, and drops the copies of large messages that are still in transit.
//!
//! The protocols tolerate loss and reordering, so neither decision can affect safety. The express lane is used only
//! while the ordered one is congested, because messages on one lane share their packets and system calls.

use std::collections::VecDeque;

use lockstep_bft::Traffic;
use lockstep_consensus::{Message, Moment};
use lockstep_types::{BlockRef, Digest};

use super::meter::{Meter, PROBE_INTERVAL};
use crate::message::PeerMessage;
use crate::output::Outgoing;

/// The size from which one message counts as congestion, before any lag has been measured.
const CONGESTING_BYTES: usize = 256 << 10;
/// The size from which a message is compared with those in transit.
const COMPARED_BYTES: usize = 16 << 10;
/// The number of such messages that are remembered.
const IN_TRANSIT_MAX: usize = 64;
/// The number of batches of data that are remembered. Each covers the interval between two probes.
const BATCHES_MAX: usize = 256;
/// The size up to which a reply to a forwarded command may take the express lane.
const EXPRESS_REPLY_BYTES: usize = 1 << 10;
/// The number of them in a probe interval. Each costs a packet, which the replies to many small commands are not worth.
const EXPRESS_REPLIES_MAX: u32 = 32;
/// The bytes that identify a Byzantine message. They include the signature of its first ballot or frame, or a hash.
const PREFIX_BYTES: usize = 1 << 10;

/// One of the two ways to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// Carries any message. A marker must not overtake an earlier message on it.
    Ordered,
    /// Carries only small messages, which do not wait for the other lane.
    Express,
}

#[derive(Debug, Default)]
pub(super) struct Router {
    /// Messages that were sent before this time have arrived or are lost.
    delivered: Moment,
    /// The time of the last message with data, and that of the last congesting one.
    data_at: Option<Moment>,
    congested_at: Option<Moment>,
    /// The time of the last heartbeat on the express lane.
    heartbeat_at: Moment,
    /// The end of the current probe interval, and the replies that have taken the express lane in it.
    replies_until: Moment,
    express_replies: u32,
    /// The fingerprint and the size of each large message in transit, and when it was sent.
    in_transit: VecDeque<((Digest, usize), Moment)>,
    /// The bytes of data that may be in transit, in batches with the time at which each began.
    batches: VecDeque<(Moment, u64)>,
}

impl Router {
    /// Forgets the messages that were sent before the last marker that the peer has received.
    pub fn on_delivered(&mut self, before: Moment) {
        self.delivered = before;
        while self.in_transit.pop_front_if(|(_, sent)| *sent < before).is_some() {}
        while self.batches.pop_front_if(|(began, _)| began.plus(PROBE_INTERVAL) < before).is_some() {}
    }

    /// Returns an upper bound on the bytes of data that are in transit.
    pub fn bytes_in_transit(&self) -> u64 {
        self.batches.iter().map(|(_, bytes)| bytes).sum()
    }

    /// Adds data to the newest batch, or starts a batch if that one is a probe interval old and there is room.
    fn count_bytes(&mut self, now: Moment, size: u64) {
        let is_full = self.batches.len() == BATCHES_MAX;
        match self.batches.back_mut() {
            Some((began, bytes)) if is_full || now.since(*began) < PROBE_INTERVAL => *bytes += size,
            _ => self.batches.push_back((now, size)),
        }
    }

    /// Sets the lane of a message, or adds a variant of it for the express lane. Returns false to drop the message.
    pub fn route(&mut self, now: Moment, meter: &Meter, outgoing: &mut Outgoing, added: &mut Vec<Outgoing>) -> bool {
        assert_eq!(outgoing.lane, Lane::Ordered, "a message is routed twice");
        let delivered = self.delivered;
        let is_in_transit = |sent: Option<Moment>| sent >= Some(delivered);
        let has_large_message = is_in_transit(self.congested_at);
        let is_congested = || meter.outgoing_lag() > 0 || has_large_message;

        let is_probe = matches!(outgoing.message, PeerMessage::Probe(_));
        let takes_express = match traffic(&outgoing.message) {
            _ if is_probe => true,
            // The express lane is used for other messages only while probes show that it works.
            _ if !meter.is_live(now) => false,
            Traffic::Data if has_large_message && self.may_overtake(now, &outgoing.message) => true,
            Traffic::Data | Traffic::Requests => return self.admit(now, &outgoing.message),
            Traffic::Urgent => is_congested(),
            Traffic::Heartbeat => {
                // Measuring a lag takes several probes. Until then, some heartbeats take the express lane as a
                // precaution.
                let is_precaution = is_in_transit(self.data_at) && now.since(self.heartbeat_at) >= PROBE_INTERVAL;
                let takes_express = is_congested() || is_precaution;
                if takes_express {
                    self.heartbeat_at = now;
                }
                takes_express
            }
            Traffic::Other => false,
        };
        if !takes_express {
            return true;
        }

        if let PeerMessage::Consensus(Message::Heartbeat { view, round, committed, acknowledged, .. }) =
            outgoing.message
        {
            // The head stays on the ordered lane. Otherwise the follower would fetch the blocks that are in transit.
            let heartbeat = Message::Heartbeat { view, round, head: BlockRef::GENESIS, committed, acknowledged };
            added.push(Outgoing { lane: Lane::Express, message: PeerMessage::Consensus(heartbeat), ..*outgoing });
        } else {
            // The peer would take the messages that a marker has overtaken for delivered.
            assert!(!matches!(outgoing.message, PeerMessage::Marker { .. }), "a marker takes the express lane");
            outgoing.lane = Lane::Express;
        }
        true
    }

    /// Panics unless the record of the messages in transit is consistent. The peer chooses `delivered`, so no
    /// invariant involves that.
    pub fn check(&self) {
        assert!(self.in_transit.len() <= IN_TRANSIT_MAX, "too many messages are remembered");
        assert!(self.in_transit.iter().is_sorted_by_key(|(_, sent)| sent), "messages in transit are out of order");
        for (position, (message, _)) in self.in_transit.iter().enumerate() {
            assert!(self.in_transit.range(..position).all(|(other, _)| other != message), "a copy is in transit");
        }
        let last_large = self.in_transit.back().map(|(_, sent)| *sent).max(self.congested_at);
        assert!(last_large <= self.data_at, "a large message does not count as data");
    }

    /// Returns whether a message is a reply that may overtake large blocks, and counts it if so. Behind the next block,
    /// it would keep its client from sending the write that should follow that block.
    fn may_overtake(&mut self, now: Moment, message: &PeerMessage) -> bool {
        if !matches!(message, PeerMessage::ForwardReply { .. }) || message.size() > EXPRESS_REPLY_BYTES {
            return false;
        }
        if now >= self.replies_until {
            self.replies_until = now.plus(PROBE_INTERVAL);
            self.express_replies = 0;
        }
        self.express_replies += 1;
        self.express_replies <= EXPRESS_REPLIES_MAX
    }

    /// Records a message with data. Returns false if it is in transit already.
    fn admit(&mut self, now: Moment, message: &PeerMessage) -> bool {
        let size = message.size();
        if size >= COMPARED_BYTES
            && let Some(digest) = fingerprint(message)
        {
            let is_copy = self.in_transit.iter().any(|(other, _)| *other == (digest, size));
            if is_copy {
                return false;
            }
            let excess = self.in_transit.len().saturating_sub(IN_TRANSIT_MAX - 1);
            self.in_transit.drain(..excess);
            self.in_transit.push_back(((digest, size), now));
        }
        self.data_at = Some(now);
        self.count_bytes(now, size as u64);
        if size >= CONGESTING_BYTES {
            self.congested_at = Some(now);
        }
        true
    }
}

/// Identifies a message that a timer on either side can repeat.
fn fingerprint(message: &PeerMessage) -> Option<Digest> {
    match message {
        PeerMessage::Consensus(Message::Fetched { blocks: Ok(blocks), .. }) => Some(blocks.last()?.hash()),
        PeerMessage::Chunk { digest, .. } | PeerMessage::Block { hash: digest, .. } => Some(*digest),
        PeerMessage::Byzantine(bytes) => Some(Digest::of(bytes.get(..PREFIX_BYTES)?)),
        _ => None,
    }
}

fn traffic(message: &PeerMessage) -> Traffic {
    match message {
        PeerMessage::Byzantine(bytes) => Traffic::of(bytes),
        PeerMessage::Consensus(Message::Heartbeat { .. } | Message::HeartbeatReply { .. }) => Traffic::Heartbeat,
        PeerMessage::Marker { padding, .. } if padding.is_empty() => Traffic::Other,
        PeerMessage::Consensus(Message::Propose { .. } | Message::Fetched { .. })
        | PeerMessage::ForwardReply { .. }
        | PeerMessage::Chunk { .. }
        | PeerMessage::Block { .. }
        | PeerMessage::Writes { .. }
        | PeerMessage::Marker { .. } => Traffic::Data,
        PeerMessage::Forward { .. } => Traffic::Requests,
        PeerMessage::Consensus(_)
        | PeerMessage::ReadIndex { .. }
        | PeerMessage::ReadIndexReply { .. }
        | PeerMessage::FetchChunk { .. }
        | PeerMessage::FetchBlock { .. }
        | PeerMessage::Space(_)
        | PeerMessage::Clock(_)
        | PeerMessage::Probe(_) => Traffic::Urgent,
        PeerMessage::PeerRecords(_)
        | PeerMessage::Snapshots { .. }
        | PeerMessage::Offer { .. }
        | PeerMessage::Digests { .. }
        | PeerMessage::FetchWrites { .. } => Traffic::Other,
    }
}
