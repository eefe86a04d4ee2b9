//! A bounded piece of work for the state machine, which can run on any thread.

use bytes::Bytes;
use lockstep_machine::reads::Changed;
use lockstep_machine::{Applied, Executor, Frozen, QueryState, ReadFault, Store, Unavailable, try_reading};
use lockstep_proof::{Body, Replies};
use lockstep_types::{Block, Caller, Digest, LogTime, Outcome, block};

use super::look_ahead;
use super::reading::Batch;
use crate::client::{Answer, Operation};
use crate::divergence::KEPT_WRITE_BYTES;

/// A task ends early once the machine has taken this many steps, because its first result waits for its last.
const TASK_STEPS: u64 = 20_000_000;
/// A task of reads ends early once its replies have this size.
const REPLY_BYTES: usize = 1 << 20;

/// Work for the state machine. The host runs it and returns the result in
/// [`Event::Executed`](crate::Event::Executed).
#[derive(Debug)]
pub struct Task(pub(super) Work);

#[derive(Debug)]
pub(super) enum Work {
    /// Consecutive committed blocks. An inline task ends before a slow one.
    Blocks { executor: Box<Executor>, blocks: Vec<Block>, is_inline: bool, has_threads: bool },
    /// Reads, and the time that they see.
    Reads { state: Box<QueryState>, reads: Batch, time: LogTime },
}

/// The result of a [`Task`].
#[derive(Debug)]
pub struct TaskDone {
    pub(super) results: Results,
    pub(super) obstacle: Option<Obstacle>,
}

#[derive(Debug)]
pub(super) enum Results {
    /// The executor, and the executed prefix of the task's blocks. A state that has spilled comes with its summary,
    /// which the consensus thread would have to read from the disk.
    Blocks(Box<Executor>, Vec<ExecutedBlock>, Option<Box<super::Summary>>),
    Reads(Batch),
}

/// The reason why a task could not continue.
#[derive(Debug)]
pub(super) enum Obstacle {
    Unavailable(Unavailable),
    SlowBlock,
    /// A file has failed in the middle of a block, so the executor is of no use.
    Unreadable(ReadFault),
}

/// A block, and what the engine needs to know about the state right after it.
#[derive(Debug)]
pub(crate) struct ExecutedBlock {
    pub block: Block,
    pub applied: Applied,
    pub digest: Digest,
    /// A prefix of the block's encoded writes.
    pub writes: Bytes,
    pub changed: Changed,
    /// The state, if the block is a snapshot point.
    pub frozen: Option<Box<Frozen>>,
    /// The Merkle tree of the replies, in the Byzantine model.
    pub replies: Option<Box<Replies>>,
}

impl Task {
    /// Runs the state machine. This can take seconds, and needs the stack that the machine requires.
    pub fn run(self) -> TaskDone {
        match self.0 {
            Work::Blocks { mut executor, blocks, is_inline, has_threads } => {
                let mut executed = Vec::with_capacity(blocks.len());
                let applied = try_reading(|| apply(&mut executor, blocks, is_inline, has_threads, &mut executed));
                let obstacle = match applied {
                    Ok(Ok(())) => None,
                    Ok(Err(obstacle)) => Some(obstacle),
                    Err(fault) => Some(Obstacle::Unreadable(fault)),
                };
                let is_lost = matches!(obstacle, Some(Obstacle::Unreadable(_)));
                let needs_summary = executor.has_spilled() && !is_lost;
                let summary = if needs_summary { Some(Box::new(super::Summary::of(&executor))) } else { None };
                TaskDone { results: Results::Blocks(executor, executed, summary), obstacle }
            }
            Work::Reads { state, reads, time } => {
                let obstacle = match try_reading(|| answer(*state, time, &reads)) {
                    Ok(Ok(())) => None,
                    Ok(Err(unavailable)) => Some(Obstacle::Unavailable(unavailable)),
                    // Reads change nothing, so a file that fails does not cost the state here.
                    Err(fault) => Some(Obstacle::Unavailable(fault.into())),
                };
                TaskDone { results: Results::Reads(reads), obstacle }
            }
        }
    }
}

/// Applies `blocks` in order and adds them to `executed`, until the task has taken its steps or meets an obstacle.
fn apply(
    executor: &mut Executor,
    blocks: Vec<Block>,
    is_inline: bool,
    has_threads: bool,
    executed: &mut Vec<ExecutedBlock>,
) -> Result<(), Obstacle> {
    let mut steps = 0;
    let mut prepared = 0;
    let mut blocks = blocks.into_iter();
    while !blocks.as_slice().is_empty() {
        if prepared == 0 {
            prepared = look_ahead::prepare(executor, blocks.as_slice(), has_threads);
        }
        let block = blocks.next().expect("a block is left");
        prepared -= 1;

        let commands = block::decode_body(&**block.body()).expect("the body was validated when the block was decoded");
        if is_inline && executor.is_slow(&commands) {
            return Err(Obstacle::SlowBlock);
        }
        let before = executor.context();
        let applied = executor.try_apply(block.header(), block.hash(), &commands).map_err(Obstacle::Unavailable)?;
        steps += applied.steps;

        let digest = executor.digest();
        let all_writes = executor.writes();
        let kept_bytes = all_writes.len().min(KEPT_WRITE_BYTES);
        let writes = Bytes::copy_from_slice(&all_writes[..kept_bytes]);
        let changed = executor.changed_since(&before);
        let frozen = if applied.snapshot_point { Some(Box::new(executor.freeze())) } else { None };
        let replies = if executor.is_byzantine() { Some(reply_tree(&block, &applied)) } else { None };
        executed.push(ExecutedBlock { block, applied, digest, writes, changed, frozen, replies });
        if steps >= TASK_STEPS {
            break;
        }
    }
    Ok(())
}

/// Builds the Merkle tree of the replies to the frames of a Byzantine block.
fn reply_tree(block: &Block, applied: &Applied) -> Box<Replies> {
    let body = Body::from_bytes(block.body()).unwrap_or_default();
    let replies = Replies::new(&body.frames, &applied.outcomes);
    Box::new(replies.with_recalled(applied.recalled.clone()))
}

/// Answers the waiting reads one by one, until none is left or the task has reached a limit.
fn answer(state: QueryState, time: LogTime, reads: &Batch) -> Result<(), Unavailable> {
    let mut reader = state.reader()?.at(time);
    let mut bytes = 0;
    let mut progress = reads.lock();
    while bytes <= REPLY_BYTES && reader.steps() < TASK_STEPS {
        if progress.waiting.len() > 1 && progress.started.is_multiple_of(Store::PREFETCH_BATCH) {
            let upcoming = progress.waiting.iter().take(Store::PREFETCH_BATCH);
            let queries: Vec<_> = upcoming.filter_map(|(_, read)| read.query()).collect();
            reader.prefetch(&queries);
        }
        let Some((token, read)) = progress.waiting.pop_front() else { break };
        progress.started += 1;
        // The engine must be able to take answers and waiting reads while a slow query runs.
        drop(progress);

        let caller = match &read {
            Operation::ReadAs(read) | Operation::Trace(read) => &read.0,
            _ => &Caller::ANONYMOUS,
        };
        reader.set_caller(caller);
        let result = try_reading(|| match &read {
            Operation::Inspect(inspection) => reader.inspect(inspection),
            Operation::Trace(read) => Ok(reader.trace(&read.1).encode()),
            read => match read.query() {
                Some(query) => reader.query(query),
                // A barrier only waits for its read index.
                None => Ok(Bytes::new()),
            },
        });
        let result = match result {
            Ok(result) => result,
            Err(fault) => {
                // The engine takes the waiting reads back at the end of the task, and queues them again.
                reads.lock().waiting.push_front((token, read));
                return Err(fault.into());
            }
        };

        let answer = match result {
            Ok(reply) => {
                bytes += reply.len();
                Answer::Read(reply)
            }
            Err(failure) => {
                bytes += failure.detail.len();
                Answer::Outcome(Outcome::Failed { failure })
            }
        };
        progress = reads.lock();
        progress.answered.push((token, answer));
    }
    Ok(())
}
