//! `lockstep gateway`: serves unsigned gRPC and HTTP calls for a service with the Byzantine fault model.

use std::io::Write;
use std::net::SocketAddr;

use clap::Args;
use lockstep_replica::Gateway;
use tokio::net::TcpListener;

use crate::CliError;
use crate::connect::options::ServiceOptions;
use crate::signals::Signals;

/// Arguments of `gateway`.
#[derive(Debug, Args)]
pub struct GatewayArgs {
    /// Address on which to serve gRPC and HTTP. The default is on loopback, because the gateway signs the requests of
    /// anyone who reaches it, and its responses carry no proof.
    #[arg(long, env = "LOCKSTEP_GATEWAY_LISTEN", default_value = "127.0.0.1:7399", value_name = "IP:PORT")]
    listen: SocketAddr,
    #[command(flatten)]
    pub(crate) service: ServiceOptions,
}

/// Serves until a signal arrives.
///
/// # Errors
/// Fails if there are no credentials, or the address is not available.
pub async fn run(args: GatewayArgs) -> Result<(), CliError> {
    let gateway = Gateway::new(args.service.client()?).ok_or_else(|| {
        CliError::Usage(
            "the gateway needs the credentials of a service with the Byzantine fault model: pass --credentials or set \
             LOCKSTEP_CREDENTIALS; a service with the crash model serves unsigned calls itself"
                .to_owned(),
        )
    })?;
    let mut signals = Signals::new()?;
    let unavailable = |error| CliError::Failed(format!("failed to listen on {}: {error}; check --listen", args.listen));
    let listener = TcpListener::bind(args.listen).await.map_err(unavailable)?;
    let address = listener.local_addr().map_err(unavailable)?;
    if !address.ip().is_loopback() {
        eprintln!("lockstep: warning: anyone who reaches {address} can read and write with the gateway's key");
    }
    if args.service.credentials.as_ref().is_some_and(|credentials| credentials.is_admin()) {
        eprintln!(
            "lockstep: warning: the gateway holds the admin key, which cannot be rotated; give it a key of its own \
             with `lockstep key create`"
        );
    }
    // The service may start later, as when the gateway is a sidecar.
    if let Err(error) = gateway.machine_status().await {
        eprintln!("lockstep: warning: the gateway is not ready: {error}");
    }
    writeln!(std::io::stdout(), "gateway for service {} listening on {address}", gateway.genesis().service)?;
    let shutdown = Box::pin(async {
        signals.next().await;
    });
    gateway.serve(listener, shutdown).await.map_err(|error| CliError::Failed(format!("the gateway failed: {error}")))
}
