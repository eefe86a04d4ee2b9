//! Both ends of `Peer.SyncEpochs`, with which two Byzantine replicas exchange membership changes before their Hellos.
//!
//! A replica admits only members. One that has just joined, or that returns after a long time, may know none of the
//! current ones. Each change carries a certificate, so it can come from anyone.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lockstep_proof::{Ed25519, Encoding, EpochChange, History, PublicKey, Verified, verify};
use lockstep_replica_net::threads::blocking;
use lockstep_types::{Epoch, ServiceId};
use lockstep_wire::convert::{id_bytes, service_id};
use lockstep_wire::v1;
use lockstep_wire::v1::peer_client::PeerClient;
use tokio::time::timeout;
use tonic::Status;
use tonic::transport::Channel;

use super::{ByzantinePeers, HelloError};
use crate::process::{Process, Running};

/// The most changes in one message. They fit into the size limit of a message from an unidentified peer.
const PAGE_CHANGES: usize = 32;
/// The timeout of one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Exchanges changes with a peer until neither side learns anything. It does nothing in the crash model.
pub(super) async fn sync(running: &Running, client: &mut PeerClient<Channel>) -> Result<(), Status> {
    let Some(byzantine) = running.peers.byzantine() else { return Ok(()) };
    // The highest epoch that the peer has claimed. The first call precedes any claim, and so carries no changes.
    let mut theirs: Option<Epoch> = None;
    loop {
        let request = page(running.shared.genesis.service, &byzantine.history(), theirs);
        let call = client.sync_epochs(request);
        let late = |_| Status::deadline_exceeded("timed out waiting for the peer's membership changes");
        let reply = timeout(CALL_TIMEOUT, call).await.map_err(late)??.into_inner();
        let has_learned = learn(running, byzantine, reply.changes).await?;

        let claimed = Epoch::new(reply.epoch);
        let ours = byzantine.history().newest().epoch();
        // Each further call needs progress on one side, so a hostile peer cannot keep this loop running.
        let has_peer_advanced = Some(claimed) > theirs;
        let can_send_more = claimed < ours && has_peer_advanced;
        let can_learn_more = claimed > ours && has_learned;
        if !can_send_more && !can_learn_more {
            return Ok(());
        }
        theirs = theirs.max(Some(claimed));
    }
}

/// Learns the caller's changes, and returns those that the caller lacks.
pub(super) async fn serve(
    process: &Process,
    key: Option<PublicKey>,
    request: v1::EpochPage,
) -> Result<v1::EpochPage, Status> {
    let running = process.running().ok_or_else(|| Status::unavailable(process.not_running_reason()))?;
    let (Some(byzantine), Some(key)) = (running.peers.byzantine(), key) else {
        return Err(Status::failed_precondition("this service has the crash fault model"));
    };
    let theirs = service_id("service_id", &request.service_id)?;
    let ours = running.shared.genesis.service;
    if theirs != Some(ours) {
        let theirs = theirs.map_or_else(|| "none".to_owned(), |service| service.to_string());
        return Err(HelloError::OtherService { replica: key.replica_id(), theirs, ours }.into());
    }

    let _permit = byzantine.epochs_permit(key).await;
    learn(running, byzantine, request.changes).await?;
    Ok(page(ours, &byzantine.history(), Some(Epoch::new(request.epoch))))
}

/// Returns this replica's epoch, and the first changes that a peer at the epoch `receiver` lacks, if that is known.
fn page(service: ServiceId, history: &History, receiver: Option<Epoch>) -> v1::EpochPage {
    let missing = match receiver {
        Some(epoch) => history.changes_from(epoch),
        None => &[],
    };
    v1::EpochPage {
        service_id: id_bytes(service.as_bytes()),
        epoch: history.newest().epoch().get(),
        changes: missing.iter().take(PAGE_CHANGES).map(Encoding::encode).collect(),
    }
}

/// Verifies changes and passes the new ones to the engine. Returns whether this replica's epoch has risen.
async fn learn(running: &Running, byzantine: &ByzantinePeers, changes: Vec<Bytes>) -> Result<bool, Status> {
    if changes.is_empty() {
        return Ok(false);
    }
    let service = running.shared.genesis.service;
    let history = byzantine.history();
    let verifier = Arc::clone(&byzantine.verifier);
    let before = history.newest().epoch();
    let verified = blocking(move || verify_page(service, &verifier, History::clone(&history), changes)).await;
    let verified = verified.map_err(|error| Status::invalid_argument(format!("invalid membership change: {error}")))?;
    running.core.learn_epochs(verified).await?;
    Ok(byzantine.history().newest().epoch() > before)
}

/// Returns the changes that continue `history`. The signers are checked first, so that a stranger's signatures cost
/// nothing.
fn verify_page(
    service: ServiceId,
    verifier: &Ed25519,
    mut history: History,
    changes: Vec<Bytes>,
) -> Result<Vec<Verified<EpochChange>>, Box<dyn std::error::Error + Send + Sync>> {
    let mut verified = Vec::new();
    for bytes in changes.into_iter().take(PAGE_CHANGES) {
        let change = EpochChange::decode(bytes)?;
        let is_new = history.extend(&change)?;
        if is_new {
            verified.push(verify(service, verifier, change)?);
        }
    }
    Ok(verified)
}
