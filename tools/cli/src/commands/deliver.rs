//! `lockstep deliver`: runs the worker that delivers a state machine's messages.

use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use jiff::Timestamp;
use lockstep_delivery::Worker;

use crate::CliError;
use crate::connect::options::{ServiceOptions, TokenOptions};
use crate::files::resource::read_destinations;
use crate::signals::Signals;
use crate::text::one_line;

/// The time that running attempts get after a signal. Kubernetes kills a pod after 30 s by default.
const GRACE: Duration = Duration::from_secs(20);

/// Arguments of `deliver`.
#[derive(Debug, Args)]
pub struct DeliverArgs {
    /// File with a ReplicatedService, or only with its list of destinations, in YAML or JSON.
    #[arg(long, value_name = "FILE")]
    destinations: PathBuf,
    /// Directory with a file SECRET/KEY for each key of the Secrets that the destinations name. Changes take effect
    /// without a restart.
    #[arg(long, value_name = "DIR")]
    secrets: Option<PathBuf>,
    /// Address on which to serve /metrics, /healthz and /readyz.
    #[arg(long, value_name = "IP:PORT")]
    metrics_listen: Option<SocketAddr>,
    #[command(flatten)]
    pub(crate) service: ServiceOptions,
    #[command(flatten)]
    pub(crate) token: TokenOptions,
}

/// Delivers until a signal arrives. The service need not be running yet.
///
/// # Errors
/// Fails if the destinations are invalid, there are no credentials, or the address is not available.
pub async fn run(args: DeliverArgs) -> Result<(), CliError> {
    let destinations = read_destinations(&args.destinations)?;
    if destinations.is_empty() {
        return Err(CliError::Usage(format!("{} has no destinations", args.destinations.display())));
    }
    if args.secrets.is_none()
        && let Some(secret) = destinations.iter().flat_map(|destination| destination.secrets()).next()
    {
        return Err(CliError::Usage(format!("a destination needs the Secret {secret}; pass --secrets")));
    }

    let outbox = args.service.outbox(Some(&args.token))?;
    let secrets = args.secrets.unwrap_or_default();
    let worker = Worker::new(outbox, &destinations, &secrets, log).map_err(CliError::Usage)?;
    let mut signals = Signals::new()?;
    if let Some(address) = args.metrics_listen {
        let failed =
            |error| CliError::Failed(format!("failed to listen on {address}: {error}; check --metrics-listen"));
        let bound = worker.metrics().serve(address).map_err(failed)?;
        log(&format!("serving metrics on {bound}"));
    }
    worker.run(signals.next(), GRACE).await;
    Ok(())
}

fn log(line: &str) {
    // Delivery continues without a reader of the log.
    let _ = writeln!(std::io::stdout(), "{:.3} {}", Timestamp::now(), one_line(line));
}
