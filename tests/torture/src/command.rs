//! Runs system commands.

use std::ffi::OsStr;
use std::process::Command;

use lockstep_bench::BenchError;

/// Runs a command to completion.
///
/// # Errors
/// The command cannot be started or fails. The error contains the command line and its standard error.
pub(crate) fn run(command: &mut Command) -> Result<(), BenchError> {
    let output = command.output();
    let failed = |reason: String| {
        let arguments: Vec<_> =
            [command.get_program()].into_iter().chain(command.get_args()).map(OsStr::to_string_lossy).collect();
        BenchError::Failed(format!("{}: {reason}", arguments.join(" ")))
    };
    let output = output.map_err(|error| failed(error.to_string()))?;
    if output.status.success() {
        Ok(())
    } else {
        Err(failed(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
    }
}
