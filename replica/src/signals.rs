//! Termination signals and monitoring of the parent process.

use std::time::Duration;

use lockstep_replica_runtime::RunError;
use lockstep_replica_runtime::args::Args;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::sleep;

/// The interval between checks of the parent process.
const PARENT_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The signals that shut a replica down: SIGTERM and SIGINT.
pub(crate) struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    pub fn new() -> Result<Self, RunError> {
        let listen = |kind| signal(kind).map_err(|source| RunError::System { action: "listen for signals", source });
        Ok(Signals { terminate: listen(SignalKind::terminate())?, interrupt: listen(SignalKind::interrupt())? })
    }

    pub async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// Makes the replica exit when the process given by `--parent-pid` exits, so that it does not outlive `lockstep dev`.
/// Linux delivers a signal. Polling covers other systems, and a parent that exited before the signal was set up.
pub(crate) fn exit_with_parent(args: &Args) -> Result<(), RunError> {
    let Some(parent) = args.parent_pid else { return Ok(()) };
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
        .map_err(|error| RunError::System { action: "set the parent death signal", source: error.into() })?;
    let orphaned = move || rustix::process::getppid().is_none_or(|pid| pid.as_raw_nonzero().get() != parent);
    tokio::spawn(async move {
        while !orphaned() {
            sleep(PARENT_CHECK_INTERVAL).await;
        }
        eprintln!("lockstep replica: parent process {parent} has exited; stopping");
        std::process::exit(1);
    });
    Ok(())
}
