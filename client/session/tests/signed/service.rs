//! A Byzantine service without consensus: the real executor, and the keys of all replicas. Each frame gets a block.
//! The tests of `lockstep-client` use it too.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use lockstep_machine::{Code, Context, Executor, Instance, Retention, StateMachine, Store, Transaction, Unavailable};
use lockstep_proof::{
    AdminPin, Ballot, Body, Certificate, Encoding, EpochChange, Frame, History, Receipt, Replies, Request, SecretKey,
    Signature, Signer, Statement, Step,
};
use lockstep_types::{
    Block, BlockHeader, Change, Digest, Epoch, Failure, FaultModel, Genesis, LogTime, ServiceId, Slot, View,
};

/// The seed of the admin key. Replica `n` has the seed `n`.
pub const ADMIN: u8 = 100;
/// The seed of a key that is not authorized at first.
pub const CLIENT: u8 = 101;

pub fn key(seed: u8) -> SecretKey {
    SecretKey::from_seed([seed; 32])
}

/// Replies with the number of executed requests, and emits each request as the topic of an event.
#[derive(Clone, Debug, Default)]
struct Counter(Arc<AtomicU64>);

impl StateMachine for Counter {
    fn instantiate(&self, _: Option<&Code>) -> Result<Box<dyn Instance>, Unavailable> {
        Ok(Box::new(self.clone()))
    }

    /// Keeps about five events.
    fn retention(&self) -> Retention {
        Retention { event_bytes: 1_000, ..Retention::default() }
    }
}

impl Instance for Counter {
    fn apply(&mut self, _: &Context, request: &[u8], transaction: &mut Transaction) -> Result<Bytes, Failure> {
        transaction.emit(String::from_utf8_lossy(request).into_owned(), Vec::new())?;
        Ok((self.0.fetch_add(1, Ordering::Relaxed) + 1).to_string().into())
    }

    fn query(&mut self, _: &Context, _: &[u8], _: &Store) -> Result<Bytes, Failure> {
        Ok(self.0.load(Ordering::Relaxed).to_string().into())
    }
}

pub struct Service {
    pub genesis: Genesis,
    pub executor: Executor,
    pub history: History,
    counter: Counter,
}

impl Service {
    pub fn new() -> Self {
        let genesis = Genesis {
            service: ServiceId::from_bytes([0; 16]),
            fault_model: FaultModel::Byzantine,
            voters: (1..=4).map(|seed| key(seed).public_key().replica_id()).collect(),
            machine: "KeyValue".to_owned(),
            sessions_max: Genesis::SESSIONS_MAX,
            reply_bytes_max: Genesis::REPLY_BYTES_MAX,
            snapshot_bytes: Genesis::SNAPSHOT_BYTES,
        };
        let (genesis, counter) = (AdminPin::seal(genesis, &key(ADMIN).public_key()), Counter::default());
        let executor = Executor::with_machine(&genesis, Arc::new(counter.clone()));
        Service { history: History::new(&genesis), genesis, executor, counter }
    }

    /// Returns the number of writes that the machine has executed.
    pub fn executed(&self) -> u64 {
        self.counter.0.load(Ordering::Relaxed)
    }

    pub fn execute(&mut self, frame: &Frame) -> Vec<Receipt> {
        let (service, configuration) = (self.genesis.service, self.history.newest().clone());
        let (epoch, height) = (configuration.epoch(), self.executor.applied().next());
        let change = frame.membership_change().filter(|(_, of)| *of == epoch).map(|(change, _)| change);
        let (parent, body, log_time) = (Digest::ZERO, Digest::ZERO, LogTime::from_millis(height.get()));
        let header = BlockHeader { service, epoch, view: View::ZERO, height, parent, body, log_time, change };
        let frames = vec![frame.clone()];
        let block = Block::new(header, Body { frames: frames.clone(), snapshot: false }.to_bytes());
        let outcomes = self.executor.apply(block.header(), block.hash(), &[frame.as_bytes()]).outcomes;

        let voters: Vec<u8> = configuration.voters().keys().map(|slot| slot.get() as u8).collect();
        if change.is_some() {
            let ballot = Ballot::vote(height, 0, Step::Precommit, Some(block.hash()));
            let votes = voters.iter().map(|seed| ballot.sign(service, &key(*seed)).signature).collect();
            let certificate = Certificate::assemble(ballot, votes, &configuration).unwrap();
            self.history.extend(&EpochChange { header: *block.header(), certificate }).unwrap();
        }
        let replies = Replies::new(&frames, &outcomes);
        let statement = replies.statement(&block, self.executor.digest());
        replies.receipts(
            0,
            statement,
            &signatures(service, statement, &voters[voters.len() - configuration.quorum()..]),
        )
    }

    /// Executes a request of the admin.
    pub fn admin(&mut self, request: Request) {
        let sequence = self.executor.admin_sequence() + 1;
        self.execute(&Frame::sign(self.genesis.service, &key(ADMIN), [0; 16], sequence, &[request.encode()]).unwrap());
    }

    /// Replaces replica 1 with replica 5, which takes the service to epoch 4.
    pub fn replace_voter(&mut self) {
        self.grow_to(5);
        self.change(Change::Remove { slot: Slot::new(1) });
    }

    /// Adds voters until the last one has this number.
    pub fn grow_to(&mut self, last: u8) {
        for number in self.history.newest().voters().keys().last().unwrap().get() as u8 + 1..=last {
            self.change(Change::AddStandby { replica: key(number).public_key().replica_id() });
            self.change(Change::Promote { slot: Slot::new(number.into()) });
        }
    }

    pub fn change(&mut self, change: Change) {
        self.admin(Request::ChangeMembers { change, epoch: self.history.newest().epoch() });
    }

    /// Returns a page of two changes, so that clients need several.
    pub fn epochs(&self, epoch: Epoch) -> Vec<Bytes> {
        self.history.changes_from(epoch).iter().take(2).map(Encoding::encode).collect()
    }
}

pub fn signatures(service: ServiceId, statement: Statement, seeds: &[u8]) -> Vec<Signature> {
    let mut signatures: Vec<_> = seeds.iter().map(|seed| statement.sign(service, &key(*seed)).signature).collect();
    signatures.sort_by_key(|signature| signature.signer);
    signatures
}
