//! `lockstep gateway`: serves unsigned gRPC and HTTP calls for a service with the Byzantine fault model.

use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use lockstep_client::Client;
use lockstep_client::proof::Signer;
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
    /// Address of the web port, which serves only the routes that the state machine opens to users and guests. The
    /// admin must trust the gateway's key, with `lockstep key trust`.
    #[arg(long, env = "LOCKSTEP_WEB_LISTEN", value_name = "IP:PORT", requires = "web_config")]
    web_listen: Option<SocketAddr>,
    /// File with the origins and issuers of the web port, as `lockstep web-config` writes it. The gateway applies
    /// changes within a second.
    #[arg(long, env = "LOCKSTEP_WEB_CONFIG", value_name = "FILE", requires = "web_listen")]
    web_config: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) service: ServiceOptions,
}

/// Serves until a signal arrives.
///
/// # Errors
/// Fails if there are no credentials, or the address is not available.
pub async fn run(args: GatewayArgs) -> Result<(), CliError> {
    let client = args.service.client()?;
    let mut gateway = Gateway::new(client.clone()).ok_or_else(|| {
        CliError::Usage(
            "the gateway needs the credentials of a service with the Byzantine fault model: pass --credentials or set \
             LOCKSTEP_CREDENTIALS; a service with the crash model serves unsigned calls itself"
                .to_owned(),
        )
    })?;

    let mut signals = Signals::new()?;
    let (listener, address) = listen(args.listen, "--listen").await?;
    let mut web_address = None;
    if let (Some(wanted), Some(config)) = (args.web_listen, args.web_config.clone()) {
        let (listener, address) = listen(wanted, "--web-listen").await?;
        gateway = gateway.with_web(listener, config).map_err(CliError::Usage)?;
        web_address = Some(address);
    }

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
    } else if web_address.is_some() {
        warn_unless_trusted(&client, &args.service).await;
    }

    if let Some(address) = web_address {
        writeln!(std::io::stdout(), "web port on {address}")?;
    }
    writeln!(std::io::stdout(), "gateway for service {} listening on {address}", gateway.genesis().service)?;
    let shutdown = Box::pin(async {
        signals.next().await;
    });
    // A client that stays until the timeout does not make the command fail.
    let _ = gateway.serve(listener, shutdown).await;
    Ok(())
}

async fn listen(address: SocketAddr, option: &str) -> Result<(TcpListener, SocketAddr), CliError> {
    let unavailable = |error| CliError::Failed(format!("failed to listen on {address}: {error}; check {option}"));
    let listener = TcpListener::bind(address).await.map_err(unavailable)?;
    let bound = listener.local_addr().map_err(unavailable)?;
    Ok((listener, bound))
}

/// Warns if the service does not trust the gateway's key. The admin key is always trusted.
async fn warn_unless_trusted(client: &Client, service: &ServiceOptions) {
    let Some(credentials) = &service.credentials else { return };
    if credentials.is_admin() {
        return;
    }
    let key = credentials.key().public_key().to_string();
    match client.machine().gateways().await {
        Ok(trusted) if trusted.contains(&key) => {}
        Ok(_) => eprintln!(
            "lockstep: warning: the service refuses all requests from the web port until the admin runs `lockstep key \
             trust {key}`"
        ),
        Err(error) => eprintln!("lockstep: warning: failed to check that the gateway's key is trusted: {error}"),
    }
}
