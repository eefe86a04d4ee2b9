//! The `lockstep` program. Its code is in `tools/cli`.
//!
//! This package exists because users run `cargo install --path client/cli`. The tests that run the program are here
//! too, since Cargo builds a binary only for the tests of its own package.

use std::process::ExitCode;

fn main() -> ExitCode {
    lockstep_cli::main(lockstep_cli::Program::Lockstep)
}
