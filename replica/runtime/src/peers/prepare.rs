//! Both ends of `Peer.PrepareCode`, with which a replica makes the members compile code before it activates that code.

use std::time::Duration;

use lockstep_machine::{Code, try_reading};
use lockstep_replica_ingress::admin::Readiness;
use lockstep_types::{CodeId, CodeLimits, ReplicaId, Slot};
use lockstep_wasm::Preparation;
use lockstep_wire::convert::{id_bytes, replica_id};
use lockstep_wire::machine::{code_id, code_id_bytes};
use lockstep_wire::v1;
use lockstep_wire::v1::prepare_code_response::State;
use tokio::time::timeout;
use tonic::Status;

use crate::peers::dial;
use crate::process::{Process, Running};

/// The time within which a member must answer. It only reports its progress, so it does not need longer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The round trips that are added to it: for TCP, for TLS and for the call.
const CALL_ROUND_TRIPS: u64 = 3;

/// Returns the limits of the active code, if there is any.
pub(crate) fn active_limits(running: &Running) -> Option<CodeLimits> {
    let views = running.core.published.views.borrow();
    let deployment = &views.as_ref()?.status().deployment;
    if deployment.active.is_some() { Some(deployment.limits) } else { None }
}

/// Makes this replica compile stored code, unless it has already done so. Never blocks.
pub(crate) fn prepare_here(running: &Running, id: CodeId, limits: CodeLimits) -> Readiness {
    // Code is named by its hash, so a state that is being rebuilt has the right one too.
    let view = running.core.published.views.borrow().clone();
    let code = view.and_then(|view| try_reading(|| view.code(id)).ok()?);
    let (Some(machine), Some(code)) = (&running.wasm, code) else { return Readiness::NotStored };

    let memory = running.core.status.borrow().usage.resources.and_then(|resources| resources.memory_bytes);
    let memory = memory.or_else(lockstep_wasm::memory_limit);
    if let Some(bytes) = memory
        && let Some(shortage) = limits.new_shortage(active_limits(running), bytes)
    {
        return Readiness::Failed(shortage);
    }

    match machine.prepare(&Code { limits, ..code }) {
        Preparation::Ready => Readiness::Ready,
        Preparation::Compiling => Readiness::Compiling,
        Preparation::Failed(reason) => Readiness::Failed(reason),
    }
}

/// Makes another member compile stored code, and returns its progress. Only the crash model does this.
pub(crate) async fn ask_to_prepare(
    process: &Process,
    (slot, replica): (Slot, ReplicaId),
    id: CodeId,
    limits: CodeLimits,
) -> Readiness {
    let Some(running) = process.running() else { return Readiness::Unreachable };
    let Some(address) = running.peers.address_of(slot) else { return Readiness::Unreachable };

    let request = v1::PrepareCodeRequest {
        replica_id: id_bytes(replica.as_bytes()),
        sha256: code_id_bytes(id),
        limits: Some(limits.into()),
    };
    let call = async {
        let (mut client, _link) = dial::connect(process, &address).await?;
        client.prepare_code(request).await
    };
    let round_trip = {
        let status = running.core.status.borrow();
        let link = status.links.iter().find(|link| link.peer == slot);
        link.map_or(0, |link| link.round_trip)
    };
    let limit = ANSWER_TIMEOUT + Duration::from_micros(CALL_ROUND_TRIPS * round_trip);
    let result = timeout(limit, call).await.unwrap_or(Err(Status::deadline_exceeded("timed out")));
    let response = match result {
        Ok(response) => response.into_inner(),
        Err(status) => {
            tracing::debug!(peer = %slot, %status, "failed to ask a peer to compile code");
            return Readiness::Unreachable;
        }
    };
    match response.state() {
        State::Ready => Readiness::Ready,
        State::Compiling => Readiness::Compiling,
        State::NotStored => Readiness::NotStored,
        State::Failed => Readiness::Failed(response.message),
        State::Unspecified => Readiness::Unreachable,
    }
}

/// Answers a request to compile code with this replica's progress.
pub(crate) fn serve(process: &Process, request: v1::PrepareCodeRequest) -> Result<v1::PrepareCodeResponse, Status> {
    let running = process.running().ok_or_else(|| Status::unavailable(process.not_running_reason()))?;
    let expected = replica_id("replica_id", &request.replica_id)?;
    let me = process.startup_identity.replica;
    if expected != me {
        return Err(Status::failed_precondition(format!("this is replica {me}, not {expected}")));
    }
    let id = code_id("sha256", &request.sha256)?;
    let limits = CodeLimits::from(request.limits.unwrap_or_default());
    if !limits.is_valid() {
        return Err(Status::invalid_argument("the limits are out of range"));
    }

    let (state, message) = match prepare_here(running, id, limits) {
        Readiness::Ready => (State::Ready, String::new()),
        Readiness::Compiling => (State::Compiling, String::new()),
        Readiness::Failed(reason) => (State::Failed, reason),
        // A halted or stalled voter may never apply the upload. It must not hold up the upgrade that could repair it.
        Readiness::NotStored | Readiness::Unreachable => match &running.core.status.borrow().not_ready {
            Some(reason) => return Err(Status::unavailable(format!("this replica lacks the code and {reason}"))),
            None => (State::NotStored, String::new()),
        },
    };
    Ok(v1::PrepareCodeResponse { state: state.into(), message })
}
