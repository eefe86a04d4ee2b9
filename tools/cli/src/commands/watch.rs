//! `lockstep watch`: prints the events of a user's state machine.

use std::io::Write;

use clap::Args;
use lockstep_client::{FailureCode, MachineEvent, Watch, WatchError, WatchOptions};
use serde_json::{Map, json};

use crate::CliError;
use crate::connect::kind::{Access, require_wasm};
use crate::connect::options::ServiceOptions;
use crate::output::{Output, OutputOptions};
use crate::signals::Signals;
use crate::text::{one_line, text_or_hex};
use crate::values::positive;

/// Arguments of `watch`.
#[derive(Debug, Args)]
pub struct WatchArgs {
    /// Start after the event with this sequence number. 0 starts at the first event. By default, only new events are
    /// printed.
    #[arg(long, value_name = "SEQUENCE")]
    after: Option<u64>,
    /// Print only the events whose topic starts with PREFIX.
    #[arg(long, value_name = "PREFIX")]
    topic: Option<String>,
    /// Exit after this many events.
    #[arg(long, value_name = "COUNT", value_parser = positive)]
    count: Option<u64>,
    #[command(flatten)]
    pub(crate) service: ServiceOptions,
    #[command(flatten)]
    output: OutputOptions,
}

/// Prints events until the count is reached or a signal arrives.
///
/// # Errors
/// Fails if the history was compacted, or no replica serves the watch within the timeout.
pub async fn run(args: WatchArgs) -> Result<(), CliError> {
    let client = args.service.client()?;
    require_wasm(&args.service, "watch", Access::Read).await?;
    let mut options = WatchOptions::default().topic_prefix(args.topic.unwrap_or_default());
    if let Some(position) = args.after {
        options = options.after(position);
    }
    let mut watch = client.machine().watch(options).await.map_err(|error| explain(&error, None))?;
    let mut signals = Signals::new()?;
    eprintln!("lockstep: watching the events after {}", watch.position());
    for _ in 0..args.count.unwrap_or(u64::MAX) {
        let event = tokio::select! {
            event = watch.next() => event.map_err(|error| explain(&error, Some(&watch)))?,
            interrupt = signals.next() => {
                let message = format!("interrupted; resume with --after {}", watch.position());
                return Err(CliError::Interrupted { code: interrupt.code(), message });
            }
        };
        std::io::stdout().write_all(render(args.output.output, &event)?.as_bytes())?;
    }
    Ok(())
}

/// Formats an event as one line, or as one YAML document.
fn render(output: Output, MachineEvent { sequence, topic, payload }: &MachineEvent) -> Result<String, CliError> {
    let fields =
        [("sequence".into(), json!(sequence)), ("topic".into(), json!(topic)), text_or_hex("payload", payload)];
    Ok(match output.structured(&Map::from_iter(fields))? {
        Some(document) if output == Output::Yaml => format!("---\n{document}"),
        Some(line) => line,
        None => format!("{sequence}\t{}\t{}\n", one_line(topic), one_line(payload)),
    })
}

fn explain(error: &WatchError, watch: Option<&Watch>) -> CliError {
    CliError::Failed(match (error, watch) {
        (WatchError::Denied(failure), _) if failure.code == FailureCode::PermissionDenied => {
            return CliError::Denied(error.to_string());
        }
        (WatchError::Compacted { compacted, .. }, _) => {
            format!("{error}; --after {compacted} starts at the oldest remaining event")
        }
        (_, Some(watch)) => format!("{error}; resume with --after {}", watch.position()),
        (_, None) => error.to_string(),
    })
}
