//! Runs the compiler process, and stops it before it endangers the replica.

use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use lockstep_machine::Code;
use lockstep_types::CodeId;
use lockstep_types::codec::Writer;
use rustix::process::Signal;

use super::output::{self, Output};
use super::turn::Turn;
use super::{Files, PartId, Program, child, known_parts, memory, native};
use crate::error::printable;
use crate::module::Module;

/// The limit for a compiler that does not reach [its processor time](child::CPU_SECONDS_MAX).
const TIME_MAX: Duration = Duration::from_hours(2);
/// The most memory that the compiler gets on any machine.
const MEMORY_BYTES_MAX: u64 = 4 << 30;
/// The memory that the compiler must have for each of its threads.
const THREAD_BYTES: u64 = 256 << 20;
/// The memory that must stay free. Kubernetes kills all processes of a container that reaches its limit.
const RESERVE_BYTES: u64 = 32 << 20;
/// The time in which the compiler cannot fill the reserve.
const WATCH_INTERVAL: Duration = Duration::from_millis(5);
/// The most of those intervals between two checks, which the compiler gets while much memory is left.
const WATCH_INTERVALS_MAX: u64 = 40;

/// Runs [`Module::from_file`] in a child process.
pub(super) fn check(file: &[u8], memory_bytes_max: u64) -> Result<Module, String> {
    let mut packed = run(&[child::CHECK.into()], &[file], budget(memory_bytes_max))?;
    let id = CodeId(*packed.last_chunk().ok_or(NO_OUTPUT)?);
    packed.truncate(packed.len() - id.0.len());
    Ok(Module::checked(id, packed.into()))
}

/// Compiles in a child process, unless `files` has the output of an earlier one.
pub(super) fn compile(
    code: &Code,
    memory_bytes_max: u64,
    known: &[Arc<Program>],
    files: Option<Files<'_>>,
) -> Result<Program, String> {
    let _turn = files.filter(|files| files.is_shared).and_then(|files| Turn::wait(files.directory));
    let stored = files.map(|files| load(&files.read(code.id, spare_bytes() / 3)?, known).map_err(io::Error::other));
    match stored {
        Some(Ok((compiled, _))) => {
            tracing::info!(code = %code.id, "using the stored native code");
            return Ok(compiled);
        }
        Some(Err(reason)) if reason.kind() != io::ErrorKind::NotFound => {
            tracing::info!(code = %code.id, %reason, "cannot use the stored native code; compiling again");
        }
        Some(Err(_)) | None => {}
    }
    let output = run_compiler(code, budget(memory_bytes_max), known)?;
    let (compiled, included) = load(&output, known)?;
    let store = |files: Files<'_>| {
        let mut skipped = Writer::default();
        for (id, part) in compiled.parts.iter().filter(|(id, _)| !included.contains(id)) {
            // The writer makes a second copy, and may move it.
            let native = native::serialize(part, spare_bytes() / 3).map_err(io::Error::other)?;
            output::write_part(&mut skipped, *id, &native);
        }
        files.write(code.id, [&output, &skipped.finish()])
    };
    if let Some(Err(reason)) = files.map(store) {
        tracing::info!(code = %code.id, %reason, "cannot store the native code; the next start compiles again");
    }
    Ok(compiled)
}

/// Compiles on as many threads as the memory is likely to allow, and then on one if it did not.
fn run_compiler(code: &Code, budget: u64, known: &[Arc<Program>]) -> Result<Vec<u8>, String> {
    let chunks: Vec<&[u8]> = code.chunks.iter().map(AsRef::as_ref).collect();
    let attempt = |threads: usize| {
        let known = known_parts(known).into_iter().map(|id| id.to_string());
        run(&[code.id.to_string(), threads.to_string()].into_iter().chain(known).collect::<Vec<_>>(), &chunks, budget)
    };
    match super::threads().min((budget / THREAD_BYTES) as usize) {
        0 | 1 => attempt(1),
        threads => attempt(threads).or_else(|error| if error == OUT_OF_MEMORY { attempt(1) } else { Err(error) }),
    }
}

/// Loads the output of the compiler process, and must get no other bytes. Also returns the parts that it has.
fn load(output: &[u8], known: &[Arc<Program>]) -> Result<(Program, Vec<PartId>), String> {
    // Loading copies the native code once, and the initial memory twice.
    if spare_bytes() < 2 * output.len() as u64 {
        return Err(OUT_OF_MEMORY.into());
    }
    let output = Output::decode(output).map_err(|_| NO_OUTPUT)?;
    let included = output.compiled.iter().map(|(id, _)| *id).collect();
    Ok((native::load(output, known)?, included))
}

const NO_OUTPUT: &str = "the compiler process wrote nothing";
/// The text has no measurements, because it ends up in a condition that must not change with every attempt.
const OUT_OF_MEMORY: &str = "the compiler ran out of memory; raise the replica's memory limit \
    (spec.pod.resources.limits.memory in Kubernetes) or make the module smaller";

const TOO_SLOW: &str = "the compiler did not finish in time; give the replica more CPU or make the module smaller";

fn spare_bytes() -> u64 {
    memory::available().map_or(u64::MAX, |bytes| bytes.saturating_sub(RESERVE_BYTES))
}

fn budget(memory_bytes_max: u64) -> u64 {
    spare_bytes().min(memory_bytes_max).min(MEMORY_BYTES_MAX)
}

/// Returns the compiler's output, or the reason why it has none.
fn run(job: &[String], chunks: &[&[u8]], budget: u64) -> Result<Vec<u8>, String> {
    supervise(job, chunks, budget).map_err(|error| format!("cannot run the compiler process: {error}"))?
}

fn supervise(job: &[String], chunks: &[&[u8]], budget: u64) -> io::Result<Result<Vec<u8>, String>> {
    let mut command = Command::new(executable()?);
    command.args([child::ARGUMENT, &budget.to_string()]).args(job).env_remove("RUST_BACKTRACE");
    // The child's limit comes on top of what its allocator has reserved, which is 1 GiB by default.
    command.env("MIMALLOC_ARENA_RESERVE", "32MiB");
    let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let (mut input, output, errors) = (process.stdin.take(), process.stdout.take(), process.stderr.take());
    thread::scope(|scope| {
        // The guard is dropped before the scope waits for its threads, which end when the pipes close.
        let mut process = KillOnDrop(process);
        let (is_reading, has_read) = channel();
        let output = thread::Builder::new().spawn_scoped(scope, move || {
            let _until_the_end = is_reading;
            // If the compiler stops reading, its exit status has the reason.
            _ = input.take().map(|mut input| chunks.iter().try_for_each(|chunk| input.write_all(chunk)));
            read_all(output)
        })?;
        let errors = thread::Builder::new().spawn_scoped(scope, || read_all(errors))?;
        let status = match watch(&mut process.0, budget, &has_read)? {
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

/// Waits until the process exits or exceeds a limit. `has_read` is disconnected at the end of its output.
fn watch(process: &mut Child, budget: u64, has_read: &Receiver<()>) -> io::Result<Result<ExitStatus, String>> {
    let started = Instant::now();
    loop {
        if let Some(status) = process.try_wait()? {
            return Ok(Ok(status));
        }
        // The replica's own memory can grow in the meantime.
        let left = budget.saturating_sub(memory::of_process(process.id(), "RssAnon").unwrap_or(0)).min(spare_bytes());
        if left == 0 {
            return Ok(Err(OUT_OF_MEMORY.into()));
        }
        if started.elapsed() > TIME_MAX {
            return Ok(Err(TOO_SLOW.into()));
        }
        // A check reads a dozen files, so constant checks would take as much of a busy machine as the compiler gets.
        let intervals = (left / RESERVE_BYTES).clamp(1, WATCH_INTERVALS_MAX);
        if has_read.recv_timeout(WATCH_INTERVAL * intervals as u32) == Err(RecvTimeoutError::Disconnected) {
            // The channel no longer blocks, and the standard library cannot wait for an exit with a timeout.
            thread::sleep(WATCH_INTERVAL);
        }
    }
}

fn explain(status: ExitStatus, errors: &str) -> String {
    use std::os::unix::process::ExitStatusExt;
    // The kernel kills a process when memory runs out, and Rust aborts when an allocation fails.
    let killed = status.signal() == Some(Signal::KILL.as_raw());
    if killed || errors.contains("memory allocation of") || errors.contains("out of memory") {
        OUT_OF_MEMORY.into()
    } else if status.signal() == Some(Signal::XCPU.as_raw()) {
        TOO_SLOW.into()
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
