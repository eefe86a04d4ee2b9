//! The `lockstep-replica` binary. Run it with `--help` for its options.

use std::process::ExitCode;

use clap::Parser;

/// Run one replica of a replicated service.
#[derive(Parser)]
#[command(name = "lockstep-replica", version)]
struct Cli {
    #[command(flatten)]
    args: lockstep_replica::Args,
}

fn main() -> ExitCode {
    lockstep_wasm::run_compiler_if_requested();
    // Enables a planted bug, to verify that `make torture PLANTED=no-fsync` detects it.
    #[cfg(planted)]
    if let Ok(bug) = std::env::var("LOCKSTEP_PLANTED") {
        assert!(lockstep_types::planted::plant(&bug), "unknown planted bug {bug:?}");
    }
    lockstep_replica::main(Cli::parse().args)
}
