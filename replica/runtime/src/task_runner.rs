//! The threads `execution` and `queries`, which run the state machine beside consensus.

use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::Instant;
use std::{io, thread};

use lockstep_engine::{OVERLAP_BYTES_MIN, Task};
use lockstep_replica_net::threads::ExitOnPanic;
use tokio::sync::mpsc::UnboundedSender;

use crate::core::Control;
use crate::metrics::Metrics;

/// The stack of a thread that runs a built-in machine.
const BUILT_IN_STACK_BYTES: usize = 2 << 20;

/// The queues of the threads.
pub(crate) struct TaskRunners {
    blocks: Sender<Task>,
    reads: Sender<Task>,
}

impl TaskRunners {
    /// Starts the threads. A replica with little memory gets only one, because a stack keeps the pages it has touched.
    pub fn start(runs_inline: bool, done: &UnboundedSender<Control>, metrics: &Arc<Metrics>) -> io::Result<Self> {
        let stack_bytes = if runs_inline { BUILT_IN_STACK_BYTES } else { lockstep_wasm::STACK_BYTES };
        let start = |name| start(name, stack_bytes, done.clone(), Arc::clone(metrics));
        let blocks = start("execution")?;
        let is_small = lockstep_wasm::memory_limit().is_some_and(|bytes| bytes < OVERLAP_BYTES_MIN);
        Ok(TaskRunners { reads: if runs_inline || is_small { blocks.clone() } else { start("queries")? }, blocks })
    }

    pub fn run(&self, blocks: Option<Task>, reads: Option<Task>) {
        for (task, queue) in [(blocks, &self.blocks), (reads, &self.reads)] {
            task.into_iter().for_each(|task| queue.send(task).expect("the threads outlive the core loop"));
        }
    }
}

/// Starts a thread. Shutdown does not wait for it: a task writes no files, and a restart executes its blocks again.
fn start(
    name: &str,
    stack_bytes: usize,
    done: UnboundedSender<Control>,
    metrics: Arc<Metrics>,
) -> io::Result<Sender<Task>> {
    let (tasks, queue) = channel::<Task>();
    thread::Builder::new().name(name.to_owned()).stack_size(stack_bytes).spawn(move || {
        let _guard = ExitOnPanic;
        while let Ok(task) = queue.recv() {
            let started = Instant::now();
            let result = task.run();
            metrics.machine.task_seconds.observe(started.elapsed().as_secs_f64());
            if done.send(Control::Executed(result)).is_err() {
                return;
            }
        }
    })?;
    Ok(tasks)
}
