//! Selects the program that this executable runs, by the name under which it was started.

use std::path::Path;
use std::process::ExitCode;

use crate::{Cli, program};

/// The same as in `lockstep-replica`, because this executable also runs replicas.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The programs in the executable. The image and the release archives have one file, and links to it.
#[derive(Clone, Copy, Debug)]
pub enum Program {
    /// `lockstep`
    Lockstep,
    /// `kubectl-lockstep`
    Plugin,
    /// `lockstep-replica`
    Replica,
}

impl Program {
    fn invoked() -> Option<Program> {
        let executable = std::env::args_os().next()?;
        match Path::new(&executable).file_name()?.to_str()? {
            "lockstep" => Some(Program::Lockstep),
            "lockstep-replica" => Some(Program::Replica),
            // A user may give the plugin a shorter name.
            name if name.starts_with("kubectl-") => Some(Program::Plugin),
            _ => None,
        }
    }
}

/// Runs the program that the executable's name selects, or `default` under any other name.
pub fn main(default: Program) -> ExitCode {
    lockstep_wasm::run_compiler_if_requested();
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    if cfg!(target_feature = "crt-static") {
        use_built_in_resolvers();
    }
    match Program::invoked().unwrap_or(default) {
        Program::Lockstep => program::run("lockstep", Cli::from_command_line().command),
        Program::Replica => lockstep_replica::main(lockstep_replica::Args::from_command_line()),
        #[cfg(feature = "kubectl")]
        Program::Plugin => crate::kubectl::main(),
        #[cfg(not(feature = "kubectl"))]
        Program::Plugin => {
            eprintln!(
                "kubectl-lockstep: this build, from `make demo`, has no plugin; install it with \
                 `cargo install --locked --path client/kubectl`"
            );
            ExitCode::from(2)
        }
    }
}

/// Looks up hosts and users only in `/etc` and DNS. A static glibc would otherwise load the modules that the host's
/// `nsswitch.conf` lists, such as systemd's, and crash in them.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[allow(unsafe_code)]
fn use_built_in_resolvers() {
    use std::ffi::{c_char, c_int};

    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
    }
    for (database, services) in [(c"hosts", c"files dns"), (c"passwd", c"files")] {
        // SAFETY: The declaration is that of <nss.h>, both strings are static, and no other thread exists yet.
        unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
    }
}
