//! What each peer has said about itself, and its messages for heights that this replica has not reached.
//!
//! Any of this may be false. It decides whom to ask and whom to wait for, never what to accept.

use std::collections::{BTreeMap, VecDeque};

use lockstep_consensus::Moment;
use lockstep_types::{Configuration, Height, Slot};

use crate::{Fault, Message, Status};

/// The number of heights for which messages are deferred. A replica that lags further fetches the blocks.
const DEFERRED_HEIGHTS: u64 = 16;
/// The limits on the deferred messages of one peer.
const DEFERRED_MAX: usize = 256;
const DEFERRED_BYTES_MAX: usize = 8 << 20;

/// One other member.
#[derive(Debug, Default)]
pub(crate) struct Peer {
    /// The last status. Its head also follows the heights at which the peer votes.
    pub status: Option<Status>,
    /// The time of the last message, unless the connection has closed since.
    pub heard_at: Option<Moment>,
    /// Whether a connection from the peer has closed since startup.
    pub has_disconnected: bool,
    /// The microseconds per block that the peer's last reply to a fetch took.
    pub fetch_cost: u64,
    /// The time until which the peer is not asked for blocks, because it failed to deliver.
    pub avoided_until: Moment,
    /// The height above which the peer has requested blocks.
    pub requested: Option<Height>,
    /// The earliest times at which the peer is sent more blocks and more epochs.
    pub blocks_at: Moment,
    pub epochs_at: Moment,
    deferred: VecDeque<(Height, Message)>,
    deferred_bytes: usize,
}

impl Peer {
    /// Notes that the peer has failed to deliver blocks.
    pub fn avoid(&mut self, now: Moment, timeout: u64) {
        self.fetch_cost = timeout;
        self.avoided_until = now.plus(timeout);
    }
}

/// The other members.
#[derive(Debug)]
pub(crate) struct Peers {
    peers: BTreeMap<Slot, Peer>,
    /// The silence after which a peer counts as gone.
    pub timeout: u64,
}

fn body_bytes(message: &Message) -> usize {
    if let Message::Proposal(proposal) = message { proposal.block.body().len() } else { 0 }
}

impl Peers {
    pub fn new(timeout: u64) -> Self {
        Peers { peers: BTreeMap::new(), timeout }
    }

    /// Adds and removes peers to match the members.
    pub fn update(&mut self, me: Slot, configuration: &Configuration) {
        self.peers.retain(|slot, _| configuration.member(*slot).is_some());
        for (slot, _) in configuration.members().filter(|(slot, _)| *slot != me) {
            self.peers.entry(slot).or_default();
        }
    }

    pub fn slots(&self) -> Vec<Slot> {
        self.peers.keys().copied().collect()
    }

    pub fn get(&self, slot: Slot) -> Option<&Peer> {
        self.peers.get(&slot)
    }

    pub fn get_mut(&mut self, slot: Slot) -> Option<&mut Peer> {
        self.peers.get_mut(&slot)
    }

    pub fn iter(&self) -> impl Iterator<Item = (Slot, &Peer)> {
        self.peers.iter().map(|(slot, peer)| (*slot, peer))
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (Slot, &mut Peer)> {
        self.peers.iter_mut().map(|(slot, peer)| (*slot, peer))
    }

    pub fn head(&self, slot: Slot) -> Option<Height> {
        self.get(slot)?.status.map(|status| status.head)
    }

    /// Returns the status of a peer that is connected and has been heard from recently.
    pub fn live(&self, slot: Slot, now: Moment) -> Option<Status> {
        let peer = self.get(slot)?;
        let heard_at = peer.heard_at?;
        if now.since(heard_at) <= self.timeout { peer.status } else { None }
    }

    /// Returns the statuses of the live peers that are voters.
    pub fn live_voters(&self, configuration: &Configuration, now: Moment) -> impl Iterator<Item = Status> {
        configuration.voters().keys().filter_map(move |voter| self.live(*voter, now))
    }

    pub fn wants_block(&self, now: Moment) -> bool {
        self.peers.keys().filter_map(|slot| self.live(*slot, now)).any(|status| status.wants_block)
    }

    /// Keeps a message until this replica reaches `height`.
    pub fn defer(&mut self, from: Slot, height: Height, current: Height, message: Message) -> Result<(), Fault> {
        if height.above(current) > DEFERRED_HEIGHTS {
            return Ok(());
        }
        let Some(peer) = self.peers.get_mut(&from) else { return Ok(()) };
        let bytes = peer.deferred_bytes + body_bytes(&message);
        if peer.deferred.len() == DEFERRED_MAX || bytes > DEFERRED_BYTES_MAX {
            return Err(Fault::Flood);
        }
        // Votes can overtake the proposal of a lower height, so the queue is kept sorted by height.
        let index = peer.deferred.partition_point(|(other, _)| *other <= height);
        peer.deferred.insert(index, (height, message));
        peer.deferred_bytes = bytes;
        Ok(())
    }

    /// Takes a deferred message that is no longer ahead of `current`.
    pub fn take_deferred(&mut self, current: Height) -> Option<(Slot, Height, Message)> {
        for (slot, peer) in &mut self.peers {
            if let Some((height, message)) = peer.deferred.pop_front_if(|(height, _)| *height <= current) {
                peer.deferred_bytes -= body_bytes(&message);
                return Some((*slot, height, message));
            }
        }
        None
    }

    pub fn deferred_bytes(&self) -> usize {
        self.peers.values().map(|peer| peer.deferred_bytes + size_of::<Message>() * peer.deferred.len()).sum()
    }
}
