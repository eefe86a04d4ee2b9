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

use super::lock::DirectoryLock;
use super::output::{self, Output};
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
    // The output is the packed code, followed by its id.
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
    let _lock = match files {
        Some(files) if files.is_shared => DirectoryLock::acquire(files.directory),
        _ => None,
    };
    if let Some(files) = files {
        match load_stored(files, code.id, known) {
            Ok(program) => {
                tracing::info!(code = %code.id, "using the stored native code");
                return Ok(program);
            }
            Err(reason) if reason.kind() == io::ErrorKind::NotFound => {}
            Err(reason) => {
                tracing::info!(code = %code.id, %reason, "cannot use the stored native code; compiling again");
            }
        }
    }

    let output = run_compiler(code, budget(memory_bytes_max), known)?;
    let (program, included) = load(&output, known)?;
    if let Some(files) = files
        && let Err(reason) = store(files, code.id, &output, &program, &included)
    {
        tracing::info!(code = %code.id, %reason, "cannot store the native code; the next start compiles again");
    }
    Ok(program)
}

/// Loads the output that an earlier compilation has stored.
fn load_stored(files: Files<'_>, id: CodeId, known: &[Arc<Program>]) -> io::Result<Program> {
    // The file's content takes one third, and `load` needs twice as much again.
    let output = files.read(id, spare_bytes() / 3)?;
    let (program, _) = load(&output, known).map_err(io::Error::other)?;
    Ok(program)
}

/// Stores the compiler's `output`, which has only the `included` parts of the program. This adds the parts that the
/// compiler skipped, because a restarted replica has no other program to take them from.
fn store(files: Files<'_>, id: CodeId, output: &[u8], program: &Program, included: &[PartId]) -> io::Result<()> {
    let mut skipped = Writer::default();
    for (part_id, part) in program.parts.iter().filter(|(part_id, _)| !included.contains(part_id)) {
        // The writer makes a second copy, and may move it.
        let native = native::serialize(part, spare_bytes() / 3).map_err(io::Error::other)?;
        output::write_part(&mut skipped, *part_id, &native);
    }
    files.write(id, [output, &skipped.finish()])
}

/// Compiles on as many threads as the memory is likely to allow, and then on one if it did not.
fn run_compiler(code: &Code, budget: u64, known: &[Arc<Program>]) -> Result<Vec<u8>, String> {
    let chunks: Vec<&[u8]> = code.chunks.iter().map(AsRef::as_ref).collect();
    let attempt = |threads: usize| {
        let mut job = vec![code.id.to_string(), threads.to_string()];
        job.extend(known_parts(known).iter().map(PartId::to_string));
        run(&job, &chunks, budget)
    };
    let affordable_threads = (budget / THREAD_BYTES) as usize;
    let threads = super::threads().min(affordable_threads);
    if threads <= 1 {
        return attempt(1);
    }
    match attempt(threads) {
        Err(error) if error == OUT_OF_MEMORY => attempt(1),
        result => result,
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

/// Returns the free memory beyond the reserve, or `u64::MAX` if it is unknown.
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

/// Runs the compiler process on `chunks`. The outer error is a failure to run it, and the inner one is its own failure.
fn supervise(job: &[String], chunks: &[&[u8]], budget: u64) -> io::Result<Result<Vec<u8>, String>> {
    let mut command = Command::new(executable()?);
    command.args([child::ARGUMENT, &budget.to_string()]).args(job).env_remove("RUST_BACKTRACE");
    // The child's limit comes on top of what its allocator has reserved, which is 1 GiB by default.
    command.env("MIMALLOC_ARENA_RESERVE", "32MiB");
    let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let input = process.stdin.take();
    let output = process.stdout.take();
    let errors = process.stderr.take();

    thread::scope(|scope| {
        // The guard is dropped before the scope waits for its threads, which end when the pipes close.
        let mut process = KillOnDrop(process);
        // Nothing is sent on this channel. Dropping the sender wakes `watch`.
        let (is_reading, has_read) = channel();
        let output_reader = thread::Builder::new().spawn_scoped(scope, move || {
            let _until_the_end = is_reading;
            // The pipe closes at the end of this block, which tells the compiler that the file is complete.
            if let Some(mut input) = input {
                // If the compiler stops reading, its exit status has the reason.
                _ = chunks.iter().try_for_each(|chunk| input.write_all(chunk));
            }
            read_all(output)
        })?;
        let error_reader = thread::Builder::new().spawn_scoped(scope, || read_all(errors))?;

        let status = match watch(&mut process.0, budget, &has_read)? {
            Ok(status) => status,
            Err(reason) => return Ok(Err(reason)),
        };
        let output = output_reader.join().expect("reading does not panic");
        let errors = error_reader.join().expect("reading does not panic");
        if !status.success() {
            let reason = explain(status, &String::from_utf8_lossy(&errors?));
            return Ok(Err(reason));
        }
        Ok(Ok(output?))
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
        let resident_bytes = memory::of_process(process.id(), "RssAnon").unwrap_or(0);
        // The replica's own memory can grow in the meantime.
        let left = budget.saturating_sub(resident_bytes).min(spare_bytes());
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

/// Returns the message for a compiler process that has failed. `errors` is its standard error.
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
