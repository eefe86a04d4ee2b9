//! Test helpers: a log that applies blocks, and a state machine whose replies reveal repeated execution.

use bytes::Bytes;
use lockstep_types::{
    Block, BlockHeader, Command, Digest, Epoch, Failure, FaultModel, FeatureLevel, Genesis, LogTime, Outcome,
    ReplicaId, ServiceId, SessionId, Slot, View, block,
};

use crate::executor::{Applied, Executor};
use crate::machine::{Code, Context, Instance, StateMachine, Unavailable};
use crate::store::Store;
use crate::transaction::Transaction;

/// Returns a single-voter genesis with these session limits.
pub(crate) fn genesis(sessions_max: u32, reply_bytes_max: u64) -> Genesis {
    Genesis {
        service: ServiceId::from_bytes([7; 16]),
        fault_model: FaultModel::Crash,
        voters: vec![ReplicaId::from_bytes([1; 16])],
        machine: "KeyValue".into(),
        sessions_max,
        reply_bytes_max,
        snapshot_bytes: Genesis::SNAPSHOT_BYTES,
    }
}

/// An executor and the blocks that it has applied.
#[derive(Clone, Debug)]
pub(crate) struct Log {
    pub executor: Executor,
    pub blocks: Vec<Block>,
}

impl Log {
    /// Runs [`Journal`] with the default limits.
    pub fn new() -> Self {
        Log::with_limits(Genesis::SESSIONS_MAX, Genesis::REPLY_BYTES_MAX)
    }

    /// Runs [`Journal`] with these session limits.
    pub fn with_limits(sessions_max: u32, reply_bytes_max: u64) -> Self {
        Log::with_genesis(genesis(sessions_max, reply_bytes_max))
    }

    /// Runs [`Journal`] from this genesis.
    pub fn with_genesis(genesis: Genesis) -> Self {
        Log { executor: Executor::with_machine(&genesis, std::sync::Arc::new(Journal)), blocks: Vec::new() }
    }

    /// Applies a block of these commands.
    pub fn block(&mut self, commands: &[Command]) -> Applied {
        self.bytes(&commands.iter().map(Command::encode).collect::<Vec<_>>())
    }

    /// Applies a block with one command and returns its outcome.
    pub fn one(&mut self, command: Command) -> Outcome {
        self.block(&[command]).outcomes.remove(0)
    }

    /// Applies a block of encoded commands, which may be malformed.
    pub fn bytes(&mut self, commands: &[Bytes]) -> Applied {
        let header = BlockHeader {
            service: ServiceId::from_bytes([7; 16]),
            epoch: Epoch::FIRST,
            view: View::new(1, Slot::new(1)),
            height: self.executor.applied().next(),
            parent: self.blocks.last().map_or(Digest::ZERO, Block::hash),
            body: Digest::ZERO,
            log_time: LogTime::from_millis(1000),
            change: None,
        };
        let block = Block::new(header, block::encode_body(commands));
        let applied = feed(&mut self.executor, &block);
        self.blocks.push(block);
        applied
    }

    /// Opens a session in a block of its own.
    pub fn open(&mut self, nonce: u8) -> SessionId {
        match self.one(open(nonce)) {
            Outcome::SessionOpened { session } => session,
            outcome => panic!("expected a session, got {outcome}"),
        }
    }
}

/// Applies an existing block to an executor.
pub(crate) fn feed(executor: &mut Executor, block: &Block) -> Applied {
    let commands = block::decode_body(&**block.body()).expect("a block's body is a list of commands");
    executor.apply(block.header(), block.hash(), &commands)
}

/// Replies to each request with the number of earlier executions, followed by the request. An empty request gets an
/// empty reply.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Journal;

impl StateMachine for Journal {
    fn instantiate(&self, _: Option<&Code>) -> Result<Box<dyn Instance>, Unavailable> {
        Ok(Box::new(Journal))
    }

    fn check(&self, _: &[u8], value: &[u8]) -> Result<(), &'static str> {
        if value.len() == 8 { Ok(()) } else { Err("a count has eight bytes") }
    }

    fn initial_level(&self) -> FeatureLevel {
        FeatureLevel::BASE
    }
}

impl Instance for Journal {
    fn apply(&mut self, _: &Context, request: &[u8], transaction: &mut Transaction) -> Result<Bytes, Failure> {
        Ok(journal(request, transaction.store_mut()))
    }

    fn query(&mut self, _: &Context, _: &[u8], store: &Store) -> Result<Bytes, Failure> {
        Ok(store.get(b"executed").map(|value| value.to_bytes()).unwrap_or_default())
    }
}

/// A machine whose requests run a function.
#[derive(Clone)]
pub(crate) struct FnMachine<F>(pub F);

impl<F> std::fmt::Debug for FnMachine<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FnMachine")
    }
}

impl<F: Fn(&Context, &mut Transaction) -> Bytes + Clone + Send + Sync + 'static> StateMachine for FnMachine<F> {
    fn instantiate(&self, _: Option<&Code>) -> Result<Box<dyn Instance>, Unavailable> {
        Ok(Box::new(self.clone()))
    }
}

impl<F: Fn(&Context, &mut Transaction) -> Bytes> Instance for FnMachine<F> {
    fn apply(&mut self, context: &Context, _: &[u8], transaction: &mut Transaction) -> Result<Bytes, Failure> {
        Ok(self.0(context, transaction))
    }

    fn query(&mut self, _: &Context, _: &[u8], _: &Store) -> Result<Bytes, Failure> {
        Ok(Bytes::new())
    }
}

fn journal(request: &[u8], store: &mut Store) -> Bytes {
    let before = store.put_with(b"executed", |current, out| {
        let before = current.map_or(0, |current| u64::from_le_bytes(current[..].try_into().expect("eight bytes")));
        out.extend_from_slice(&(before + 1).to_le_bytes());
        before
    });
    match request.is_empty() {
        true => Bytes::new(),
        false => journal_reply(before, request),
    }
}

/// Returns the reply of [`Journal`] to `request` after `before` earlier executions.
pub(crate) fn journal_reply(before: u64, request: &[u8]) -> Bytes {
    [&before.to_le_bytes()[..], request].concat().into()
}

pub(crate) fn open(nonce: u8) -> Command {
    Command::OpenSession { nonce: [nonce; 16] }
}

pub(crate) fn close(session: SessionId) -> Command {
    Command::CloseSession { session }
}

pub(crate) fn execute(session: SessionId, sequence: u64, acknowledged: u64, body: &'static str) -> Command {
    Command::Execute { session, sequence, acknowledged, body: Bytes::from_static(body.as_bytes()) }
}

pub(crate) fn resolve(session: SessionId, sequence: u64) -> Command {
    Command::Resolve { session, sequence }
}

pub(crate) fn plain(body: &Bytes) -> Command {
    Command::Plain { body: body.clone() }
}

/// Returns [`journal_reply`] as an outcome.
pub(crate) fn replied(before: u64, request: &str) -> Outcome {
    Outcome::Replied { reply: journal_reply(before, request.as_bytes()) }
}
