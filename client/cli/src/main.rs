//! Entry point of the `lockstep` binary.

use std::process::ExitCode;

fn main() -> ExitCode {
    lockstep_cli::main(lockstep_cli::Program::Lockstep)
}
