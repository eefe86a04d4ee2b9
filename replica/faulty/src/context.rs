//! What the behaviours of one replica know, and the actions that they share.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use lockstep_bft::{Message, Proposal};
use lockstep_consensus::Moment;
use lockstep_engine::log::ReadError;
use lockstep_engine::{Engine, Event, Outgoing, PeerMessage};
use lockstep_proof::{
    Ballot, Body, CertifiedBlock, Check, Encoding, Frame, SignedBallot, Signer, Step, Verifier, verify,
};
use lockstep_types::{
    Block, BlockHeader, Change, Configuration, Digest, Epoch, Height, LogTime, ServiceId, Slot, View,
};
use lockstep_wal::Disk;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use crate::Setup;

/// The state that all behaviours of a replica share.
pub(crate) struct Context {
    pub service: ServiceId,
    pub me: Slot,
    pub signer: Arc<dyn Signer>,
    pub other_keys: Vec<Arc<dyn Signer>>,
    pub timeout: u64,
    pub now: Moment,
    wall: LogTime,
    /// The height that is being decided.
    pub height: Height,
    /// The last block that the engine has decided and could read.
    pub head: Option<CertifiedBlock>,
    /// The configuration above `head`.
    pub configuration: Configuration,
    /// Events that the engine gets before its next poll.
    pub injected: Vec<Event>,
    pub outbox: Vec<Outgoing>,
    delayed: VecDeque<(Moment, Outgoing)>,
    random: Xoshiro256PlusPlus,
}

/// Lets a behaviour pass anything to its own engine.
struct AcceptAll;

impl Verifier for AcceptAll {
    fn are_valid(&self, _: &[Check]) -> bool {
        true
    }
}

impl Context {
    pub fn new(Setup { genesis, me, signer, timeout, seed }: Setup) -> Self {
        Context {
            service: genesis.service,
            me,
            signer,
            other_keys: Vec::new(),
            timeout,
            now: Moment::default(),
            wall: LogTime::default(),
            height: Height::new(1),
            head: None,
            configuration: genesis.configuration(),
            injected: Vec::new(),
            outbox: Vec::new(),
            delayed: VecDeque::new(),
            random: Xoshiro256PlusPlus::seed_from_u64(seed),
        }
    }

    /// Follows the engine's chain.
    pub fn observe<D: Disk>(&mut self, engine: &mut Engine<D>, now: Moment, wall: LogTime) -> Result<(), ReadError> {
        self.now = now;
        self.wall = wall;
        let head = engine.progress().head;
        if self.height == head.next() {
            return Ok(());
        }
        self.height = head.next();
        if let Some(decided) = engine.certified_blocks(now, head.prev())?.pop() {
            let header = decided.block.header();
            let epoch = Epoch::new(header.epoch.get() + u64::from(header.change.is_some()));
            if let Some(configuration) = engine.history().and_then(|history| history.configuration(epoch)) {
                self.configuration = configuration.clone();
                self.head = Some(decided);
            }
        }
        Ok(())
    }

    /// Returns the time at which the replica must be polled again.
    pub fn deadline(&self) -> Moment {
        let next_delayed = self.delayed.front().map_or(Moment::from_micros(u64::MAX), |(at, _)| *at);
        if self.injected.is_empty() { next_delayed } else { self.now }
    }

    /// Takes the delayed messages that are due.
    pub fn take_delayed(&mut self) -> impl Iterator<Item = Outgoing> {
        let now = self.now;
        std::iter::from_fn(move || self.delayed.pop_front_if(|(at, _)| now >= *at)).map(|(_, outgoing)| outgoing)
    }

    pub fn below(&mut self, bound: usize) -> usize {
        self.random.random_range(0..bound)
    }

    pub fn percent(&mut self, percent: usize) -> bool {
        self.below(100) < percent
    }

    pub fn pick<T: Clone>(&mut self, of: &[T]) -> T {
        of[self.below(of.len())].clone()
    }

    /// Returns a digest that names nothing.
    pub fn random_digest(&mut self) -> Digest {
        Digest::from_bytes(self.random.random())
    }

    pub fn peers(&self) -> Vec<Slot> {
        self.configuration.members().map(|(slot, _)| slot).filter(|slot| *slot != self.me).collect()
    }

    pub fn random_peer(&mut self) -> Slot {
        let peers = self.peers();
        self.pick(&peers)
    }

    /// Returns a random half of the peers.
    pub fn half_of_peers(&mut self) -> Vec<Slot> {
        let mut peers = self.peers();
        peers.retain(|_| self.percent(50));
        peers
    }

    /// Returns the keys that this replica has of members that were removed before the current epoch.
    pub fn removed_keys(&self) -> Vec<Arc<dyn Signer>> {
        let removed = self.configuration.removed();
        let is_removed = |key: &&Arc<dyn Signer>| removed.values().any(|id| *id == key.public_key().replica_id());
        self.other_keys.iter().filter(is_removed).cloned().collect()
    }

    pub fn sign(&self, ballot: Ballot) -> SignedBallot {
        ballot.sign(self.service, &*self.signer)
    }

    pub fn is_own(&self, signed: &SignedBallot) -> bool {
        signed.signature.signer == self.signer.public_key()
    }

    /// Returns the proposal in a message, if this replica has signed it.
    pub fn own_proposal<'a>(&self, message: &'a Message) -> Option<&'a Proposal> {
        match message {
            Message::Proposal(proposal) if self.is_own(&proposal.signed) => Some(proposal),
            _ => None,
        }
    }

    /// Signs a frame with this replica's key, which no service authorizes.
    pub fn sign_frame(&mut self, admin_sequence: u64, requests: &[Bytes]) -> Frame {
        let frame = Frame::sign(self.service, &*self.signer, self.random.random(), admin_sequence, requests);
        frame.expect("the behaviours sign few and small requests")
    }

    /// Builds a block whose header extends `head`.
    pub fn next_block(&self, body: &Body, change: Option<Change>) -> Option<Block> {
        let parent = &self.head.as_ref()?.block;
        let header = BlockHeader {
            epoch: self.configuration.epoch(),
            view: View::new(parent.view().round + u64::from(parent.view().leader != self.me), self.me),
            height: parent.height().next(),
            parent: parent.hash(),
            log_time: self.wall.max(parent.header().log_time),
            change,
            ..*parent.header()
        };
        Some(Block::new(header, body.to_bytes()))
    }

    /// Returns a signed proposal of a new block.
    pub fn proposal(&self, round: u32, block: Block) -> Message {
        let signed = self.sign(Ballot::vote(block.height(), round, Step::Propose, Some(block.hash())));
        // The decoded body is not part of the encoding.
        Message::Proposal(Box::new(Proposal { signed, block, body: Body::default(), polka: None }))
    }

    /// Sends a peer a proposal and both votes for it.
    pub fn propose(&mut self, to: Slot, round: u32, block: Block) {
        let height = block.height();
        let hash = block.hash();
        self.send(to, &self.proposal(round, block));
        self.send(to, &self.support(height, round, Some(hash)));
    }

    /// Returns a prevote and a precommit for a block.
    pub fn support(&self, height: Height, round: u32, block: Option<Digest>) -> Message {
        let vote = |step| self.sign(Ballot::vote(height, round, step, block));
        Message::Ballots(vec![vote(Step::Prevote), vote(Step::Precommit)])
    }

    pub fn send(&mut self, to: Slot, message: &Message) {
        self.send_other(to, PeerMessage::Byzantine(message.encode()));
    }

    pub fn send_other(&mut self, to: Slot, message: PeerMessage) {
        self.outbox.push(Outgoing::new(to, self.configuration.epoch(), message));
    }

    /// Sends a message after `delay` microseconds, but not before those that were delayed earlier.
    pub fn send_later(&mut self, delay: u64, to: Slot, message: &Message) {
        let epoch = self.configuration.epoch();
        let message = PeerMessage::Byzantine(message.encode());
        self.delayed.push_back((self.now.plus(delay), Outgoing::new(to, epoch, message)));
    }

    pub fn broadcast(&mut self, message: &Message) {
        let encoded = message.encode();
        self.peers().into_iter().for_each(|to| self.send_other(to, PeerMessage::Byzantine(encoded.clone())));
    }

    /// Makes frames pending on the engine, even if a block has included them.
    pub fn inject_frames(&mut self, frames: Vec<Frame>) {
        let message = verify(self.service, &AcceptAll, Message::Frames { head: Height::new(u64::MAX), frames });
        let from = self.random_peer();
        self.injected.push(Event::Verified { from, message: message.expect("every signature is accepted") });
    }
}
