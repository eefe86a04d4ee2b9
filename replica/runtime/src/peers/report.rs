//! Both ends of `Peer.Report`, with which a replica relays the status of a member that its client cannot reach.

use std::time::Duration;

use lockstep_types::Slot;
use lockstep_wire::{StatusReport, v1};
use tokio::time::timeout;
use tonic::Status;

use crate::peers::dial;
use crate::process::{Process, Running};
use crate::status;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// A Byzantine replica can neither believe a peer nor vouch for it.
fn check_model(process: &Process) -> Result<(), Status> {
    if process.args.is_byzantine() {
        return Err(Status::failed_precondition("a Byzantine replica relays no status"));
    }
    Ok(())
}

pub(super) async fn serve(process: &Process) -> Result<v1::StatusResponse, Status> {
    check_model(process)?;
    Ok(status::of_process(process, false).await.into())
}

/// Asks a connected member for its status, on a connection of its own.
pub(crate) async fn fetch(process: &Process, running: &Running, member: Slot) -> Result<StatusReport, Status> {
    check_model(process)?;
    let address = running.peers.address_of(member);
    // Operators recognise a missing link by these words, because other failures have the same code.
    let address = address
        .ok_or_else(|| Status::unavailable(format!("the replica that relays statuses is not connected to {member}")))?;
    let call = async {
        let (mut client, _link) = dial::connect(process, &address).await?;
        client.report(v1::StatusRequest {}).await
    };
    let late = |_| Status::unavailable(format!("{member} did not answer in time"));
    let response = timeout(ANSWER_TIMEOUT, call).await.map_err(late)??.into_inner();
    response.try_into().map_err(|error| Status::unavailable(format!("{member} sent an invalid status: {error}")))
}
