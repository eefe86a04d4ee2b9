//! Runs a command as a program: sets up logging and a runtime, and reports the result.

pub mod arguments;
pub mod dispatch;
pub mod help;
pub mod tree;

use std::io::IsTerminal as _;
use std::process::ExitCode;

use crate::connect::credentials;
use crate::program::dispatch::execute;
use crate::program::help::LOCAL_COMMANDS;
use crate::{CliError, Command};

/// Runs a command and prints any error to standard error, prefixed with `program`.
///
/// Must be called on the main thread, because the replicas of `lockstep dev` are killed when the thread that spawned
/// them exits.
pub fn run(program: &str, command: Command) -> ExitCode {
    // A replica sets up its own logging and runtime.
    if let Command::Replica(args) = command {
        return lockstep_replica::main(*args);
    }
    block_on(program, execute(command))
}

/// Sets up logging and a runtime, runs `work`, and reports its result as [`run`] does.
pub fn block_on(program: &str, work: impl Future<Output = Result<(), CliError>>) -> ExitCode {
    // The commands report failed Kubernetes API calls themselves.
    let default_filter = "warn,kube_client=off";
    let filter = tracing_subscriber::EnvFilter::try_from_default_env().unwrap_or_else(|_| default_filter.into());
    let colours = std::io::stderr().is_terminal();
    let logger = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(colours).with_writer(std::io::stderr);
    // The logger would report a closed standard error with the standard `eprintln!`, which then panics.
    logger.log_internal_errors(false).init();
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("{program}: failed to start the async runtime: {error}");
            return ExitCode::FAILURE;
        }
    };
    let result = runtime.block_on(work);
    // Do not wait for blocking tasks, such as a pending DNS lookup.
    runtime.shutdown_background();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error @ (CliError::OutputClosed | CliError::Reported)) => ExitCode::from(error.code()),
        Err(error) => {
            let message = credentials::with_remedy(error.to_string());
            eprintln!("{program}: {}", advise_through(program, &message));
            ExitCode::from(error.code())
        }
    }
}

/// Rewrites the commands that a message advises for `program`, because a user of the plugin may not have `lockstep`.
/// The plugin refuses the [local commands](LOCAL_COMMANDS), so those stay as they are.
fn advise_through(program: &str, message: &str) -> String {
    let mut parts = message.split("`lockstep ");
    let mut advised = parts.next().unwrap_or_default().to_owned();
    // Each further part starts with the name of a command.
    for part in parts {
        let command = part.split([' ', '`']).next().unwrap_or_default();
        let advised_program = if LOCAL_COMMANDS.contains(&command) { "lockstep" } else { program };
        advised += &format!("`{advised_program} {part}");
    }
    advised
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plugin_advises_its_own_commands() {
        let message = "run `lockstep why`, `kubectl lockstep list` or `lockstep dev`";
        assert_eq!(advise_through("lockstep", message), message);
        assert_eq!(
            advise_through("kubectl lockstep", message),
            message.replace("`lockstep why", "`kubectl lockstep why")
        );
    }

    #[test]
    fn plugin_leaves_advice_for_local_commands_unchanged() {
        for message in [
            "send the call to a `lockstep gateway`",
            "run `lockstep bootstrap`",
            "renew it with `lockstep certificate issue`, or restart `lockstep dev`",
            "run `lockstep web-config web.json`",
        ] {
            assert_eq!(advise_through("kubectl lockstep", message), message);
        }
    }
}
