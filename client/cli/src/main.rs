//! Entry point of the `lockstep` binary.

use std::process::ExitCode;

use lockstep_cli::Cli;

/// The same as in `lockstep-replica`, because this program also runs replicas.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    lockstep_wasm::run_compiler_if_requested();
    lockstep_cli::run("lockstep", Cli::from_command_line().command)
}
