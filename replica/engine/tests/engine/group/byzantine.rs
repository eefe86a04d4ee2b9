//! Runs a group with the Byzantine fault model and real signatures.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use lockstep_bft::{Fault, Message, verify_messages};
use lockstep_engine::{EngineOptions, Event, FrameRefusal, Token};
use lockstep_proof::{
    AdminPin, Ballot, Ed25519, Encoding, Frame, History, PublicKey, Receipt, Request, SecretKey, Signer, Step, verify,
};
use lockstep_types::kv::{KvReply, KvRequest};
use lockstep_types::{Block, Change, Command, Height, Outcome, ServiceId, SessionId, Slot};

use super::{Group, slot};

/// The number of the admin key. Replica `n` has key number `n`.
pub const ADMIN: u32 = 100;

/// What the group has seen of the Byzantine protocol.
#[derive(Default)]
pub struct Observed {
    pub receipts: BTreeMap<Token, Result<Vec<Receipt>, FrameRefusal>>,
    pub faults: Vec<(Slot, Fault)>,
    /// Every ballot that a replica has sent.
    pub ballots: HashMap<(PublicKey, Height, u32, Step), Ballot>,
    /// The last proposed block.
    pub proposed: Option<Block>,
    /// Messages for which this returns true are lost.
    pub drops: Option<fn(&Message) -> bool>,
    verifier: Ed25519,
}

impl Observed {
    /// Verifies a message between two correct replicas, and checks that its signer has signed nothing else for that
    /// step.
    pub fn verify(&mut self, service: ServiceId, from: Slot, bytes: Bytes) -> Option<Event> {
        let message = verify_messages(service, &self.verifier, [bytes]).remove(0).unwrap();
        let ballots = match &*message {
            Message::Proposal(proposal) => {
                self.proposed = Some(proposal.block.clone());
                vec![proposal.signed]
            }
            Message::Ballots(ballots) => ballots.clone(),
            _ => Vec::new(),
        };
        for signed in ballots.into_iter().filter(|signed| signed.signature.signer == signer(from.get()).public_key()) {
            let Ballot { height, round, step, .. } = signed.ballot;
            let first = self.ballots.entry((signed.signature.signer, height, round, step)).or_insert(signed.ballot);
            assert_eq!(*first, signed.ballot, "{from} signed two ballots");
        }
        self.drops.is_none_or(|drops| !drops(&message)).then_some(Event::Verified { from, message })
    }
}

pub fn signer(number: u32) -> Arc<dyn Signer> {
    Arc::new(SecretKey::from_seed([number as u8; 32]))
}

pub fn put() -> KvRequest {
    KvRequest::Put { key: "k".into(), value: vec![7; 256].into() }
}

/// A session and its last sequence number.
pub struct Session {
    pub id: SessionId,
    pub sequence: u64,
}

impl Session {
    pub fn next(&mut self, request: KvRequest) -> Request {
        self.sequence += 1;
        let (session, sequence) = (self.id, self.sequence);
        Request::Command(Command::Execute { session, sequence, acknowledged: sequence - 1, body: request.encode() })
    }
}

impl Group {
    /// Starts four voters. The hosts of three more replicas stay down.
    pub fn byzantine(options: EngineOptions) -> Group {
        let mut group = Group::stopped_byzantine(options);
        (1..=4).for_each(|number| group.up(number));
        group.until_ready(&[1, 2, 3, 4]);
        group
    }

    /// Like [`Self::byzantine`], with all replicas down.
    pub fn stopped_byzantine(options: EngineOptions) -> Group {
        let mut group = Group::stopped(7, options);
        group.genesis.voters = (1..=4).map(|number| signer(number).public_key().replica_id()).collect();
        group.genesis = AdminPin::seal(group.genesis.clone(), &signer(ADMIN).public_key());
        group
    }

    pub fn until_ready(&mut self, replicas: &[u32]) {
        self.until("the replicas are ready", |group| replicas.iter().all(|it| group.status(*it).not_ready.is_none()));
    }

    pub fn history(&self, number: u32) -> History {
        self.hosts[&slot(number)].up.as_ref().unwrap().engine.history().unwrap().clone()
    }

    /// Returns a frame with a new nonce and a new admin sequence number.
    pub fn frame(&mut self, key: u32, requests: &[Request]) -> Frame {
        self.tokens += 1;
        let (nonce, requests) = (u128::from(self.tokens).to_le_bytes(), requests.iter().map(Request::encode));
        Frame::sign(self.genesis.service, &*signer(key), nonce, self.tokens, &requests.collect::<Vec<_>>()).unwrap()
    }

    pub fn submit(&mut self, at: u32, frame: &Frame) -> Token {
        self.tokens += 1;
        let frame = Box::new(verify(self.genesis.service, &self.byzantine.verifier, frame.clone()).unwrap());
        self.deliver(at, Event::Frame { token: Token(self.tokens), frame, deadline: self.now.plus(20_000_000) });
        Token(self.tokens)
    }

    /// Waits for the receipts of a frame, verifies them and returns the outcomes.
    pub fn outcomes(&mut self, at: u32, token: Token) -> Result<Vec<Outcome>, FrameRefusal> {
        self.until("the frame is answered", |group| group.byzantine.receipts.contains_key(&token));
        let (receipts, history) = (self.byzantine.receipts.remove(&token).unwrap()?, self.history(at));
        let proven = receipts.into_iter().flat_map(|receipt| {
            receipt.check(history.configuration(receipt.statement.epoch).unwrap()).unwrap();
            verify(self.genesis.service, &self.byzantine.verifier, receipt).unwrap().into_inner().replies
        });
        Ok(proven.map(|reply| reply.outcome).collect())
    }

    pub fn signed(&mut self, at: u32, key: u32, request: Request) -> Result<Outcome, FrameRefusal> {
        let frame = self.frame(key, &[request]);
        let token = self.submit(at, &frame);
        Ok(self.outcomes(at, token)?.remove(0))
    }

    pub fn open_session(&mut self, at: u32, key: u32) -> Session {
        let nonce = u128::from(self.tokens).to_be_bytes();
        match self.signed(at, key, Request::Command(Command::OpenSession { nonce })) {
            Ok(Outcome::SessionOpened { session }) => Session { id: session, sequence: 0 },
            other => panic!("{other:?}"),
        }
    }

    /// Overwrites the key `k` `count` times, in one block each.
    pub fn signed_puts(&mut self, at: u32, session: &mut Session, count: u32) {
        for _ in 0..count {
            let outcome = self.signed(at, ADMIN, session.next(put()));
            assert!(matches!(outcome, Ok(Outcome::Replied { .. })), "{outcome:?}");
        }
    }

    /// Returns the number of times that `k` has been written.
    pub fn version(&mut self, at: u32) -> u64 {
        let Ok(Outcome::Replied { reply }) =
            self.signed(at, ADMIN, Request::Query(KvRequest::Get { key: "k".into() }.encode()))
        else {
            panic!("the read failed")
        };
        match KvReply::decode(reply).unwrap() {
            KvReply::Found(found) => found.version,
            _ => 0,
        }
    }

    pub fn signed_change(&mut self, at: u32, change: Change) -> Outcome {
        let epoch = self.history(at).newest().epoch();
        self.signed(at, ADMIN, Request::ChangeMembers { change, epoch }).unwrap()
    }

    /// Delivers a message that the test has made up.
    pub fn inject(&mut self, from: u32, to: u32, message: Message) {
        let message = verify_messages(self.genesis.service, &self.byzantine.verifier, [message.encode()]).remove(0);
        self.deliver(to, Event::Verified { from: slot(from), message: message.unwrap() });
    }
}
