//! The `ChangeMembers` call. The leader proposes the change once and waits until it is settled.
//!
//! The call is idempotent. A change that is already in effect succeeds immediately, so a caller can retry after a lost
//! response. The consensus core decides whether a change is allowed.

use std::time::Duration;

use lockstep_consensus::{ChangeRefusal, Reject};
use lockstep_engine::MembershipStatus;
use lockstep_replica_ingress::queue::CoreStopped;
use lockstep_types::{Change, ChangeError, Epoch, Slot};
use lockstep_wire::{Membership, convert, v1};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use crate::process::Running;

/// The time that a call waits for its change to settle.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Proposes the change and waits until it is settled.
///
/// # Errors
/// This replica is not the leader, the change is not allowed, or it does not settle in time.
pub(super) async fn change(
    running: &Running,
    request: v1::ChangeMembersRequest,
) -> Result<v1::ChangeMembersResponse, Status> {
    let (change, expected) = decode(request)?;
    let until = Instant::now() + CHANGE_TIMEOUT;
    let mut status = running.core.status.clone();

    // A retry may find its change in effect already.
    if let Some(response) = settled_response(&running.core.fresh_status().await.membership, &change) {
        return Ok(response);
    }

    match running.core.change(change, expected).await? {
        Ok(height) => tracing::info!(%height, %change, "proposed a membership change"),
        // An earlier call already proposed the same change. Wait for it to settle.
        Err(_) if running.core.fresh_status().await.membership.newest.holds(&change) => {}
        Err(reject) => return Err(refused(running, reject)),
    }

    let settled = async {
        loop {
            if let Some(response) = settled_response(&status.borrow_and_update().membership, &change) {
                return Ok(response);
            }
            status.changed().await.map_err(|_| CoreStopped)?;
        }
    };
    timeout_at(until, settled).await.unwrap_or_else(|_| {
        Err(Status::deadline_exceeded(format!(
            "{change}: proposed but not settled within {CHANGE_TIMEOUT:?}; it may still take effect; retry to confirm"
        )))
    })
}

/// Returns the response if the change is committed and settled.
fn settled_response(current: &MembershipStatus, change: &Change) -> Option<v1::ChangeMembersResponse> {
    if !current.settled || !current.committed.holds(change) {
        return None;
    }
    let slot = match *change {
        Change::AddStandby { replica } => current.committed.slot_of(replica)?,
        Change::Promote { slot } | Change::Remove { slot } => slot,
    };
    let membership =
        Membership { configuration: current.committed.clone(), height: current.height, settled: current.settled };
    Some(v1::ChangeMembersResponse { membership: Some(membership.into()), slot: slot.get() })
}

/// Returns the requested change and the epoch that the caller expects.
fn decode(request: v1::ChangeMembersRequest) -> Result<(Change, Epoch), Status> {
    use v1::change_members_request::Change as Requested;
    let change = match request.change {
        None => {
            return Err(Status::invalid_argument("specify a replica to add, or a slot to promote or remove"));
        }
        Some(Requested::Add(replica)) => Change::AddStandby { replica: convert::replica_id("add", &replica)? },
        Some(Requested::Promote(slot)) => Change::Promote { slot: Slot::new(slot) },
        Some(Requested::Remove(slot)) => Change::Remove { slot: Slot::new(slot) },
    };
    if request.expected_epoch == 0 {
        return Err(Status::invalid_argument(
            "the current membership epoch is required as expected_epoch; see `lockstep members list`",
        ));
    }
    Ok((change, Epoch::new(request.expected_epoch)))
}

/// Converts the rejection of a change into a status. A follower names the leader.
fn refused(running: &Running, reject: Reject) -> Status {
    let status = running.core.status.borrow();
    match (reject, status.leader) {
        (Reject::Change(refusal), _) => refusal_status(refusal),
        (_, Some(leader)) if leader != status.slot => {
            let hint = running.peers.locate(leader).map(|leader| leader.address).unwrap_or_default();
            Status::failed_precondition(format!("{} is not the leader; ask {leader} at {hint}", status.slot))
        }
        (_, Some(_)) => Status::unavailable("the leader is not ready for a change yet; retry"),
        (_, None) => Status::unavailable("no leader is known; retry"),
    }
}

/// Converts a refusal into a status with a remedy. Only transient refusals are `Unavailable`.
fn refusal_status(refusal: ChangeRefusal) -> Status {
    match refusal {
        ChangeRefusal::Impossible(ChangeError::LastVoter { .. } | ChangeError::TooFewVoters) => {
            Status::failed_precondition(format!("{refusal}; add and promote another replica first"))
        }
        ChangeRefusal::Impossible(ChangeError::RemovedIdentity { .. }) => Status::failed_precondition(format!(
            "{refusal}; give it an empty data directory, so that it joins as a new replica"
        )),
        ChangeRefusal::Impossible(ChangeError::TooManyVoters | ChangeError::TooManyStandbys) => {
            Status::failed_precondition(format!("{refusal}; remove a member first"))
        }
        ChangeRefusal::Impossible(
            ChangeError::AlreadyMember { .. }
            | ChangeError::AlreadyVoter { .. }
            | ChangeError::RemovedSlot { .. }
            | ChangeError::UnknownSlot { .. },
        ) => Status::failed_precondition(refusal.to_string()),
        ChangeRefusal::OtherEpoch { .. } => Status::failed_precondition(format!(
            "{refusal}; see `lockstep members list`, then retry if the change is still needed"
        )),
        ChangeRefusal::InFlight { .. } => {
            Status::unavailable(format!("{refusal}; only one change can be in progress, retry shortly"))
        }
        ChangeRefusal::Lagging { slot } => Status::failed_precondition(format!(
            "{refusal}: {slot} must be running and replicating before it can be promoted; \
             see `lockstep members list`, then retry"
        )),
        ChangeRefusal::NoQuorumLeft { .. } => Status::failed_precondition(format!(
            "{refusal}; restore the other voters, or add and promote a new replica first; see `lockstep members list`"
        )),
    }
}

#[cfg(test)]
mod tests {
    use lockstep_types::{Height, ReplicaId};
    use tonic::Code;

    use super::*;

    #[test]
    fn change_without_epoch_is_refused() {
        let change = Some(v1::change_members_request::Change::Remove(2));
        let named = v1::ChangeMembersRequest { change, expected_epoch: 4 };
        let decoded = decode(named.clone()).expect("a change");
        assert_eq!(decoded, (Change::Remove { slot: Slot::new(2) }, Epoch::new(4)));
        let refused = decode(v1::ChangeMembersRequest { expected_epoch: 0, ..named }).expect_err("no epoch");
        assert_eq!(refused.code(), Code::InvalidArgument);
        assert!(refused.message().contains("expected_epoch; see `lockstep members list`"), "{refused}");
    }

    #[test]
    fn only_transient_refusals_are_unavailable() {
        let (slot, replica) = (Slot::new(4), ReplicaId::from_bytes([4; 16]));
        let in_flight = ChangeRefusal::InFlight { height: Height::new(20) };
        let unavailable = refusal_status(in_flight);
        assert_eq!(unavailable.code(), Code::Unavailable);
        assert_eq!(unavailable.message(), format!("{in_flight}; only one change can be in progress, retry shortly"));
        for (refusal, expected) in [
            (
                ChangeRefusal::OtherEpoch { expected: Epoch::new(4), now: Epoch::new(6) },
                "see `lockstep members list`, then retry if the change is still needed",
            ),
            (ChangeRefusal::Lagging { slot }, "see `lockstep members list`, then retry"),
            (ChangeRefusal::NoQuorumLeft { slot, left: 1, needed: 2 }, "add and promote a new replica first"),
            (ChangeRefusal::Impossible(ChangeError::AlreadyMember { replica, slot }), "r4"),
            (ChangeRefusal::Impossible(ChangeError::AlreadyVoter { slot }), "r4"),
            (ChangeRefusal::Impossible(ChangeError::RemovedSlot { slot }), "r4 was removed"),
            (ChangeRefusal::Impossible(ChangeError::RemovedIdentity { replica, slot }), "an empty data directory"),
            (ChangeRefusal::Impossible(ChangeError::UnknownSlot { slot }), "r4 was never given to a replica"),
            (ChangeRefusal::Impossible(ChangeError::LastVoter { slot }), "add and promote another replica first"),
            (ChangeRefusal::Impossible(ChangeError::TooManyVoters), "remove a member first"),
            (ChangeRefusal::Impossible(ChangeError::TooManyStandbys), "remove a member first"),
        ] {
            let refused = refusal_status(refusal);
            assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
            assert!(refused.message().starts_with(&refusal.to_string()), "{refused}");
            assert!(refused.message().contains(expected), "{refused}");
        }
    }
}
