//! Bootstrapping a service: collects the replicas' identities and sends them all the same genesis.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use lockstep_client::proof::{AdminPin, SecretKey, Signer as _};
use lockstep_client::{AdminClient, AdminError, Credentials, Routes};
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
    check: impl FnMut() -> Result<(), BenchError>,
) -> Result<(), BenchError> {
    let adapt = |genesis| Genesis { service, machine: machine.to_owned(), snapshot_bytes, ..genesis };
    send(&Routes::default(), clients, Some(token), adapt, check).await.map(drop)
}

/// Bootstraps a key-value service through routes that hold an admin certificate.
///
/// # Errors
/// See [`send_genesis`].
pub async fn send_tls_genesis(
    routes: &Routes,
    clients: &[SocketAddr],
    service: ServiceId,
    check: impl FnMut() -> Result<(), BenchError>,
) -> Result<(), BenchError> {
    send(routes, clients, None, |genesis| Genesis { service, ..genesis }, check).await.map(drop)
}

/// Bootstraps a Byzantine key-value service with a new admin key, and returns the admin's credentials.
///
/// # Errors
/// See [`send_genesis`].
pub async fn send_byzantine_genesis(
    clients: &[SocketAddr],
    token: &str,
    check: impl FnMut() -> Result<(), BenchError>,
) -> Result<Credentials, BenchError> {
    let key = SecretKey::generate();
    let seal = |genesis| AdminPin::seal(genesis, &key.public_key());
    let genesis = send(&Routes::default(), clients, Some(token), seal, check).await?;
    Ok(Credentials::new(genesis, key))
}

/// Sends the replicas the genesis that `adapt` makes from one with their identities and the default settings.
///
/// # Errors
/// See [`send_genesis`].
pub async fn send(
    routes: &Routes,
    clients: &[SocketAddr],
    token: Option<&str>,
    adapt: impl FnOnce(Genesis) -> Genesis,
    mut check: impl FnMut() -> Result<(), BenchError>,
) -> Result<Genesis, BenchError> {
    let failed = |error: AdminError| BenchError::Failed(error.to_string());
    let mut admins = Vec::new();
    for client in clients {
        admins.push(AdminClient::connect_by(routes, &client.to_string(), token).map_err(failed)?);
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
    let genesis = adapt(Genesis {
        service: ServiceId::from_bytes([0; 16]),
        fault_model: FaultModel::Crash,
        voters,
        machine: Genesis::MACHINES[0].to_owned(),
        sessions_max: Genesis::SESSIONS_MAX,
        reply_bytes_max: Genesis::REPLY_BYTES_MAX,
        snapshot_bytes: Genesis::SNAPSHOT_BYTES,
    });
    for admin in &admins {
        admin.genesis(&genesis).await.map_err(failed)?;
    }
    Ok(genesis)
}
