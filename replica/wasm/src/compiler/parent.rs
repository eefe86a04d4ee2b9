//! Runs the compiler process, and stops it before it endangers the replica.

use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use lockstep_machine::Code;
use lockstep_types::CodeId;

use super::{Files, Program, child, memory, native};
use crate::error::printable;
use crate::module::Module;

const TIME_MAX: Duration = Duration::from_secs(600);
/// The most memory that the compiler gets on any machine.
const MEMORY_BYTES_MAX: u64 = 4 << 30;
/// The memory that must stay free. Kubernetes kills all processes of a container that reaches its limit.
const RESERVE_BYTES: u64 = 32 << 20;
/// The time between checks of the compiler's memory. It cannot fill the reserve in this time.
const WATCH_INTERVAL: Duration = Duration::from_millis(5);

/// Runs [`Module::from_file`] in a child process.
pub(super) fn check(file: &[u8], memory_bytes_max: u64) -> Result<Module, String> {
    let mut packed = run(child::CHECK, &[file], memory_bytes_max)?;
    let id = CodeId(*packed.last_chunk().ok_or(NO_OUTPUT)?);
    packed.truncate(packed.len() - id.0.len());
    Ok(Module::checked(id, packed.into()))
}

/// Compiles in a child process, unless `files` has the output of an earlier one.
pub(super) fn compile(code: &Code, memory_bytes_max: u64, files: Option<Files<'_>>) -> Result<Program, String> {
    let stored = files.map(|files| load(&files.read(code.id, spare_bytes() / 3)?).map_err(io::Error::other));
    match stored {
        Some(Ok(compiled)) => {
            tracing::info!(code = %code.id, "using the stored native code");
            return Ok(compiled);
        }
        Some(Err(reason)) if reason.kind() != io::ErrorKind::NotFound => {
            tracing::info!(code = %code.id, %reason, "cannot use the stored native code; compiling again");
        }
        Some(Err(_)) | None => {}
    }
    let chunks: Vec<&[u8]> = code.chunks.iter().map(AsRef::as_ref).collect();
    let output = run(&code.id.to_string(), &chunks, memory_bytes_max)?;
    let compiled = load(&output)?;
    if let Some(Err(reason)) = files.map(|files| files.write(code.id, &output)) {
        tracing::info!(code = %code.id, %reason, "cannot store the native code; the next start compiles again");
    }
    Ok(compiled)
}

/// Loads the output of the compiler process, and must get no other bytes.
fn load(output: &[u8]) -> Result<Program, String> {
    let (output, steps) = output.split_last_chunk().ok_or(NO_OUTPUT)?;
    let (output, map_bytes) = output.split_last_chunk().ok_or(NO_OUTPUT)?;
    let native_bytes = output.len().checked_sub(u64::from_le_bytes(*map_bytes) as usize).ok_or(NO_OUTPUT)?;
    let (native, source_map) = output.split_at(native_bytes);
    // Loading copies the native code, and then the initial memory within it.
    if spare_bytes() < 2 * native.len() as u64 {
        return Err(OUT_OF_MEMORY.into());
    }
    native::load(native, u64::from_le_bytes(*steps), source_map)
}

const NO_OUTPUT: &str = "the compiler process wrote nothing";
/// The text has no measurements, because it ends up in a condition that must not change with every attempt.
const OUT_OF_MEMORY: &str = "the compiler ran out of memory; raise the replica's memory limit \
    (spec.pod.resources.limits.memory in Kubernetes) or make the module smaller";

fn spare_bytes() -> u64 {
    memory::available().map_or(u64::MAX, |bytes| bytes.saturating_sub(RESERVE_BYTES))
}

/// Returns the compiler's output, or the reason why it has none.
fn run(job: &str, chunks: &[&[u8]], memory_bytes_max: u64) -> Result<Vec<u8>, String> {
    let budget = spare_bytes().min(memory_bytes_max).min(MEMORY_BYTES_MAX);
    supervise(job, chunks, budget).map_err(|error| format!("cannot run the compiler process: {error}"))?
}

fn supervise(job: &str, chunks: &[&[u8]], budget: u64) -> io::Result<Result<Vec<u8>, String>> {
    let mut command = Command::new(executable()?);
    command.args([child::ARGUMENT, &budget.to_string(), job]).env_remove("RUST_BACKTRACE");
    // The child's limit comes on top of what its allocator has reserved, which is 1 GiB by default.
    command.env("MIMALLOC_ARENA_RESERVE", "32MiB");
    let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let (mut input, output, errors) = (process.stdin.take(), process.stdout.take(), process.stderr.take());
    thread::scope(|scope| {
        // The guard is dropped before the scope waits for its threads, which end when the pipes close.
        let mut process = KillOnDrop(process);
        let output = thread::Builder::new().spawn_scoped(scope, move || {
            // If the compiler stops reading, its exit status has the reason.
            _ = input.take().map(|mut input| chunks.iter().try_for_each(|chunk| input.write_all(chunk)));
            read_all(output)
        })?;
        let errors = thread::Builder::new().spawn_scoped(scope, || read_all(errors))?;
        let status = match watch(&mut process.0, budget)? {
            Ok(status) => status,
            Err(reason) => return Ok(Err(reason)),
        };
        let [output, errors] = [output, errors].map(|reader| reader.join().expect("reading does not panic"));
        Ok(if status.success() { Ok(output?) } else { Err(explain(status, &String::from_utf8_lossy(&errors?))) })
    })
}

/// Returns a path to this executable. The one in `/proc` stays valid when the file is replaced.
pub(super) fn executable() -> io::Result<PathBuf> {
    if cfg!(target_os = "linux") { Ok("/proc/self/exe".into()) } else { std::env::current_exe() }
}

fn read_all(pipe: Option<impl Read>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    pipe.expect("the stream is piped").read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Waits until the process exits or exceeds a limit.
fn watch(process: &mut Child, budget: u64) -> io::Result<Result<ExitStatus, String>> {
    let started = Instant::now();
    loop {
        if let Some(status) = process.try_wait()? {
            return Ok(Ok(status));
        }
        // The replica's own memory can grow in the meantime.
        if memory::of_process(process.id(), "RssAnon").is_some_and(|bytes| bytes > budget) || spare_bytes() == 0 {
            return Ok(Err(OUT_OF_MEMORY.into()));
        }
        if started.elapsed() > TIME_MAX {
            let minutes = TIME_MAX.as_secs() / 60;
            return Ok(Err(format!(
                "the compiler did not finish in {minutes} minutes; give the replica more CPU or make the module smaller"
            )));
        }
        thread::sleep(WATCH_INTERVAL);
    }
}

fn explain(status: ExitStatus, errors: &str) -> String {
    use std::os::unix::process::ExitStatusExt;
    // The kernel kills a process when memory runs out, and Rust aborts when an allocation fails.
    let killed = status.signal() == Some(rustix::process::Signal::KILL.as_raw());
    if killed || errors.contains("memory allocation of") || errors.contains("out of memory") {
        OUT_OF_MEMORY.into()
    } else if status.code() == Some(child::REFUSED) {
        errors.trim_end().into()
    } else {
        format!("the compiler process failed ({status}): {}", printable(errors.trim()))
    }
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}
