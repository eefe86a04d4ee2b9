//! A leadership transfer that an admin has asked for. It starts only if it can succeed.

use std::time::Duration;

use lockstep_consensus::RoleName;
use lockstep_types::Slot;
use lockstep_wire::convert::{id_bytes, optional_replica_id};
use lockstep_wire::v1;
use tokio::time::timeout;
use tonic::Status;

use crate::process::{POLL_INTERVAL, Process, Running, hand_over};

/// The timeout of a leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// Transfers leadership to the replica whose id is `target`, or to any voter if it is empty. Returns the new leader.
pub(super) async fn transfer(
    process: &Process,
    running: &Running,
    target: &[u8],
) -> Result<v1::HandOverResponse, Status> {
    let target = optional_replica_id("target", target)?;
    let config = running.peers.config();
    let not_a_voter = |replica| {
        let service = running.peers.service();
        Status::invalid_argument(format!("replica {replica} is not a voter of service {service}"))
    };
    let named_slot = match target {
        Some(target) => Some(config.slot_of(target).ok_or_else(|| not_a_voter(target))?),
        None => None,
    };
    // In the Byzantine model, the voters lead in a fixed order.
    let slot = if process.args.is_byzantine() { None } else { named_slot };

    let status = running.core.fresh_status().await;
    // The new leader may have joined through a membership change that this replica has not seen yet.
    let done = |leader| match running.peers.locate(leader).map(|leader| leader.replica) {
        Some(leader) => Ok(v1::HandOverResponse { leader_id: id_bytes(leader.as_bytes()) }),
        None => {
            Err(Status::unavailable(format!("the leader is {leader}, which this replica does not know yet; retry")))
        }
    };
    if status.role != RoleName::Leader {
        return match (status.leader, slot) {
            (Some(leader), Some(slot)) if leader == slot => done(leader),
            (Some(leader), _) => {
                let hint = running.peers.locate(leader).map(|leader| leader.address).unwrap_or_default();
                Err(Status::failed_precondition(format!("{} is not the leader; ask {leader} at {hint}", status.slot)))
            }
            (None, _) => Err(Status::unavailable("cannot transfer leadership: no leader is known")),
        };
    }
    if slot == Some(status.slot) {
        return done(status.slot);
    }
    if let Some(slot) = slot
        && config.voter(slot).is_none()
    {
        return Err(Status::failed_precondition(format!(
            "{slot} is a standby and cannot lead; promote it first: `lockstep members promote {slot}`"
        )));
    }
    if config.voters().len() == 1 {
        return Err(Status::failed_precondition("cannot transfer leadership: the service has only one voter"));
    }

    // The leader stops proposing during a transfer, so do not start one that cannot succeed.
    if timeout(process.args.election(), until_connected(running, slot)).await.is_err() {
        let subject = match slot {
            Some(slot) => format!("{slot} is not"),
            None => "no other voter is".to_owned(),
        };
        return Err(Status::failed_precondition(format!(
            "{subject} connected to {}, which remains the leader; check `lockstep status`, then retry",
            status.slot
        )));
    }

    match timeout(TRANSFER_TIMEOUT, hand_over(running, slot)).await {
        Ok(leader) => done(leader),
        Err(_) => {
            let subject = match slot {
                Some(slot) => format!("{slot} did not take"),
                None => "no voter took".to_owned(),
            };
            Err(Status::deadline_exceeded(format!(
                "{subject} over within {TRANSFER_TIMEOUT:?}; a voter that lags or cannot serve does not take over, so \
                 check `lockstep status` and `lockstep why`"
            )))
        }
    }
}

/// Waits until the target, or any other voter, is connected. A new leader sees its voters as connected only after its
/// first heartbeats.
async fn until_connected(running: &Running, target: Option<Slot>) {
    loop {
        let status = running.core.fresh_status().await;
        let is_candidate = |voter: Slot| voter != status.slot && target.is_none_or(|target| target == voter);
        if status.members.iter().any(|member| member.votes && member.connected && is_candidate(member.slot)) {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
