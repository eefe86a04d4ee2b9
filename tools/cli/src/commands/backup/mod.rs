//! `lockstep backup`: the command line of `lockstep-backup`.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`args`] | the subcommands and their options |
//! | [`source`] | finds the replicas of the service that is backed up |
//! | [`mod@write`] | `create`, `archive`, `prune` and `delete` |
//! | [`read`] | `list` and `verify` |
//! | [`search`] | finds the service that a command means, also in the directories of its sites |
//! | [`restore`] | `restore` |
//! | [`space`] | warns before a store is full |

mod args;
mod read;
mod restore;
mod search;
mod source;
mod space;
mod write;

use std::sync::Mutex;

use lockstep_backup::{Backup, BackupError, Progress, Range, RestoreError, format_time};
use lockstep_types::ServiceId;
use serde_json::{Value, json};

use args::BackupCommand;
pub use args::{BackupArgs, open_store};
pub use search::select;
pub use source::{Source, find};

use crate::CliError;
use crate::output::completeness::{self, Printed, incomplete};
use crate::output::progress::{self, ProgressBar};
use crate::text::one_line;

/// Runs one `backup` command.
///
/// # Errors
/// Fails if the store or the service does, or a backup is damaged.
pub async fn run(BackupArgs { output, report, command }: BackupArgs) -> Result<(), CliError> {
    let result = match command {
        BackupCommand::Create(args) => write::create(args).await,
        BackupCommand::List(args) => match &args.before_founding {
            Some(resource) => search::before_founding(&args, resource).await,
            None => read::list(args).await,
        },
        BackupCommand::Verify(args) => read::verify(args).await,
        BackupCommand::Prune(args) => write::prune(args).await,
        BackupCommand::Delete(args) => write::delete(args).await,
        BackupCommand::Archive(args) => write::archive(args).await,
        BackupCommand::Restore(args) => restore::run(args).await,
    };
    if let Ok((_, value)) = &result {
        report.write(value)?;
    }
    completeness::print(output.output, result)
}

/// Converts an error. If the store leads only to an earlier state, `advise` gets the height of that state.
fn with_advice(error: BackupError, advise: impl FnOnce(u64) -> String) -> CliError {
    match error {
        BackupError::Incomplete { cause, reachable } => {
            incomplete(json!({"reachableHeight": reachable.get()}), &cause, &advise(reachable.get()))
        }
        error => error.into(),
    }
}

impl From<BackupError> for CliError {
    fn from(error: BackupError) -> Self {
        // The message may quote a store or a faulty replica.
        let message = one_line(error.to_string());
        match error {
            BackupError::Settings(_) => CliError::Usage(message),
            BackupError::NotPermitted(_) => CliError::Denied(message),
            _ => CliError::Failed(message),
        }
    }
}

impl From<RestoreError> for CliError {
    fn from(error: RestoreError) -> Self {
        let message = one_line(error.to_string());
        match error {
            RestoreError::NotPermitted(_) => CliError::Denied(message),
            _ => CliError::Failed(message),
        }
    }
}

fn describe(backup: &Backup) -> Value {
    json!({
        "name": backup.name.as_str(),
        "service": backup.service().to_string(),
        "height": backup.height().get(),
        "time": format_time(backup.time),
        "digest": backup.digest().to_hex(),
        "bytes": backup.bytes(),
    })
}

fn describe_range(service: ServiceId, range: &Range) -> Value {
    json!({
        "service": service.to_string(),
        "fromHeight": range.first.get(),
        "toHeight": range.last.get(),
        "fromTime": format_time(range.since),
        "toTime": format_time(range.until),
    })
}

/// Formats one line for each range that has more than a single backup.
fn range_lines(ranges: &[Range]) -> String {
    let line = |range: &Range| {
        let since = format_time(range.since);
        let until = format_time(range.until);
        format!("recoverable: heights {} to {}, {since} to {until}\n", range.first, range.last)
    };
    ranges.iter().filter(|range| range.since < range.until).map(line).collect()
}

/// Shows one bar or spinner for each activity. The last one disappears with the last clone of the result.
pub fn show_progress() -> Progress {
    let current: Mutex<Option<(&str, ProgressBar)>> = Mutex::default();
    Progress::new(move |activity, done, total| {
        let Ok(mut current) = current.lock() else { return };
        // A new activity first drops the bar of the previous one.
        current.take_if(|(shown, _)| *shown != activity);
        let start = || if total == 0 { progress::spinner(activity) } else { progress::bar(activity, total) };
        let (_, bar) = current.get_or_insert_with(|| (activity, start()));
        bar.set_length(total);
        bar.set_position(done);
    })
}
