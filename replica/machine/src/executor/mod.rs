//! The executor, which applies committed blocks to the state machine, the store, the sessions and the execution digest.

#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use lockstep_types::block::HEADER_BYTES_MAX;
use lockstep_types::codec::Writer;
use lockstep_types::limits::REQUEST_BYTES_MAX;
use lockstep_types::{BlockHeader, Command, Digest, Genesis, Height, Invalid, Outcome, SessionId};

use crate::machine::{Context, MachineError, StateMachine, by_name};
use crate::sessions::{Position, Sessions, Verdict};
use crate::snapshot::{Frozen, Head, Origin, RestoreError, Restoring};
use crate::store::Store;

/// The maximum size of one reply: the largest request plus 32 KiB. A cached reply must fit in one snapshot chunk.
pub const REPLY_BYTES_MAX: usize = REQUEST_BYTES_MAX + (32 << 10);

/// The replicated state as of one height. A clone is independent of the original.
///
/// The state depends only on the genesis and the blocks up to that height, whether they were applied here or restored
/// from a snapshot.
#[derive(Clone, Debug)]
pub struct Executor {
    machine: Arc<dyn StateMachine>,
    origin: Origin,
    store: Store,
    sessions: Sessions,
    applied: Height,
    digest: Digest,
    /// The bytes of blocks applied since the last snapshot point. Always below the snapshot interval.
    since_point: u64,
    counters: Counters,
}

/// Totals since the genesis.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counters {
    pub executed: u64,
    pub answered_from_table: u64,
    pub evictions: u64,
}

/// The result of applying a block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The outcome of each command, in order.
    pub outcomes: Vec<Outcome>,
    /// The number of retries and resolves that were answered from the session table without execution.
    pub answered_from_table: u32,
    /// The session and sequence number of each request with a session that was executed, in order.
    pub executed: Vec<(SessionId, u64)>,
    /// The sessions that were evicted after this block.
    pub evicted: Vec<SessionId>,
    /// True if replicas take a snapshot after this block. That is the case if the blocks since the last snapshot point
    /// reach the genesis's `snapshot_bytes`, or if the block contains a [`Command::Snapshot`].
    pub snapshot_point: bool,
}

/// Current sizes and totals since the genesis. They are the same on every replica at a given height.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// The number of open sessions.
    pub sessions: usize,
    /// The total size of the cached replies.
    pub reply_bytes: u64,
    /// The number of keys in the store.
    pub keys: usize,
    /// The total number of requests that the machine has executed.
    pub executed: u64,
    /// The total number of retries and resolves answered from the session table.
    pub answered_from_table: u64,
    /// The total number of evicted sessions.
    pub evictions: u64,
}

impl Executor {
    /// Creates the state before the first block.
    ///
    /// # Errors
    /// This release does not have the genesis's state machine.
    pub fn new(genesis: &Genesis) -> Result<Self, MachineError> {
        Ok(Executor::with_machine(genesis, by_name(&genesis.machine)?))
    }

    /// Creates the state before the first block, with any state machine.
    pub fn with_machine(genesis: &Genesis, machine: Arc<dyn StateMachine>) -> Self {
        Executor {
            machine,
            origin: Origin::from(genesis),
            store: Store::default(),
            sessions: Sessions::new(genesis.sessions_max, genesis.reply_bytes_max),
            applied: Height::ZERO,
            digest: Digest::ZERO,
            since_point: 0,
            counters: Counters::default(),
        }
    }

    /// Restores the state from the chunks of a snapshot. [`Restoring`] accepts them one at a time.
    ///
    /// # Errors
    /// The chunks are not a valid snapshot of this service, or this release does not have its state machine.
    pub fn restore(genesis: &Genesis, chunks: impl IntoIterator<Item = Bytes>) -> Result<Self, RestoreError> {
        let mut restoring = Restoring::new(genesis).map_err(|error| RestoreError { chunk: 0, fault: error.into() })?;
        for chunk in chunks {
            restoring.chunk(chunk)?;
        }
        restoring.finish()
    }

    pub(crate) fn from_parts(machine: Arc<dyn StateMachine>, head: Head, sessions: Sessions, store: Store) -> Self {
        let Head { origin, applied, digest, since_point, counters, sessions: _, keys: _ } = head;
        Executor { machine, origin, store, sessions, applied, digest, since_point, counters }
    }

    /// Captures the current state in constant time, so that a snapshot can be written while execution continues.
    pub fn freeze(&self) -> Frozen {
        let head = Head {
            origin: self.origin.clone(),
            applied: self.applied,
            digest: self.digest,
            since_point: self.since_point,
            counters: self.counters,
            sessions: self.sessions.len() as u64,
            keys: self.store.len() as u64,
        };
        Frozen::new(head, self.sessions.clone(), self.store.entries())
    }

    /// Applies the next committed block. `hash` is the hash of `header`, and `commands` are the commands of its body.
    ///
    /// # Panics
    /// If the block is not the next one, or the state machine violates its contract. Malformed commands do not panic.
    pub fn apply(&mut self, header: &BlockHeader, hash: Digest, commands: &[impl AsRef<[u8]>]) -> Applied {
        assert!(header.height == self.applied.next(), "block {} applied after {}", header.height, self.applied);
        let context = Context {
            height: header.height,
            view: header.view,
            log_time: header.log_time,
            seed: Digest::of_parts(&[b"lockstep seed", hash.as_bytes()]),
        };

        // Filter the commands through the session table.
        let mut batch = Batch::default();
        let verdicts: Vec<Verdict> = (0..)
            .zip(commands)
            .map(|(index, command)| {
                self.filter(Position { height: header.height, index }, command.as_ref(), &mut batch)
            })
            .collect();

        // Execute the remaining requests.
        self.store.begin();
        let replies = self.machine.apply(&context, &batch.requests, &mut self.store);
        assert!(
            replies.len() == batch.requests.len(),
            "machine returned {} replies to {} requests at height {}",
            replies.len(),
            batch.requests.len(),
            header.height
        );
        let largest = replies.iter().map(Bytes::len).max().unwrap_or(0);
        assert!(largest <= REPLY_BYTES_MAX, "machine returned a reply of {largest} bytes at height {}", header.height);
        self.counters.executed += replies.len() as u64;

        // Cache the replies, then evict. Evicting earlier would change how later commands of this block are filtered.
        let executed: Vec<(SessionId, u64)> = batch.owners.iter().flatten().copied().collect();
        let owned = batch.owners.iter().zip(&replies).filter(|(owner, _)| owner.is_some());
        self.sessions.record(&executed, owned.map(|(_, reply)| &**reply));
        let evicted = self.sessions.evict();

        let mut answered_from_table = 0;
        // Copy the replies that duplicates in this block need, before each reply is moved into its own outcome.
        let repeated: Vec<Bytes> =
            verdicts.iter().filter_map(Verdict::batch_index).map(|batch_index| replies[batch_index].clone()).collect();
        let (mut replies, mut repeated) = (replies.into_iter(), repeated.into_iter());
        let outcomes: Vec<Outcome> = verdicts
            .into_iter()
            .map(|verdict| match verdict {
                Verdict::Execute => Outcome::Replied { reply: replies.next().expect("one reply for each request") },
                Verdict::Decided(outcome) => outcome,
                Verdict::Cached(outcome) => {
                    answered_from_table += 1;
                    outcome
                }
                Verdict::DuplicateInBatch(_) => {
                    answered_from_table += 1;
                    Outcome::Replied { reply: repeated.next().expect("one reply for each duplicate") }
                }
            })
            .collect();

        self.counters.answered_from_table += u64::from(answered_from_table);
        self.counters.evictions += evicted.len() as u64;
        self.digest = next_digest(self.digest, hash, self.store.writes(), &outcomes, &evicted);
        self.applied = header.height;
        let snapshot_point = self.count_toward_snapshot(commands, &outcomes);
        Applied { outcomes, answered_from_table, executed, evicted, snapshot_point }
    }

    /// Adds the size of a block to the snapshot interval, and returns true if the block is a snapshot point.
    fn count_toward_snapshot(&mut self, commands: &[impl AsRef<[u8]>], outcomes: &[Outcome]) -> bool {
        let body = 4 + commands.iter().map(|command| 4 + command.as_ref().len()).sum::<usize>();
        let sum = self.since_point.saturating_add((HEADER_BYTES_MAX + body) as u64);
        let requested = outcomes.iter().any(|outcome| matches!(outcome, Outcome::SnapshotPoint { .. }));
        let is_point = requested || sum >= self.origin.snapshot_bytes;
        self.since_point = if is_point { 0 } else { sum };
        is_point
    }

    /// Passes one command through the session table, and adds its request to the batch if it must be executed.
    fn filter<'a>(&mut self, at: Position, command: &'a [u8], batch: &mut Batch<'a>) -> Verdict {
        match Command::decode(command) {
            Ok(Command::OpenSession { nonce }) => Verdict::Decided(self.sessions.open(at, nonce)),
            Ok(Command::CloseSession { session }) => Verdict::Decided(self.sessions.close(at, session)),
            Ok(Command::Execute { session, sequence, acknowledged, body }) => {
                let verdict = self.sessions.execute(at, session, sequence, acknowledged, batch.requests.len());
                if verdict == Verdict::Execute {
                    batch.push(body, Some((session, sequence)));
                }
                verdict
            }
            Ok(Command::Resolve { session, sequence }) => self.sessions.resolve(at, session, sequence),
            Ok(Command::Plain { body }) => {
                batch.push(body, None);
                Verdict::Execute
            }
            Ok(Command::Snapshot) => Verdict::Decided(Outcome::SnapshotPoint { height: at.height }),
            Err(_) => Verdict::Decided(Outcome::Invalid { reason: Invalid::Malformed }),
        }
    }

    /// Serves a read from the state at [`Executor::applied`].
    pub fn query(&self, body: &[u8]) -> Bytes {
        self.machine.query(body, &self.store)
    }

    /// Returns the height of the last applied block.
    pub fn applied(&self) -> Height {
        self.applied
    }

    /// Returns the execution digest, which covers all blocks, writes and outcomes up to [`Executor::applied`]. Replicas
    /// compare it to detect divergence.
    pub fn digest(&self) -> Digest {
        self.digest
    }

    /// Returns the bytes of blocks applied since the last snapshot point, which a restart would have to replay.
    pub fn bytes_since_snapshot_point(&self) -> u64 {
        self.since_point
    }

    /// Returns the encoded writes of the last applied block, for [`first_difference`](crate::first_difference). They
    /// are empty after a restore.
    pub fn writes(&self) -> &[u8] {
        self.store.writes()
    }

    /// Returns the store.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the current sizes and totals.
    pub fn stats(&self) -> Stats {
        Stats {
            sessions: self.sessions.len(),
            reply_bytes: self.sessions.reply_bytes(),
            keys: self.store.len(),
            executed: self.counters.executed,
            answered_from_table: self.counters.answered_from_table,
            evictions: self.counters.evictions,
        }
    }
}

impl fmt::Display for Executor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Executor { applied, digest, sessions, store, .. } = self;
        write!(f, "applied={applied} digest={digest} sessions={} keys={}", sessions.len(), store.len())
    }
}

/// The requests of a block that go to the machine, each with its session and sequence number if it has them.
#[derive(Debug, Default)]
struct Batch<'a> {
    requests: Vec<&'a [u8]>,
    owners: Vec<Option<(SessionId, u64)>>,
}

impl<'a> Batch<'a> {
    fn push(&mut self, request: &'a [u8], owner: Option<(SessionId, u64)>) {
        self.requests.push(request);
        self.owners.push(owner);
    }
}

/// The encoded size of a typical write's outcome, used to preallocate the digest input.
const OUTCOME_BYTES: usize = 18;

/// Computes the next execution digest. Every variable-length part has a length prefix, so that different executions
/// never hash the same bytes.
fn next_digest(previous: Digest, block: Digest, writes: &[u8], outcomes: &[Outcome], evicted: &[SessionId]) -> Digest {
    let mut answers = Writer::with_capacity(8 + OUTCOME_BYTES * outcomes.len());
    answers.u32(count(outcomes));
    for outcome in outcomes {
        answers.nested(|out| outcome.write(out));
    }
    answers.u32(count(evicted));
    for session in evicted {
        answers.height(session.height).u32(session.index);
    }
    let length = (writes.len() as u64).to_le_bytes();
    Digest::of_parts(&[previous.as_bytes(), block.as_bytes(), &length, writes, &answers.finish()])
}

fn count<T>(list: &[T]) -> u32 {
    u32::try_from(list.len()).expect("the list is short")
}
