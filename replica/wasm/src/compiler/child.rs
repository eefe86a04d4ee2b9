//! The compiler process.
//!
//! Its arguments are [`ARGUMENT`], its memory budget and its job. It reads a file from standard input, and writes to
//! standard output:
//!
//! | Job | Output |
//! |---|---|
//! | [`CHECK`] | The packed code, and its id in 32 bytes |
//! | The id of the code, a number of threads, and the ids of the parts to skip | An [`Output`](output::Output) |
//!
//! If the code is at fault, the process writes the reason to standard error and exits with [`REFUSED`].

use std::io::{self, Read, Write};
use std::{env, fs, process};

use lockstep_types::codec::Writer;
use rustix::process::{Resource, Rlimit};

use super::{instrument, memory, native, output};
use crate::module::Module;

pub(super) const ARGUMENT: &str = "--internal-compile-state-machine";
pub(super) const CHECK: &str = "check";
pub(super) const REFUSED: i32 = 65;
/// The limit for the processor time of all threads. Time on the clock would depend on the machine's load.
pub(super) const CPU_SECONDS_MAX: u64 = 600;
/// This gives a compiling thread half the share of one that serves clients. At 10, it starves on a busy machine.
const NICENESS: i32 = 3;

/// Does its job and exits if this process was started by [`Compiler::ChildProcess`](super::Compiler::ChildProcess).
/// Otherwise returns at once. Call this first in `main`.
pub fn run_compiler_if_requested() {
    let mut arguments = env::args_os().skip(1).map(|argument| argument.into_string().unwrap_or_default());
    if arguments.next().as_deref() != Some(ARGUMENT) {
        return;
    }
    match run(&arguments.collect::<Vec<_>>()) {
        Ok(()) => process::exit(0),
        Err(error) => {
            _ = writeln!(io::stderr(), "{error}");
            process::exit(REFUSED)
        }
    }
}

fn run(arguments: &[String]) -> Result<(), String> {
    let [budget, job, rest @ ..] = arguments else { return Err("too few arguments".into()) };
    let budget = budget.parse().map_err(|_| "invalid memory budget")?;
    restrict(budget);
    let mut file = Vec::new();
    io::stdin().read_to_end(&mut file).map_err(|error| format!("cannot read the code: {error}"))?;

    if job == CHECK {
        let module = Module::from_file(&file).map_err(|error| error.to_string())?;
        respond(&module.packed())?;
        return respond(&module.id().0);
    }

    let [threads, known @ ..] = rest else { return Err("too few arguments".into()) };
    // A check keeps the replica's priority, because it is short and its caller waits with a deadline.
    _ = rustix::process::nice(NICENESS);
    let code_id = job.parse().map_err(|_| "invalid job")?;
    let metered = instrument(code_id, &file)?;
    drop(file);
    let known: Vec<_> = known.iter().filter_map(|id| id.parse().ok()).collect();
    let threads = threads.parse().map_err(|_| "invalid number of threads")?;
    let result = native::precompile(metered, &known, threads)?;

    respond(&Writer::encode(|out| result.write_head(out)))?;
    for (id, part) in result.compiled {
        respond(&Writer::encode(|out| output::write_part(out, id, &part)))?;
    }
    Ok(())
}

fn respond(content: &[u8]) -> Result<(), String> {
    let mut output = io::stdout().lock();
    output.write_all(content).and_then(|()| output.flush()).map_err(|error| format!("cannot write the result: {error}"))
}

/// Protects the replica from this process. A sandbox may refuse any of this, and the parent's watch still applies.
fn restrict(budget: u64) {
    #[cfg(target_os = "linux")]
    {
        _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL));
    }
    // If memory runs out, the kernel should kill this process and not the replica.
    _ = fs::write("/proc/self/oom_score_adj", "1000");
    let limit =
        |resource, bytes| rustix::process::setrlimit(resource, Rlimit { current: Some(bytes), maximum: Some(bytes) });
    _ = limit(Resource::Core, 0);
    // The lower limit ends the process with a signal of its own.
    let seconds = Rlimit { current: Some(CPU_SECONDS_MAX), maximum: Some(2 * CPU_SECONDS_MAX) };
    _ = rustix::process::setrlimit(Resource::Cpu, seconds);
    // This limit counts reserved memory, of which the allocator already holds some and a growing vector uses half. It
    // stops a huge allocation at once; the parent enforces the budget itself on the resident memory.
    if let Some(reserved) = memory::of_process(process::id(), "VmData") {
        _ = limit(Resource::Data, reserved.saturating_add(budget.saturating_mul(2)));
    }
}
