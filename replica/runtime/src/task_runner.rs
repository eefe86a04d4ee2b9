//! The threads `execution` and `queries`, which run the state machine beside consensus.

use std::num::NonZeroUsize;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{io, thread};

use lockstep_engine::{OVERLAP_BYTES_MIN, Task};
use lockstep_replica_net::threads::ExitOnPanic;
use lockstep_wasm::WasmMachine;
use tokio::sync::mpsc::UnboundedSender;

use crate::core::Control;
use crate::metrics::Metrics;

/// The stack of a thread that runs a built-in machine.
const BUILT_IN_STACK_BYTES: usize = 2 << 20;
/// The time without a task after which a thread frees the machine's spare instances. One for queries then ends.
const IDLE_TIME: Duration = Duration::from_secs(5);

/// Returns the number of tasks of reads that may run at a time. Even on one core, a slow query must not hold up the rest.
pub(crate) fn read_threads() -> usize {
    thread::available_parallelism().map_or(1, NonZeroUsize::get).max(2)
}

/// The queues of the threads.
pub(crate) struct TaskRunners {
    setup: Setup,
    blocks: Runner,
    /// A stack keeps the pages that it has touched, so a thread starts only when all others are busy, and ends when it
    /// has been idle.
    reads: Vec<Runner>,
    /// Whether the memory is too small for a second stack. The engine then runs one task at a time.
    is_small: bool,
}

/// What each thread gets.
#[derive(Clone)]
struct Setup {
    wasm: Option<WasmMachine>,
    done: UnboundedSender<Control>,
    metrics: Arc<Metrics>,
}

struct Runner {
    tasks: Sender<Task>,
    state: SharedState,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Idle,
    Busy,
    Ended,
}

#[derive(Clone, Default)]
struct SharedState(Arc<Mutex<State>>);

impl SharedState {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Enters `next` if the thread is idle, and returns whether it was.
    fn leave_idle(&self, next: State) -> bool {
        let mut state = self.lock();
        let was_idle = *state == State::Idle;
        if was_idle {
            *state = next;
        }
        was_idle
    }
}

impl TaskRunners {
    /// Starts the thread for blocks. `wasm` is the machine, unless it is a built-in one.
    pub fn start(
        wasm: Option<WasmMachine>,
        done: &UnboundedSender<Control>,
        metrics: &Arc<Metrics>,
    ) -> io::Result<Self> {
        let setup = Setup { wasm, done: done.clone(), metrics: Arc::clone(metrics) };
        let is_small = lockstep_wasm::memory_limit().is_some_and(|bytes| bytes < OVERLAP_BYTES_MIN);
        let blocks = Runner::start("execution", setup.clone(), false)?;
        Ok(TaskRunners { setup, blocks, reads: Vec::new(), is_small })
    }

    pub fn run(&mut self, blocks: Option<Task>, reads: Vec<Task>) {
        blocks.into_iter().for_each(|task| self.blocks.run(task));
        reads.into_iter().for_each(|task| self.claim_reader().run(task));
    }

    /// Returns a thread for reads, or that for blocks if none can start.
    fn claim_reader(&mut self) -> &Runner {
        self.reads.retain(|runner| *runner.state.lock() != State::Ended);
        let claim = |runner: &Runner| runner.state.leave_idle(State::Busy);
        let position = self.reads.iter().position(claim).unwrap_or(self.reads.len());
        if position == self.reads.len() && !self.is_small {
            let started = Runner::start("queries", self.setup.clone(), true);
            let started = started.inspect_err(|error| tracing::warn!(%error, "cannot start a thread for queries"));
            self.reads.extend(started.ok().filter(claim));
        }
        self.reads.get(position).unwrap_or(&self.blocks)
    }
}

impl Runner {
    /// Starts a thread. Shutdown does not wait for it: a task writes no files, and a restart executes its blocks again.
    fn start(name: &str, setup: Setup, may_end: bool) -> io::Result<Runner> {
        let stack_bytes = if setup.wasm.is_some() { lockstep_wasm::STACK_BYTES } else { BUILT_IN_STACK_BYTES };
        let ((tasks, queue), state) = (channel(), SharedState::default());
        let runner = Runner { tasks, state: state.clone() };
        let thread = thread::Builder::new().name(name.to_owned()).stack_size(stack_bytes);
        thread.spawn(move || serve(&setup, &queue, &state, may_end)).map(|_| runner)
    }

    fn run(&self, task: Task) {
        self.tasks.send(task).expect("a thread that may get a task does not end");
    }
}

fn serve(Setup { wasm, done, metrics }: &Setup, queue: &Receiver<Task>, state: &SharedState, may_end: bool) {
    let _guard = ExitOnPanic;
    let rest = |error: RecvTimeoutError| {
        wasm.iter().for_each(WasmMachine::release_instances);
        if may_end && state.leave_idle(State::Ended) { Err(error) } else { Ok(queue.recv()?) }
    };
    while let Ok(task) = queue.recv_timeout(IDLE_TIME).or_else(rest) {
        let started = Instant::now();
        let result = task.run();
        metrics.machine.task_seconds.observe(started.elapsed().as_secs_f64());
        // This precedes the result, so there are never more threads than the engine allows tasks.
        *state.lock() = State::Idle;
        if done.send(Control::Executed(result)).is_err() {
            return;
        }
        // The replies are on their way meanwhile.
        wasm.iter().for_each(WasmMachine::prepare_instances);
    }
}
