//! The `execution` thread, which runs the state machine so that a slow request never delays consensus.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::thread;
use std::time::Instant;

use lockstep_engine::Task;
use tokio::sync::mpsc::UnboundedSender;

use crate::metrics::Metrics;
use crate::runtime::core::Control;
use crate::threads::ExitOnPanic;

/// Starts the thread. Shutdown does not wait for it: a task writes no files, and a restart executes its blocks again.
pub(crate) fn start(done: UnboundedSender<Control>, metrics: Arc<Metrics>) -> io::Result<Sender<Task>> {
    let (tasks, queue) = channel::<Task>();
    thread::Builder::new().name("execution".to_owned()).stack_size(lockstep_wasm::STACK_BYTES).spawn(move || {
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
