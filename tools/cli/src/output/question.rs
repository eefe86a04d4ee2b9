//! Asks the user before a step that cannot be undone.

use std::io::{IsTerminal, stdin};

use tokio::task::spawn_blocking;

use crate::CliError;

/// Asks a question about `what` on the terminal, and succeeds if the answer is `yes`.
///
/// # Errors
/// Fails on any other answer, or if standard input is not a terminal.
pub async fn confirm(question: &str, what: &str) -> Result<(), CliError> {
    if !stdin().is_terminal() {
        return Err(CliError::Usage(format!("standard input is not a terminal; confirm {what} with --yes")));
    }
    eprint!("{question} Type yes to continue: ");
    let answer = spawn_blocking(|| stdin().lines().next()).await.map_err(CliError::failed)?;
    match answer {
        Some(Ok(answer)) if answer.trim().eq_ignore_ascii_case("yes") => Ok(()),
        _ => Err(CliError::Failed(format!("{what} was not confirmed; nothing was changed"))),
    }
}
