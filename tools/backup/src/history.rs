//! Executes a service's past blocks again for a tool that watches them, from a store or from the running replicas.
//!
//! It only reads. It takes no snapshot, asks no replica to keep blocks, and marks no damage in the store.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;

use futures::TryStreamExt;
use lockstep_client::SnapshotReader;
use lockstep_engine::snapshot_files::manifest::Manifest;
use lockstep_machine::{Executor, StateMachine};
use lockstep_types::{BlockRef, Genesis, Height, LogTime};

use crate::load::{Loader, execute, restoring};
use crate::snapshot::{self, Wanted};
use crate::tail::{Next, Position, Tail};
use crate::{BackupError, Loaded, Plan, Progress, Store, Survey, scratch};

/// Gets the first state and the one after each block, with the time of that block.
pub type Visitor<'a> = &'a mut dyn FnMut(&Executor, LogTime) -> ControlFlow<()>;

/// Where past blocks come from.
#[non_exhaustive]
pub enum History {
    /// A backup and the archived blocks after it.
    Stored(Store, Box<Plan>),
    /// All that the replicas retain, up to a time.
    Retained(Box<Survey>, LogTime),
}

impl History {
    /// Returns the genesis of the service.
    pub fn genesis(&self) -> &Genesis {
        match self {
            History::Stored(_, plan) => &plan.backup.genesis,
            History::Retained(survey, _) => &survey.genesis,
        }
    }

    /// Executes the blocks on `machine` until they end or `visit` breaks. Call it
    /// [on a large stack](crate::on_large_stack).
    ///
    /// # Errors
    /// The store or the replicas fail, or what they deliver is damaged.
    pub async fn replay(
        &self,
        machine: Arc<dyn StateMachine>,
        progress: &Progress,
        visit: Visitor<'_>,
    ) -> Result<Loaded, BackupError> {
        match self {
            History::Stored(store, plan) => {
                Loader { store, plan, progress, marks_damage: false }.run(machine, visit).await
            }
            History::Retained(survey, until) => replay_retained(survey, *until, machine, progress, visit).await,
        }
    }
}

/// Executes the blocks that the replicas retain, from the genesis or else from a snapshot that their logs continue.
async fn replay_retained(
    survey: &Survey,
    until: LogTime,
    machine: Arc<dyn StateMachine>,
    progress: &Progress,
    visit: Visitor<'_>,
) -> Result<Loaded, BackupError> {
    let genesis = &survey.genesis;
    let mut tail = Tail::new(survey);
    let mut position =
        Position { service: genesis.service, block: BlockRef::GENESIS, configuration: genesis.configuration() };
    let mut next = tail.next(&mut position).await?;
    let mut snapshot = None;
    // The log reaches back to the oldest snapshot, unless the disks are tight or the voters' oldest ones differ.
    for wanted in [Wanted::Oldest, Wanted::Newest] {
        if !matches!(next, Next::Gap) {
            break;
        }
        let (manifest, reader) = match snapshot::open(survey, wanted, Height::ZERO, &BTreeMap::new()).await {
            Err(_) if wanted == Wanted::Oldest => continue,
            opened => opened?,
        };
        position = Position { block: manifest.block, configuration: manifest.configuration.clone(), ..position };
        next = tail.next(&mut position).await?;
        snapshot = Some((manifest, reader));
    }

    let mut loaded = match snapshot {
        Some((manifest, reader)) => read_snapshot(genesis, &manifest, reader, machine, progress).await?,
        None => Loaded {
            state: Executor::with_machine(genesis, machine).with_scratch(&scratch()),
            time: LogTime::default(),
        },
    };
    if visit(&loaded.state, loaded.time).is_break() {
        return Ok(loaded);
    }

    let first = loaded.state.applied();
    // A busy service always has further blocks, so the replay ends with those that it had at the start.
    let last = survey.committed_max();
    loop {
        let (blocks, has_more) = match next {
            Next::Blocks(blocks, has_more) => (blocks, has_more),
            Next::End => return Ok(loaded),
            Next::Gap => return Err(compacted(loaded.state.applied().next())),
        };
        for (block, _) in &blocks {
            if block.header().log_time > until {
                return Ok(loaded);
            }
            execute(&mut loaded.state, block)?;
            loaded.time = block.header().log_time;
            if visit(&loaded.state, loaded.time).is_break() {
                return Ok(loaded);
            }
        }
        let applied = loaded.state.applied();
        let is_done = match last {
            Some(last) => applied >= last,
            None => !has_more,
        };
        if is_done {
            return Ok(loaded);
        }
        progress.report("executing blocks", applied.above(first), last.map_or(0, |last| last.above(first)));
        next = tail.next(&mut position).await?;
    }
}

async fn read_snapshot(
    genesis: &Genesis,
    manifest: &Manifest,
    reader: SnapshotReader,
    machine: Arc<dyn StateMachine>,
    progress: &Progress,
) -> Result<Loaded, BackupError> {
    let failed = |cause: String| BackupError::Unavailable(format!("failed to read the snapshot: {cause}"));
    let mut restoring = restoring(genesis, machine, manifest);
    let mut done = 0;
    let mut chunks = pin!(reader.chunks(manifest.chunks.iter().map(|chunk| chunk.digest).collect()));
    while let Some((_, chunk)) = chunks.try_next().await.map_err(|error| failed(error.to_string()))? {
        restoring.chunk(chunk).map_err(|error| failed(error.to_string()))?;
        done += 1;
        progress.report("reading chunks", done, manifest.chunks.len() as u64);
    }
    let state = restoring.finish().map_err(|error| failed(error.to_string()))?;
    Ok(Loaded { state, time: manifest.log_time })
}

fn compacted(height: Height) -> BackupError {
    BackupError::Unavailable(format!(
        "the replicas have compacted block {height} during the replay; try again, raise spec.snapshots.retainLogBytes, \
         or replay a backup with --store"
    ))
}
