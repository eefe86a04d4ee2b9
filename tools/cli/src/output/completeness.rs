//! The rule that success means complete, for the commands that restore, import, export or verify.
//!
//! A command that delivers less than was asked for fails, unless `--allow-incomplete` accepts the loss. Either way, its
//! structured result has `complete: false`, and says in `missing` what it lacks.

use clap::Args;
use serde_json::{Value, json};

use crate::CliError;
use crate::output::Output;
use crate::text::one_line;

/// The result of a command, as text and in structured form.
pub type Printed = (String, Value);

/// The option that accepts a loss.
#[derive(Clone, Copy, Debug, Args)]
pub struct LossOptions {
    /// Succeed even if data is missing. The result says what it lacks.
    #[arg(long)]
    pub allow_incomplete: bool,
}

impl LossOptions {
    /// Adds to a result whether it is complete.
    ///
    /// # Errors
    /// Fails with `advice` if something is `missing` and the user has not accepted that.
    pub fn judge(self, (text, value): Printed, missing: Option<&str>, advice: &str) -> Result<Printed, CliError> {
        match missing {
            None => Ok((text, with_completeness(value, None))),
            Some(cause) if !self.allow_incomplete => Err(incomplete(value, cause, advice)),
            Some(cause) => Ok((format!("{text}\nincomplete: {}", one_line(cause)), with_completeness(value, missing))),
        }
    }
}

/// Adds the fields `complete` and `missing` to an object.
pub fn with_completeness(mut value: Value, missing: Option<&str>) -> Value {
    value["complete"] = json!(missing.is_none());
    if let Some(missing) = missing {
        value["missing"] = json!(missing);
    }
    value
}

/// Returns the error for a result that lacks something.
pub fn incomplete(value: Value, missing: &str, advice: &str) -> CliError {
    let message = one_line(format!("{missing}; {advice}"));
    let mut result = with_completeness(value, Some(missing));
    result["error"] = json!(message);
    CliError::Incomplete { message, result: Box::new(result) }
}

/// Prints a result. In a structured format, it also prints one that is incomplete.
///
/// # Errors
/// Returns the error in `result`, or fails if standard output cannot be written.
pub fn print(output: Output, result: Result<Printed, CliError>) -> Result<(), CliError> {
    if let Err(CliError::Incomplete { result, .. }) = &result
        && output != Output::Table
    {
        output.print(b"", result)?;
    }
    let (text, value) = result?;
    output.print(text.as_bytes(), &value)
}
