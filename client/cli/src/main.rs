//! Entry point of the `lockstep` binary.

use std::process::ExitCode;

use lockstep_cli::Cli;

/// The same as in `lockstep-replica`, because this program also runs replicas.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    lockstep_wasm::run_compiler_if_requested();
    // The image's replica is a link to this program, which contains one for `lockstep dev`.
    if lockstep_cli::is_invoked_as("lockstep-replica") {
        return lockstep_replica::main(lockstep_replica::Args::from_command_line());
    }
    lockstep_cli::run("lockstep", Cli::from_command_line().command)
}
