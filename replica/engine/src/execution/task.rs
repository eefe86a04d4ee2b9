//! A bounded piece of work for the state machine, which can run on any thread.

use bytes::Bytes;
use lockstep_machine::{Applied, Executor, Frozen, Store, Unavailable};
use lockstep_proof::{Body, Replies};
use lockstep_types::{Block, Digest, LogTime, Outcome, block};

use crate::client::{Answer, Token};
use crate::divergence::KEPT_WRITE_BYTES;

/// A task ends early once the machine has taken this many steps, so that blocks and reads take turns.
const TASK_STEPS: u64 = 20_000_000;
/// A task of reads ends early once its replies have this size.
const REPLY_BYTES: usize = 1 << 20;

/// A read whose read index is applied. It has no query if it is a [barrier](crate::Operation::Barrier).
pub(crate) type ReadyRead = (Token, Option<Bytes>);

/// The executor together with its next work. The host runs it and returns the result in
/// [`Event::Executed`](crate::Event::Executed).
#[derive(Debug)]
pub struct Task {
    pub(super) executor: Box<Executor>,
    pub(super) work: Work,
}

#[derive(Debug)]
pub(crate) enum Work {
    /// Consecutive committed blocks.
    Blocks(Vec<Block>),
    /// Reads, and the time that they see.
    Reads(Vec<ReadyRead>, LogTime),
}

/// The result of a [`Task`], which returns the executor to the engine.
#[derive(Debug)]
pub struct TaskDone {
    pub(super) executor: Box<Executor>,
    pub(super) results: Results,
    /// The reason why the task could not continue, if that is why it ended.
    pub(super) unavailable: Option<Unavailable>,
}

#[derive(Debug)]
pub(crate) enum Results {
    /// The executed prefix of the task's blocks.
    Blocks(Vec<ExecutedBlock>),
    Reads {
        answers: Vec<(Token, Answer)>,
        unanswered: Vec<Token>,
    },
}

/// A block, and what the engine needs to know about the state right after it.
#[derive(Debug)]
pub(crate) struct ExecutedBlock {
    pub block: Block,
    pub applied: Applied,
    pub digest: Digest,
    /// A prefix of the block's encoded writes.
    pub writes: Bytes,
    /// The state, if the block is a snapshot point.
    pub frozen: Option<Box<Frozen>>,
    /// The Merkle tree of the replies, in the Byzantine model.
    pub replies: Option<Box<Replies>>,
}

impl Task {
    /// Runs the state machine. This can take seconds, and needs the stack that the machine requires.
    pub fn run(self) -> TaskDone {
        let Task { mut executor, work } = self;
        let (results, unavailable) = match work {
            Work::Blocks(blocks) => {
                let mut executed = Vec::with_capacity(blocks.len());
                let unavailable = apply(&mut executor, blocks, &mut executed).err();
                (Results::Blocks(executed), unavailable)
            }
            Work::Reads(reads, time) => {
                let (mut answers, mut reads) = (Vec::with_capacity(reads.len()), reads.into_iter());
                let unavailable = answer(&executor, time, &mut reads, &mut answers).err();
                (Results::Reads { answers, unanswered: reads.map(|(token, _)| token).collect() }, unavailable)
            }
        };
        TaskDone { executor, results, unavailable }
    }
}

fn apply(executor: &mut Executor, blocks: Vec<Block>, executed: &mut Vec<ExecutedBlock>) -> Result<(), Unavailable> {
    let mut steps = 0;
    for block in blocks {
        let commands = block::decode_body(&**block.body()).expect("the body was validated when the block was decoded");
        let applied = executor.try_apply(block.header(), block.hash(), &commands)?;
        steps += applied.steps;
        let writes = executor.writes();
        executed.push(ExecutedBlock {
            digest: executor.digest(),
            writes: Bytes::copy_from_slice(&writes[..writes.len().min(KEPT_WRITE_BYTES)]),
            frozen: applied.snapshot_point.then(|| Box::new(executor.freeze())),
            replies: executor.is_byzantine().then(|| {
                let body = Body::from_bytes(block.body()).unwrap_or_default();
                Box::new(Replies::new(&body.frames, &applied.outcomes))
            }),
            applied,
            block,
        });
        if steps >= TASK_STEPS {
            break;
        }
    }
    Ok(())
}

fn answer(
    executor: &Executor,
    time: LogTime,
    reads: &mut std::vec::IntoIter<ReadyRead>,
    answers: &mut Vec<(Token, Answer)>,
) -> Result<(), Unavailable> {
    let (mut reader, mut bytes) = (executor.reader()?.at(time), 0);
    while bytes <= REPLY_BYTES && reader.steps() < TASK_STEPS {
        if reads.len() > 1 && answers.len().is_multiple_of(Store::PREFETCH_BATCH) {
            let upcoming = reads.as_slice().iter().take(Store::PREFETCH_BATCH);
            reader.prefetch(&upcoming.filter_map(|(_, query)| query.as_deref()).collect::<Vec<_>>());
        }
        let Some((token, query)) = reads.next() else { break };
        let answer = match query.map_or(Ok(Bytes::new()), |query| reader.query(&query)) {
            Ok(reply) => {
                bytes += reply.len();
                Answer::Read(reply)
            }
            Err(failure) => {
                bytes += failure.detail.len();
                Answer::Outcome(Outcome::Failed { failure })
            }
        };
        answers.push((token, answer));
    }
    Ok(())
}
