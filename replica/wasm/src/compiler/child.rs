//! The compiler process.
//!
//! Its arguments are [`ARGUMENT`], the code's id and its memory budget. It reads the packed code from standard input,
//! and writes the native code to standard output, followed by the instantiation steps in 8 bytes. If the code is at
//! fault, it writes the reason to standard error and exits with [`REFUSED`].

use std::io::{self, Read, Write};
use std::{env, fs, process};

use rustix::process::{Resource, Rlimit};

use super::{describe, engine, instrument, memory};

pub(super) const ARGUMENT: &str = "--internal-compile-state-machine";
pub(super) const REFUSED: i32 = 65;

/// Compiles and exits if this process was started by [`Compiler::ChildProcess`](super::Compiler::ChildProcess).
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

fn run(id: &str, budget: &str) -> Result<(), String> {
    let (Ok(id), Ok(budget)) = (id.parse(), budget.parse()) else { return Err("invalid arguments".into()) };
    restrict(budget);
    let mut packed = Vec::new();
    io::stdin().read_to_end(&mut packed).map_err(|error| format!("cannot read the code: {error}"))?;
    let metered = instrument(id, &packed)?;
    drop(packed);
    let native = engine()?.precompile_component(&metered.component).map_err(describe)?;
    let mut output = io::stdout().lock();
    (output.write_all(&native))
        .and_then(|()| output.write_all(&metered.instantiation_steps.to_le_bytes()))
        .and_then(|()| output.flush())
        .map_err(|error| format!("cannot write the native code: {error}"))
}

/// Makes this process yield to the replica. A sandbox may refuse any of this, and the parent's watch still applies.
fn restrict(budget: u64) {
    #[cfg(target_os = "linux")]
    {
        _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL));
    }
    _ = rustix::process::nice(10);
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
