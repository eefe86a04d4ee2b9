//! The state machine that runs code from the log, and compiles it in the background.

use std::fmt;
use std::panic::{self, AssertUnwindSafe};
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Instant;

use lockstep_machine::{Code, Instance, StateMachine, Unavailable};
use lockstep_types::{CodeId, FeatureLevel};

use crate::cache::{Cache, Entry};
use crate::compiler::{self, COMPILER_STACK_BYTES, Compiler, Files, Program};
use crate::log::{Log, LogLine};

/// The settings of a [`WasmMachine`]. None of them affects a result.
///
/// By default, the machine compiles in this process, and the guest's log goes to `tracing` with the target `machine`,
/// at up to 100 messages and 100 traps a second. The first 10 of those traps have a stack.
#[derive(Clone)]
pub struct Options {
    compiler: Compiler,
    directory: Option<PathBuf>,
    is_directory_shared: bool,
    log: Arc<Log>,
}

impl Options {
    /// Selects where code is compiled.
    #[must_use]
    pub fn with_compiler(self, compiler: Compiler) -> Self {
        Options { compiler, ..self }
    }

    /// Keeps the output of a child process in up to three files in this directory, for later runs of this executable.
    /// Whoever can write to the directory can make this process run any native code.
    #[must_use]
    pub fn with_directory(self, directory: impl Into<PathBuf>) -> Self {
        Options { directory: Some(directory.into()), ..self }
    }

    /// Like [`Options::with_directory`], for a directory that the replicas of one service on one host share. Only one of
    /// them compiles each code.
    #[must_use]
    pub fn with_shared_directory(self, directory: impl Into<PathBuf>) -> Self {
        Options { is_directory_shared: true, ..self.with_directory(directory) }
    }

    /// Sends every line of the guest's log to `sink`, on the thread that makes the call. Every trap has its stack.
    #[must_use]
    pub fn with_log(self, sink: impl Fn(&LogLine<'_>) + Send + Sync + 'static) -> Self {
        Options { log: Arc::new(Log::Custom(Box::new(sink))), ..self }
    }

    /// Discards the guest's log, and spends no time on the stacks of traps.
    #[must_use]
    pub fn without_log(self) -> Self {
        Options { log: Arc::new(Log::Off), ..self }
    }
}

impl Default for Options {
    fn default() -> Self {
        Options {
            compiler: Compiler::InProcess,
            directory: None,
            is_directory_shared: false,
            log: Arc::new(Log::to_tracing()),
        }
    }
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options").field("compiler", &self.compiler).finish_non_exhaustive()
    }
}

/// Whether this replica can run some code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Preparation {
    /// The code is compiled.
    Ready,
    /// The code is being compiled, or waits for another compilation.
    Compiling,
    /// The last attempt failed for this reason. A later request tries again, after 5 seconds at first and after
    /// 10 minutes at most.
    Failed(String),
}

/// The state machine that runs a user's WebAssembly component. A clone shares the compiled code.
///
/// Creating a machine is cheap: Wasmtime starts with the first compilation. Calls must run on a thread with a stack of
/// [`STACK_BYTES`](crate::STACK_BYTES).
#[derive(Clone)]
pub struct WasmMachine(Arc<Shared>);

struct Shared {
    options: Options,
    state: Mutex<State>,
    /// Signals the end of a compilation.
    finished: Condvar,
}

struct State {
    cache: Cache<Arc<Program>>,
    /// Whether a compilation is running. There is no queue, because every caller asks again.
    compiling: bool,
}

impl WasmMachine {
    /// Creates a machine that has no compiled code.
    pub fn new(options: Options) -> Self {
        let state = Mutex::new(State { cache: Cache::new(), compiling: false });
        WasmMachine(Arc::new(Shared { options, state, finished: Condvar::new() }))
    }

    /// Starts to compile the code if necessary, and never blocks. Only one compilation runs at a time, so call this
    /// again until the code is ready.
    pub fn prepare(&self, code: &Code) -> Preparation {
        match self.poll(&mut self.lock(), code) {
            Ok(Some(_)) => Preparation::Ready,
            Ok(None) => Preparation::Compiling,
            Err(error) => Preparation::Failed(error),
        }
    }

    /// Compiles the code if necessary, and waits for the result. An earlier failure does not delay the attempt.
    ///
    /// # Errors
    /// The code cannot be compiled.
    pub fn load(&self, code: &Code) -> Result<(), Unavailable> {
        let mut state = self.lock();
        while !matches!(state.cache.get(code.id), Some(Entry::Ready(_))) {
            if !state.compiling {
                state.compiling = true;
                drop(state);
                return self.compile(code).map_err(|error| failed(code.id, &error));
            }
            state = self.0.finished.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        Ok(())
    }

    /// Returns the feature level from which compiled code can be activated.
    pub fn required_level(&self, id: CodeId) -> FeatureLevel {
        match self.lock().cache.get(id) {
            Some(Entry::Ready(program)) => program.world.level,
            _ => FeatureLevel::BASE,
        }
    }

    /// Restores the instances that have been dropped, which the next call would otherwise wait for. Frees those of
    /// earlier code.
    pub fn prepare_instances(&self) {
        for (program, is_active) in self.programs() {
            if is_active { program.prepare_spares() } else { program.keep_spares(0) }
        }
    }

    /// Frees all prepared instances but one.
    pub fn release_instances(&self) {
        for (program, is_active) in self.programs() {
            let kept = if is_active { 1 } else { 0 };
            program.keep_spares(kept);
        }
    }

    /// Returns how often an instance of the loaded codes had to be created, because none could be restored.
    pub fn instances_created(&self) -> u64 {
        self.programs().iter().map(|(program, _)| program.guests_started()).sum()
    }

    /// Returns the compiled programs, each with whether the executor asked for it last.
    fn programs(&self) -> Vec<(Arc<Program>, bool)> {
        self.lock().cache.ready().map(|(program, is_active)| (Arc::clone(program), is_active)).collect()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the compiled code or the last error, and starts a compilation if one is due.
    fn poll(&self, state: &mut State, code: &Code) -> Result<Option<Arc<Program>>, String> {
        let (result, is_due) = match state.cache.get(code.id) {
            Some(Entry::Ready(program)) => return Ok(Some(Arc::clone(program))),
            Some(Entry::Failed { error, retry_at, .. }) => (Err(error.clone()), *retry_at <= Instant::now()),
            None => (Ok(None), true),
        };
        if is_due && !state.compiling {
            let machine = self.clone();
            let code = code.clone();
            let thread = thread::Builder::new().name("compiler".into()).stack_size(COMPILER_STACK_BYTES);
            thread.spawn(move || machine.compile(&code)).map_err(|error| format!("cannot start a thread: {error}"))?;
            state.compiling = true;
        }
        result
    }

    /// Compiles the code and records the result. The caller has set [`State::compiling`].
    fn compile(&self, code: &Code) -> Result<(), String> {
        let started = Instant::now();
        let in_use = self.lock().cache.in_use();
        let Options { compiler, directory, is_directory_shared, .. } = &self.0.options;
        let files = directory.as_deref().map(|directory| Files { directory, is_shared: *is_directory_shared, in_use });
        let known: Vec<_> = self.programs().into_iter().map(|(program, _)| program).collect();

        // After a panic, `compiling` must still be cleared, or no other compilation could start.
        let result = panic::catch_unwind(AssertUnwindSafe(|| compiler.compile(code, &known, files)));
        let result = result.unwrap_or_else(|_| Err("the compiler panicked".into())).map(Arc::new);
        let outcome = result.as_ref().map(drop).map_err(String::clone);
        match &outcome {
            Ok(()) => tracing::info!(code = %code.id, elapsed = ?started.elapsed(), "loaded the state machine"),
            Err(error) => tracing::warn!(code = %code.id, %error, "cannot compile the state machine"),
        }

        let mut state = self.lock();
        state.compiling = false;
        let evicted = state.cache.insert(code.id, result, Instant::now());
        // Unmapping code takes time, and the consensus thread may be waiting for the lock.
        drop(state);
        drop(evicted);
        self.0.finished.notify_all();
        outcome
    }
}

fn failed(id: CodeId, error: &str) -> Unavailable {
    Unavailable(format!("cannot compile the code {id}: {error}"))
}

impl StateMachine for WasmMachine {
    fn instantiate(&self, code: Option<&Code>) -> Result<Box<dyn Instance>, Unavailable> {
        let code = code.ok_or_else(|| Unavailable("no code has been activated".into()))?;
        let mut state = self.lock();
        state.cache.mark_in_use(code.id);
        match self.poll(&mut state, code) {
            Ok(Some(program)) => Ok(compiler::instantiate(program, code.limits, Arc::clone(&self.0.options.log))),
            Ok(None) => Err(Unavailable(format!("loading or compiling the code {}", code.id))),
            Err(error) => Err(failed(code.id, &error)),
        }
    }

    fn is_compiled(&self, code: &Code) -> bool {
        self.prepare(code) == Preparation::Ready
    }

    fn runs_code(&self) -> bool {
        true
    }
}

impl fmt::Debug for WasmMachine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("WasmMachine").field(&self.0.options).finish()
    }
}
