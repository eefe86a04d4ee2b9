//! The `lockstep-replica` binary. Run it with `--help` for its options.

use std::process::ExitCode;

/// Requests allocate many small buffers that other threads free, which is slow with the C library's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    lockstep_wasm::run_compiler_if_requested();
    // Enables a planted bug, to verify that `make torture PLANTED=no-fsync` detects it.
    #[cfg(planted)]
    if let Ok(bug) = std::env::var("LOCKSTEP_PLANTED") {
        assert!(lockstep_types::planted::plant(&bug), "unknown planted bug {bug:?}");
    }
    lockstep_replica::main(lockstep_replica::Args::from_command_line())
}
