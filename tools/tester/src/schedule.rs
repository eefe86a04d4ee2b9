//! Divides the entries of a reference run into the blocks and reads of one replica, and adds retries.
//!
//! A schedule keeps the order and the time of all calls, so it cannot change what a deterministic machine computes.

use bytes::Bytes;
use lockstep_machine::{BLOCK_OUTPUT_BYTES_MAX, BLOCK_STEPS_MAX};
use lockstep_types::limits::{BLOCK_BYTES_MAX, BLOCK_COMMANDS_MAX, SESSION_WINDOW};
use lockstep_types::{Caller, Command, SessionId};
use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;

use crate::probe::Request;
use crate::reference::{Entry, Input, tick};

/// The number of calls that a block may have. Each may have one retry in its own block and one in the next.
const BLOCK_CALLS_MAX: usize = BLOCK_COMMANDS_MAX / 4;
/// The size of the requests after which a block ends.
const BLOCK_REQUEST_BYTES: usize = BLOCK_BYTES_MAX / 16;
/// The same for its writes, events and replies. It leaves room for retries, so that no command fails as busy.
const BLOCK_OUTPUT_BYTES: usize = BLOCK_OUTPUT_BYTES_MAX / 8;

/// How a replica receives its work.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Style {
    /// The probability that a block ends after a request.
    pub cut: f64,
    /// The probability that a query reaches this replica. A query ends a block, because it must see all earlier writes.
    pub query: f64,
}

/// A step of a schedule. The numbers are positions among the entries of the reference run.
#[derive(Debug)]
pub(crate) enum Step {
    Block(PlannedBlock),
    /// Queries that share an instance.
    Read(Vec<(usize, Request)>),
}

/// The commands of one block, and what they stand for.
#[derive(Debug, Default)]
pub(crate) struct PlannedBlock {
    /// The milliseconds that pass before the block.
    pub wait: u64,
    /// The encoded commands.
    pub commands: Vec<Bytes>,
    /// The entries that the block executes.
    pub entries: Vec<usize>,
    /// The position of each command that is a retry, and its entry.
    pub retries: Vec<(usize, usize)>,
    request_bytes: usize,
    output_bytes: usize,
    steps: u64,
}

impl PlannedBlock {
    fn is_full(&self) -> bool {
        self.entries.len() >= BLOCK_CALLS_MAX
            || self.request_bytes >= BLOCK_REQUEST_BYTES
            || self.output_bytes >= BLOCK_OUTPUT_BYTES
            || self.steps >= BLOCK_STEPS_MAX
    }

    fn retry(&mut self, entry: usize, command: Bytes) {
        self.retries.push((self.commands.len(), entry));
        self.commands.push(command);
    }
}

struct Scheduler<'a> {
    random: &'a mut Xoshiro256PlusPlus,
    steps: Vec<Step>,
    block: PlannedBlock,
    /// The requests of the open block that the client sends again in the next one.
    unanswered: Vec<(usize, Bytes)>,
    session: SessionId,
    /// The only caller that may use the session.
    owner: &'a Caller,
    /// The last sequence number of the session.
    sequence: u64,
    /// The last sequence number before the open block.
    sequence_before: u64,
    /// The last sequence number that no retry will repeat.
    acknowledged: u64,
}

/// Returns a schedule for a replica on which `owner` has opened `session`.
pub(crate) fn schedule(
    entries: &[Entry<'_>],
    style: Style,
    session: SessionId,
    owner: &Caller,
    random: &mut Xoshiro256PlusPlus,
) -> Vec<Step> {
    let mut scheduler = Scheduler {
        random,
        steps: Vec::new(),
        block: PlannedBlock::default(),
        unanswered: Vec::new(),
        session,
        owner,
        sequence: 0,
        sequence_before: 0,
        acknowledged: 0,
    };
    for (index, entry) in entries.iter().enumerate() {
        scheduler.add(index, entry, style);
    }
    scheduler.drain();
    scheduler.steps
}

impl Scheduler<'_> {
    fn add(&mut self, index: usize, entry: &Entry<'_>, style: Style) {
        match &entry.input {
            Input::Query(query) => {
                if self.random.random_bool(style.query) {
                    self.add_query(index, query);
                }
                return;
            }
            Input::Tick(milliseconds) => {
                // A tick must be first in its block, and a long wait would make an idempotency key expire.
                self.drain();
                self.block.wait = *milliseconds;
                self.block.commands.push(tick(*milliseconds));
            }
            Input::Activate(command) => self.add_first_attempt(command.encode()),
            Input::Request(request) => self.add_request(index, request.clone()),
            Input::Answer(command) => {
                self.block.request_bytes += command.len();
                self.block.commands.push(command.clone());
            }
        }
        self.block.entries.push(index);
        self.block.output_bytes += entry.calls.iter().map(|call| call.bytes).sum::<usize>();
        self.block.steps += entry.calls.iter().map(|call| call.steps).sum::<u64>();
        if self.block.is_full() || self.random.random_bool(style.cut) {
            self.end_block();
        }
    }

    fn add_query(&mut self, index: usize, query: &Request) {
        if !self.block.entries.is_empty() {
            self.end_block();
        }
        // The repetition shows whether a query leaves something behind, even if no other query follows it.
        let twice = [(index, query.clone()), (index, query.clone())];
        match self.steps.last_mut() {
            Some(Step::Read(queries)) if queries.len() < BLOCK_CALLS_MAX => queries.extend(twice),
            _ => self.steps.push(Step::Read(twice.into())),
        }
    }

    /// Sends a request in the session, with an idempotency key, or plainly. The first two may also get a retry.
    fn add_request(&mut self, index: usize, Request { caller, body }: Request) {
        // A large request has no room for a retry in a block.
        let is_small = body.len() < BLOCK_REQUEST_BYTES;
        self.block.request_bytes += body.len();
        let fits_session = caller == *self.owner && self.sequence < self.acknowledged + SESSION_WINDOW;
        let command = match self.random.random_range(0..3) {
            0 if is_small && fits_session => {
                self.sequence += 1;
                let Scheduler { session, sequence, acknowledged, .. } = *self;
                Command::Execute { session, sequence, acknowledged, body }
            }
            1 if is_small => Command::Idempotent { key: index.to_string().into(), body },
            _ => return self.add_first_attempt(caller.wrap(Command::Plain { body }.encode())),
        };
        let command = caller.wrap(command.encode());
        self.add_first_attempt(command.clone());
        // The retry comes in the same block, in the next one, or not at all.
        match self.random.random_range(0..4) {
            0 => self.block.retry(index, command),
            1 => self.unanswered.push((index, command)),
            _ => {}
        }
    }

    fn add_first_attempt(&mut self, command: Bytes) {
        self.block.commands.push(command);
    }

    /// Ends the open block, and starts the next one with the retries of its requests.
    fn end_block(&mut self) {
        let block = std::mem::take(&mut self.block);
        if !block.commands.is_empty() {
            self.steps.push(Step::Block(block));
        }
        // The next block can still repeat requests of this one, so only the earlier ones are acknowledged.
        self.acknowledged = self.sequence_before;
        self.sequence_before = self.sequence;
        for (entry, command) in self.unanswered.drain(..) {
            self.block.retry(entry, command);
        }
    }

    /// Ends blocks until no retry is left.
    fn drain(&mut self) {
        while !self.block.commands.is_empty() {
            self.end_block();
        }
    }
}
