//! `lockstep schedules`: lists and cancels the schedules of a user's state machine.

use std::ffi::OsString;

use bytes::Bytes;
use clap::{Args, Subcommand};
use lockstep_client::state::{Range, Schedule, State};
use lockstep_types::control::BATCH_MAX;
use serde_json::{Value, json};

use super::kv::format::Format;
use super::state::explain;
use crate::CliError;
use crate::connect::kind::{Access, require_wasm};
use crate::connect::options::AdminOptions;
use crate::output::table::{Cell, render};
use crate::output::{OutputOptions, has_colours};
use crate::text::one_line;

/// Arguments of `schedules`.
#[derive(Debug, Args)]
pub struct SchedulesArgs {
    #[command(flatten)]
    pub(crate) admin: AdminOptions,
    #[command(flatten)]
    output: OutputOptions,
    /// List only the schedules whose names have this prefix.
    #[arg(long, global = true, value_name = "PREFIX", allow_negative_numbers = true)]
    prefix: Option<OsString>,
    /// Names in the arguments and in the output are hexadecimal.
    #[arg(long, global = true)]
    hex: bool,
    #[command(subcommand)]
    command: Option<SchedulesCommand>,
}

#[derive(Debug, Subcommand)]
enum SchedulesCommand {
    /// List the schedules by name, with their next runs in UTC. This is the default.
    #[command(after_help = "Example:\n  lockstep schedules list --prefix report/")]
    List,
    /// Cancel the named schedules, and the retries of their failed runs. Exits with 3 if there is none.
    ///
    /// The state machine is not told, and its next migration may set them again.
    #[command(after_help = "Example:\n  lockstep schedules cancel nightly")]
    Cancel {
        /// The names of the schedules.
        #[arg(value_name = "NAME", required = true, allow_negative_numbers = true)]
        names: Vec<OsString>,
    },
}

/// Runs one `schedules` command.
///
/// # Errors
/// Fails if the service refuses the request, or no schedule is affected.
pub async fn run(SchedulesArgs { admin, output, prefix, hex, command }: SchedulesArgs) -> Result<(), CliError> {
    let format = Format { output: output.output, hex, terminal: true };
    let Some(SchedulesCommand::Cancel { names }) = command else {
        let range = Range::new(format.decode(prefix.unwrap_or_default())?, BATCH_MAX as u32);
        require_wasm(&admin.service, "schedules", Access::Read).await?;
        return list(&admin.state()?, range, format).await;
    };
    if prefix.is_some() {
        return Err(CliError::Usage("--prefix applies only to a list".to_owned()));
    }
    let names: Vec<Bytes> = names.iter().map(|name| format.decode(name)).collect::<Result<_, _>>()?;
    require_wasm(&admin.service, "schedules", Access::Write).await?;
    let (state, mut count) = (admin.state()?, 0);
    // Half of a batch fits into a request even with the longest names.
    for names in names.chunks(BATCH_MAX / 2) {
        count += state.cancel_schedules(names.to_vec()).await.map_err(explain)?;
    }
    if count == 0 {
        return Err(CliError::Unmet("the state machine has set no such schedule".to_owned()));
    }
    let text = format!("cancelled {count} {}", if count == 1 { "schedule" } else { "schedules" });
    format.output.print(text.as_bytes(), &json!({ "count": count }))
}

async fn list(state: &State, mut range: Range, format: Format) -> Result<(), CliError> {
    let (mut schedules, mut has_more) = (Vec::new(), true);
    while has_more {
        let page = state.schedules(range.clone()).await?;
        let Some(last) = page.items.last() else { break };
        (range, has_more) = (range.after(&last.name), page.has_more);
        schedules.extend(page.items);
    }
    let row = |it: &Schedule| {
        let name = String::from_utf8_lossy(&format.cell(&it.name)).into_owned();
        [name, one_line(&it.cron), one_line(&it.zone), next_run(it).unwrap_or("never".to_owned())].map(Cell::from)
    };
    let text = match Vec::from_iter(schedules.iter().map(row)) {
        rows if rows.is_empty() => format!("no {}schedule is set", if range.prefix.is_empty() { "" } else { "such " }),
        rows => render(["NAME", "CRON", "ZONE", "NEXT RUN"], &rows, has_colours()),
    };
    let value = |it: &Schedule| {
        let mut value = json!({"cron": it.cron, "zone": it.zone, "nextRun": next_run(it)});
        let (field, name) = format.field("name", &it.name);
        value[field] = name;
        value
    };
    format
        .output
        .print(text.trim_end().as_bytes(), &json!({ "schedules": Value::from_iter(schedules.iter().map(value)) }))
}

fn next_run(schedule: &Schedule) -> Option<String> {
    Some(jiff::Timestamp::from_millisecond(schedule.next?.as_millis().try_into().ok()?).ok()?.to_string())
}
