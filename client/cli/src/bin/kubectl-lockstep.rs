//! Entry point of the `kubectl lockstep` plugin. kubectl finds it by the binary's name.

use std::process::ExitCode;

fn main() -> ExitCode {
    lockstep_cli::kubectl::main()
}
