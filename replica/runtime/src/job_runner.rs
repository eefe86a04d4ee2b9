//! The `snapshots` thread, which runs the engine's slow disk jobs one at a time so that they do not block the core
//! thread.

use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;
use std::{io, thread};

use lockstep_engine::Job;
use lockstep_replica_net::threads::ExitOnPanic;
use lockstep_wal::Disk;
use tokio::sync::mpsc::UnboundedSender;

use crate::core::Control;

/// Starts the thread. It exits once the returned sender is dropped and the pending work is done.
pub(crate) fn start<D: Disk>(
    disk: Arc<D>,
    done: UnboundedSender<Control>,
) -> io::Result<(Sender<Job>, JoinHandle<()>)> {
    let (jobs, queue) = channel::<Job>();
    let thread = thread::Builder::new().name("snapshots".to_owned()).spawn(move || {
        let _guard = ExitOnPanic;
        while let Ok(job) = queue.recv() {
            let result = job.run(&*disk);
            if done.send(Control::Job(result)).is_err() {
                return;
            }
        }
    })?;
    Ok((jobs, thread))
}
