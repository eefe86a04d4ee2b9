//! The compiler process.
//!
//! Its arguments are [`ARGUMENT`], its memory budget and its job. It reads a file from standard input, and writes to
//! standard output:
//!
//! | Job | Output |
//! |---|---|
//! | [`CHECK`] | The packed code, and its id in 32 bytes |
//! | The id of the code | The native code, the source map, and its size and the instantiation steps in 8 bytes each |
//!
//! If the code is at fault, the process writes the reason to standard error and exits with [`REFUSED`].

use std::io::{self, Read, Write};
use std::{env, fs, process};

use rustix::process::{Resource, Rlimit};

use super::{instrument, memory, native};
use crate::module::Module;

pub(super) const ARGUMENT: &str = "--internal-compile-state-machine";
pub(super) const CHECK: &str = "check";
pub(super) const REFUSED: i32 = 65;

/// Does its job and exits if this process was started by [`Compiler::ChildProcess`](super::Compiler::ChildProcess).
/// Otherwise returns at once. Call this first in `main`.
pub fn run_compiler_if_requested() {
    let mut arguments = env::args_os().skip(1).map(|argument| argument.into_string().unwrap_or_default());
    if arguments.next().as_deref() != Some(ARGUMENT) {
        return;
    }
    match run(&arguments.next().unwrap_or_default(), &arguments.next().unwrap_or_default()) {
        Ok(()) => process::exit(0),
        Err(error) => {
            _ = writeln!(io::stderr(), "{error}");
            process::exit(REFUSED)
        }
    }
}

fn run(budget: &str, job: &str) -> Result<(), String> {
    restrict(budget.parse().map_err(|_| "invalid memory budget")?);
    let mut file = Vec::new();
    io::stdin().read_to_end(&mut file).map_err(|error| format!("cannot read the code: {error}"))?;
    if job == CHECK {
        let module = Module::from_file(&file).map_err(|error| error.to_string())?;
        return respond(&module.packed(), &module.id().0);
    }
    // A check keeps the replica's priority, because it is short and its caller waits with a deadline.
    _ = rustix::process::nice(10);
    let metered = instrument(job.parse().map_err(|_| "invalid job")?, &file)?;
    drop(file);
    let native = native::precompile(&metered)?;
    let numbers = [metered.source_map.len() as u64, metered.instantiation_steps].map(u64::to_le_bytes);
    respond(&native, &[&metered.source_map, numbers.as_flattened()].concat())
}

fn respond(content: &[u8], trailer: &[u8]) -> Result<(), String> {
    let mut output = io::stdout().lock();
    (output.write_all(content))
        .and_then(|()| output.write_all(trailer))
        .and_then(|()| output.flush())
        .map_err(|error| format!("cannot write the result: {error}"))
}

/// Protects the replica from this process. A sandbox may refuse any of this, and the parent's watch still applies.
fn restrict(budget: u64) {
    #[cfg(target_os = "linux")]
    {
        _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL));
    }
    _ = fs::write("/proc/self/oom_score_adj", "1000");
    let limit =
        |resource, bytes| rustix::process::setrlimit(resource, Rlimit { current: Some(bytes), maximum: Some(bytes) });
    _ = limit(Resource::Core, 0);
    // This limit counts reserved memory, of which the allocator already holds some and a growing vector uses half. It
    // stops a huge allocation at once; the parent enforces the budget itself on the resident memory.
    if let Some(reserved) = memory::of_process(process::id(), "VmData") {
        _ = limit(Resource::Data, reserved.saturating_add(budget.saturating_mul(2)));
    }
}
