//! The threads `execution` and `queries`, which run the state machine beside consensus.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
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
/// The time without a task after which a thread frees the machine's spare instances.
const IDLE_TIME: Duration = Duration::from_secs(5);

/// Returns the number of tasks of reads that may run at a time. Even on one core, a slow query must not hold up the rest.
pub(crate) fn read_threads() -> usize {
    thread::available_parallelism().map_or(1, NonZeroUsize::get).max(2)
}

/// The queues of the threads.
pub(crate) struct TaskRunners {
    setup: Setup,
    blocks: Runner,
    /// A stack keeps the pages that it has touched, so a thread starts only when all others are busy.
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
    is_busy: Arc<AtomicBool>,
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
        Ok(TaskRunners { blocks: Runner::start("execution", setup.clone())?, setup, reads: Vec::new(), is_small })
    }

    pub fn run(&mut self, blocks: Option<Task>, reads: Vec<Task>) {
        blocks.into_iter().for_each(|task| self.blocks.run(task));
        reads.into_iter().for_each(|task| self.idle_reader().run(task));
    }

    /// Returns a thread for reads, or that for blocks if none can start.
    fn idle_reader(&mut self) -> &Runner {
        if !self.is_small && self.reads.iter().all(Runner::is_busy) {
            let started = Runner::start("queries", self.setup.clone());
            self.reads.extend(started.inspect_err(|error| tracing::warn!(%error, "cannot start a thread for queries")));
        }
        self.reads.iter().find(|runner| !runner.is_busy()).unwrap_or(&self.blocks)
    }
}

impl Runner {
    /// Starts a thread. Shutdown does not wait for it: a task writes no files, and a restart executes its blocks again.
    fn start(name: &str, setup: Setup) -> io::Result<Runner> {
        let stack_bytes = if setup.wasm.is_some() { lockstep_wasm::STACK_BYTES } else { BUILT_IN_STACK_BYTES };
        let ((tasks, queue), is_busy) = (channel(), Arc::new(AtomicBool::new(false)));
        let runner = Runner { tasks, is_busy: Arc::clone(&is_busy) };
        let thread = thread::Builder::new().name(name.to_owned()).stack_size(stack_bytes);
        thread.spawn(move || serve(&setup, &queue, &is_busy)).map(|_| runner)
    }

    fn is_busy(&self) -> bool {
        self.is_busy.load(Ordering::Relaxed)
    }

    fn run(&self, task: Task) {
        self.is_busy.store(true, Ordering::Relaxed);
        self.tasks.send(task).expect("the threads outlive the core loop");
    }
}

fn serve(Setup { wasm, done, metrics }: &Setup, queue: &Receiver<Task>, is_busy: &AtomicBool) {
    let _guard = ExitOnPanic;
    let rest = |_| {
        wasm.iter().for_each(WasmMachine::release_instances);
        queue.recv()
    };
    while let Ok(task) = queue.recv_timeout(IDLE_TIME).or_else(rest) {
        let started = Instant::now();
        let result = task.run();
        metrics.machine.task_seconds.observe(started.elapsed().as_secs_f64());
        // This precedes the result, so there are never more threads than the engine allows tasks.
        is_busy.store(false, Ordering::Relaxed);
        if done.send(Control::Executed(result)).is_err() {
            return;
        }
        // The replies are on their way meanwhile.
        wasm.iter().for_each(WasmMachine::prepare_instances);
    }
}
