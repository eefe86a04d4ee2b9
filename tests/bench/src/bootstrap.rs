//! Bootstrapping a service: collects the replicas' identities and sends them all the same genesis.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use lockstep_client::{AdminClient, AdminError};
use lockstep_types::{FaultModel, Genesis, ServiceId};

use crate::BenchError;

/// How long to wait for the replicas' first responses.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The delay between two status calls.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Bootstraps a service on the replicas with these client addresses. `check` is called while waiting for a replica, and
/// can abort the wait.
///
/// # Errors
/// `check` fails, or a replica does not respond or rejects the genesis.
pub async fn send_genesis(
    clients: &[SocketAddr],
    token: &str,
    service: ServiceId,
    machine: &str,
    snapshot_bytes: u64,
    mut check: impl FnMut() -> Result<(), BenchError>,
) -> Result<(), BenchError> {
    let failed = |error: AdminError| BenchError::Failed(error.to_string());
    let mut admins = Vec::new();
    for client in clients {
        admins.push(AdminClient::connect(&client.to_string(), Some(token)).map_err(failed)?);
    }
    let mut voters = Vec::new();
    let began = Instant::now();
    for admin in &admins {
        let status = loop {
            match admin.status().await {
                Ok(status) => break status,
                Err(error) if began.elapsed() > TIMEOUT => return Err(failed(error)),
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
            check()?;
        };
        voters.push(status.replica);
    }
    let genesis = Genesis {
        service,
        fault_model: FaultModel::Crash,
        voters,
        machine: machine.to_owned(),
        sessions_max: Genesis::SESSIONS_MAX,
        reply_bytes_max: Genesis::REPLY_BYTES_MAX,
        snapshot_bytes,
    };
    for admin in &admins {
        admin.genesis(&genesis).await.map_err(failed)?;
    }
    Ok(())
}
