//! Slows a replica's process down.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use rustix::process::Signal;

use crate::BenchError;
use crate::process::Process;
use crate::rounds::io;

const STOPPED: Duration = Duration::from_millis(450);
const RUNNING: Duration = Duration::from_millis(50);
const NICE_MAX: u8 = 19;
/// The threads of a replica that sync its log and its snapshots.
const DISK_THREADS: [&str; 3] = ["wal", "wal-ahead", "snapshots"];

/// Stops and resumes a process again and again while `work` runs.
pub(super) fn with_short_freezes<T>(process: &Process, work: impl FnOnce() -> T) -> Result<T, BenchError> {
    let is_done = AtomicBool::new(false);
    let freeze = || -> Result<(), BenchError> {
        // The two pauses are the fault itself, and wait for no condition.
        while !is_done.load(Ordering::Relaxed) {
            process.signal(Signal::STOP)?;
            thread::sleep(STOPPED);
            process.signal(Signal::CONT)?;
            thread::sleep(RUNNING);
        }
        Ok(())
    };
    thread::scope(|scope| {
        let freezer = scope.spawn(freeze);
        let result = work();
        is_done.store(true, Ordering::Relaxed);
        freezer.join().expect("the thread does not panic").map(|()| result)
    })
}

/// Lets a replica's execution compete with a busy loop, which ends when the returned process is dropped.
pub(super) fn starve_execution(replica: &Process, folder: &Path) -> Result<Process, BenchError> {
    confine_execution(replica, NICE_MAX)?;
    let options = ["-c", &shared_core()?, "sh", "-c", "while :; do :; done"].map(str::to_owned);
    Process::start("the busy loop", Path::new("taskset"), &options, &folder.join("busy-loop.log"))
}

/// Moves the thread that executes a replica's blocks to the shared core. The replica still stores and votes promptly.
pub(super) fn confine_execution(replica: &Process, niceness: u8) -> Result<(), BenchError> {
    let thread = named_thread(replica.id(), "execution")?;
    run(Command::new("taskset").args(["-pc", &shared_core()?, &thread]))?;
    run(Command::new("renice").args(["-n", &niceness.to_string(), "-p", &thread]))
}

/// Returns whether [`with_delayed_syncs`] can work here. On most systems, only root can attach to a process.
pub(super) fn can_delay_syncs() -> bool {
    rustix::process::geteuid().is_root() && run(Command::new("strace").arg("--version")).is_ok()
}

/// Delays each sync of a replica's files while `work` runs. Fails unless at least one sync was delayed.
pub(super) fn with_delayed_syncs<T>(
    replica: &Process,
    delay: Duration,
    folder: &Path,
    work: impl FnOnce() -> T,
) -> Result<T, BenchError> {
    let injection = format!("--inject=fsync,fdatasync:delay_enter={}ms", delay.as_millis());
    let mut options = vec!["--trace=fsync,fdatasync".to_owned(), injection];
    // Tracing slows every system call of a thread, so the threads that do not use the disk are left alone.
    for name in DISK_THREADS {
        options.push(format!("--attach={}", named_thread(replica.id(), name)?));
    }
    let log = tempfile::NamedTempFile::new_in(folder).map_err(io)?;
    let mut tracer = Process::start("strace", Path::new("strace"), &options, log.path())?;
    let result = work();
    tracer.check()?;

    // A fault that never took effect would look like a goal that is met.
    let trace = fs::read_to_string(log.path()).map_err(io)?;
    if !trace.contains("sync(") {
        return Err(BenchError::Failed(format!("strace delayed no sync of the replica: {trace}")));
    }
    Ok(result)
}

/// Returns the id of a process's thread with this name.
fn named_thread(process: u32, name: &str) -> Result<String, BenchError> {
    for task in fs::read_dir(format!("/proc/{process}/task")).map_err(io)?.flatten() {
        if fs::read_to_string(task.path().join("comm")).is_ok_and(|found| found.trim() == name) {
            return Ok(task.file_name().to_string_lossy().into_owned());
        }
    }
    Err(BenchError::Failed(format!("process {process} has no thread that is named {name}")))
}

/// Returns the last core on which this process may run.
fn shared_core() -> Result<String, BenchError> {
    let status = fs::read_to_string("/proc/self/status").map_err(io)?;
    let cores = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
    let last = cores.and_then(|cores| cores.trim().rsplit([',', '-']).next());
    last.map(str::to_owned).ok_or_else(|| BenchError::Failed("/proc/self/status lists no cores".to_owned()))
}

fn run(command: &mut Command) -> Result<(), BenchError> {
    let output = command.output().map_err(|error| BenchError::Failed(format!("failed to run {command:?}: {error}")))?;
    if output.status.success() {
        return Ok(());
    }
    Err(BenchError::Failed(format!("{command:?} failed: {}", String::from_utf8_lossy(&output.stderr).trim())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn execution_thread_is_found_by_its_name_and_can_be_confined() {
        let confine_itself = || {
            let thread = named_thread(std::process::id(), "execution").unwrap();
            run(Command::new("taskset").args(["-pc", &shared_core().unwrap(), &thread])).unwrap();
            thread::available_parallelism().unwrap().get()
        };
        let cores = thread::Builder::new().name("execution".to_owned()).spawn(confine_itself).unwrap().join();
        assert_eq!(cores.unwrap(), 1);
    }
}
