//! Rebuilds a state from a backup and from archived blocks, and verifies backups that way.
//!
//! `backup verify` marks a corrupt chunk and does not delete it. The fault may lie in the read, and deleting would then
//! damage good backups.

use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use lockstep_engine::snapshot_files::manifest::{Chunk, Manifest};
use lockstep_machine::{
    ChunkSizes, Code, Executor, Instance, MachineError, MachineKind, RestoreError, Restoring, StateMachine,
    Unavailable, by_name,
};
use lockstep_types::block::decode_body;
use lockstep_types::{Block, Digest, Genesis, LogTime};
use lockstep_wasm::{Compiler, Options, STACK_BYTES, WasmMachine};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::format::{ARCHIVE, CHUNKS, DAMAGED};
use crate::history::Visitor;
use crate::segment::{Segment, SegmentName};
use crate::store::CONCURRENCY;
use crate::upload::mark;
use crate::{Backup, BackupError, Plan, Progress, Store, scratch};

/// A state that was rebuilt from a store.
#[non_exhaustive]
pub struct Loaded {
    /// The state.
    pub state: Executor,
    /// The time of its last block.
    pub time: LogTime,
}

/// Loads the backup of a plan, checks it against the agreed manifest, and executes the plan's archived blocks.
///
/// A program that loads WebAssembly services must call [`lockstep_wasm::run_compiler_if_requested`] at its start.
///
/// # Errors
/// The store fails, or an object is missing, corrupt or of a newer format. Corrupt chunks are marked in the store, so
/// that the next backup does not reuse them.
pub async fn load(store: &Store, plan: &Plan, progress: &Progress) -> Result<Loaded, BackupError> {
    let store = store.clone();
    let plan = plan.clone();
    let progress = progress.clone();
    let loading = on_large_stack(async move || {
        let loader = Loader { store: &store, plan: &plan, progress: &progress, marks_damage: true };
        let machine = machine_of(&plan.backup.genesis)?;
        loader.run(machine, &mut |_, _| ControlFlow::Continue(())).await
    });
    let loaded = loading.await??;
    if loaded.state.import_state().is_running() {
        let height = loaded.state.applied();
        return Err(BackupError::Selection(format!("the service was still being restored at height {height}")));
    }
    Ok(loaded)
}

/// Runs work that executes blocks on a thread of its own. It blocks on the processor, and WebAssembly needs a large
/// stack.
///
/// # Errors
/// The thread did not start, or it panicked.
pub async fn on_large_stack<T: Send + 'static>(
    work: impl AsyncFnOnce() -> T + Send + 'static,
) -> Result<T, BackupError> {
    let (sender, result) = oneshot::channel();
    let runtime = Handle::current();
    let thread = std::thread::Builder::new().name("load".to_owned()).stack_size(STACK_BYTES);
    let started = thread.spawn(move || drop(sender.send(runtime.block_on(work()))));
    started.map_err(|error| BackupError::Execution(format!("failed to start a thread: {error}")))?;
    result.await.map_err(|_| BackupError::Execution("the thread that rebuilds the state panicked".to_owned()))
}

/// The execution of one plan.
#[derive(Clone, Copy)]
pub(crate) struct Loader<'a> {
    pub store: &'a Store,
    pub plan: &'a Plan,
    pub progress: &'a Progress,
    /// Whether to record in the store which objects are corrupt.
    pub marks_damage: bool,
}

impl Loader<'_> {
    pub async fn run(self, machine: Arc<dyn StateMachine>, visit: Visitor<'_>) -> Result<Loaded, BackupError> {
        let mut state = read_snapshot(self, machine).await?;
        self.progress.report("checking the state", 0, 0);
        check(&state, &self.plan.backup)?;
        let time = replay(self, &mut state, visit).await?;
        Ok(Loaded { state, time })
    }
}

pub(crate) fn restoring(genesis: &Genesis, machine: Arc<dyn StateMachine>, manifest: &Manifest) -> Restoring {
    Restoring::with_machine(genesis, machine, ChunkSizes::default()).with_scratch(&scratch(), manifest.bytes())
}

/// Builds the state of the plan's backup from its chunks.
async fn read_snapshot(loader: Loader<'_>, machine: Arc<dyn StateMachine>) -> Result<Executor, BackupError> {
    let Loader { store, plan: Plan { backup, .. }, progress, marks_damage } = loader;
    let invalid = |error: RestoreError| match error.newer_version() {
        Some((found, known)) => BackupError::Newer { object: format!("backup {}", backup.name), found, known },
        None => damaged(backup, error.to_string()),
    };
    let mut restoring = restoring(&backup.genesis, machine, &backup.manifest);
    let folder = store.folder(backup.service(), CHUNKS);
    let listed = &backup.manifest.chunks;
    let get = |digest: Digest| {
        let folder = folder.clone();
        async move { folder.get(&digest.to_hex()).await.map(|bytes| (digest, bytes)) }
    };
    let digests: Vec<Digest> = listed.iter().map(|chunk| chunk.digest).collect();
    let mut chunks = stream::iter(digests).map(get).buffered(CONCURRENCY);

    let mut missing = Vec::new();
    let mut corrupt = Vec::new();
    let mut done = 0;
    // The loop continues after a bad chunk, so that one backup can replace all of them.
    while let Some((digest, bytes)) = chunks.try_next().await? {
        match bytes {
            None => missing.push(digest),
            Some(bytes) if Digest::of(&bytes) != digest => corrupt.push(digest),
            Some(bytes) if missing.is_empty() && corrupt.is_empty() => restoring.chunk(bytes).map_err(invalid)?,
            Some(_) => {}
        }
        done += 1;
        progress.report("reading chunks", done, listed.len() as u64);
    }
    let Some(first_bad) = corrupt.first().or(missing.first()) else { return restoring.finish().map_err(invalid) };

    let to_mark: &[Digest] = if marks_damage { &corrupt } else { &[] };
    let remedy = match mark(store, backup, to_mark).await {
        Ok(()) if !marks_damage => "run `lockstep backup verify`, so that the next backup replaces them".to_owned(),
        Ok(()) => "the next backup uploads them again if the service still has them".to_owned(),
        Err(error) => format!("delete the corrupt chunks, or later backups will reuse them ({error})"),
    };
    let counts = format!("{} missing and {} corrupt of {} chunks", missing.len(), corrupt.len(), listed.len());
    let example = folder.locate(&first_bad.to_hex());
    Err(damaged(backup, format!("{counts}, such as {example}; {remedy}")))
}

/// Takes a snapshot of the restored state, and compares its manifest with the one on which the replicas agreed.
fn check(state: &Executor, backup: &Backup) -> Result<(), BackupError> {
    let chunks = state.freeze().chunks(ChunkSizes::default()).map(|bytes| Chunk::of(&bytes)).collect();
    let manifest = Manifest { digest: state.digest(), chunks, ..backup.manifest.clone() };
    let restored = manifest.reference().manifest;
    if restored == backup.digest() && state.applied() == backup.height() {
        return Ok(());
    }
    let restored = restored.to_hex();
    let agreed = backup.digest().to_hex();
    Err(damaged(backup, format!("the restored state has the digest {restored}, but the replicas agreed on {agreed}")))
}

fn damaged(backup: &Backup, cause: String) -> BackupError {
    BackupError::Damaged { object: format!("backup {}", backup.name), cause }
}

/// Executes the archived blocks up to the plan's limit, and returns the time of the last one.
async fn replay(loader: Loader<'_>, state: &mut Executor, visit: Visitor<'_>) -> Result<LogTime, BackupError> {
    let Loader { store, plan, progress, .. } = loader;
    let service = plan.backup.service();
    let first = plan.backup.height();
    let (last, until) = plan.limit;
    let mut parent = plan.backup.manifest.block.hash;
    let mut time = plan.backup.time;
    if visit(state, time).is_break() {
        return Ok(time);
    }

    let read = |name| async move { (name, read_segment(loader, name).await) };
    let mut segments = pin!(stream::iter(plan.segments.clone()).map(read).buffered(CONCURRENCY));
    while let Some((name, segment)) = segments.next().await {
        let segment = segment?;
        // A segment may begin below the backup, or overlap the one before it.
        let already_applied = state.applied().above(name.after) as usize;
        for block in segment.blocks.iter().skip(already_applied) {
            if block.height() > last || segment.time_of(block) > until {
                return Ok(time);
            }
            if block.header().parent != parent || block.height() != state.applied().next() {
                let object = store.folder(service, ARCHIVE).locate(&name.to_string());
                let cause = format!("block {} does not continue the blocks before it", block.height());
                return Err(BackupError::Damaged { object, cause });
            }
            execute(state, block)?;
            compare(plan, state, block)?;
            parent = block.hash();
            time = time.max(segment.time_of(block));
            if visit(state, block.header().log_time).is_break() {
                return Ok(time);
            }
        }
        // The next segment starts after this time, and it need not be readable.
        if name.until >= until {
            break;
        }
        progress.report("executing blocks", state.applied().above(first), last.above(first));
    }
    Ok(time)
}

/// Reads a segment, and updates its mark, so that listings and the archiver know whether it is corrupt.
async fn read_segment(loader: Loader<'_>, name: SegmentName) -> Result<Segment, BackupError> {
    let Loader { store, plan, marks_damage, .. } = loader;
    let service = plan.backup.service();
    let segment = Segment::read(store, service, name).await;
    if !marks_damage {
        return segment;
    }

    let file = name.to_string();
    let marks = store.folder(service, DAMAGED);
    let marked = match &segment {
        Err(BackupError::Damaged { .. }) => marks.put(&file, Bytes::new()).await,
        Ok(_) if plan.marked.contains(&name) => marks.delete(&[file]).await,
        _ => Ok(()),
    };
    if let Err(error) = marked {
        tracing::debug!(%error, "failed to update the mark of a segment");
    }
    segment
}

/// Compares the state after `block` with the backups of that height.
fn compare(plan: &Plan, state: &Executor, block: &Block) -> Result<(), BackupError> {
    let mut checkpoints = plan.checkpoints.iter().filter(|(last, _)| last.height == block.height());
    if checkpoints.all(|(last, digest)| last.hash == block.hash() && *digest == state.digest()) {
        return Ok(());
    }
    Err(BackupError::Execution(format!(
        "the archive leads from backup {} to another state than that of the backup at height {}",
        plan.backup.name,
        block.height()
    )))
}

pub(crate) fn execute(state: &mut Executor, block: &Block) -> Result<(), BackupError> {
    let failed = |cause: String| BackupError::Execution(format!("failed to execute block {}: {cause}", block.height()));
    let commands = decode_body(&**block.body()).map_err(|error| failed(error.to_string()))?;
    state.try_apply(block.header(), block.hash(), &commands).map(drop).map_err(|error| failed(error.to_string()))
}

/// Returns the state machine of a service, for execution outside a replica.
///
/// # Errors
/// This release does not have the machine.
pub fn machine_of(genesis: &Genesis) -> Result<Arc<dyn StateMachine>, BackupError> {
    let unknown = |error: MachineError| BackupError::Execution(error.to_string());
    Ok(match genesis.machine.parse().map_err(unknown)? {
        MachineKind::KeyValue | MachineKind::KeyValueWithFaults => by_name(&genesis.machine).map_err(unknown)?,
        MachineKind::Etcd => Arc::new(lockstep_etcd::Etcd),
        // The replicas have logged the guest's lines before.
        MachineKind::Wasm => wasm_machine(Options::default().without_log()),
    })
}

/// Returns a machine that runs a user's code outside a replica.
pub fn wasm_machine(options: Options) -> Arc<dyn StateMachine> {
    Arc::new(WaitingMachine(WasmMachine::new(options.with_compiler(Compiler::ChildProcess))))
}

/// Waits for the compiler. A replica has other work to do meanwhile, but a replay does not.
#[derive(Debug)]
struct WaitingMachine(WasmMachine);

impl StateMachine for WaitingMachine {
    fn instantiate(&self, code: Option<&Code>) -> Result<Box<dyn Instance>, Unavailable> {
        if let Some(code) = code {
            self.0.load(code)?;
        }
        self.0.instantiate(code)
    }

    fn runs_code(&self) -> bool {
        true
    }
}
