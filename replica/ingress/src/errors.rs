//! The gRPC forms of refusals and failures.

use lockstep_types::{Failure, FailureCode};
use lockstep_wire::Refusal;
use lockstep_wire::v1::refusal::Reason;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};

/// The error metadata key for the leader's client address (`host:port`).
const LEADER: &str = "lockstep-leader";

/// The error metadata key that is `true` if the request was definitely not executed.
const NEVER_PROPOSED: &str = "lockstep-never-proposed";

/// Converts a refusal to a gRPC status.
pub fn status(refusal: Refusal) -> Status {
    let code = match refusal.reason {
        Reason::Overloaded => Code::ResourceExhausted,
        Reason::Deadline => Code::DeadlineExceeded,
        Reason::WrongService => Code::FailedPrecondition,
        // Not `Unavailable`: many clients retry that automatically, which could execute the request twice.
        Reason::LeaderLost => Code::Unknown,
        Reason::Unspecified | Reason::NoLeader | Reason::NotStarted | Reason::Stopping | Reason::Fenced => {
            Code::Unavailable
        }
    };
    let mut metadata = MetadataMap::new();
    if let Some(leader) = refusal.leader
        && let Ok(address) = MetadataValue::try_from(leader.address)
    {
        metadata.insert(LEADER, address);
    }
    if refusal.never_proposed {
        metadata.insert(NEVER_PROPOSED, MetadataValue::from_static("true"));
    }
    Status::with_metadata(code, refusal.message, metadata)
}

/// Marks the error of a call that never reached its service.
pub fn not_executed(mut status: Status) -> Status {
    status.metadata_mut().insert(NEVER_PROPOSED, MetadataValue::from_static("true"));
    status
}

/// The error metadata key for the name of a [`FailureCode`].
const FAILURE: &str = "lockstep-failure";

/// Converts a failure to a gRPC status.
pub fn failure_status(failure: &Failure) -> Status {
    let message = failure.to_string();
    let mut status = match failure.code {
        FailureCode::Busy | FailureCode::QuotaExceeded | FailureCode::DiskFull => Status::resource_exhausted(message),
        FailureCode::KeyReused => Status::already_exists(message),
        FailureCode::NotAuthorized | FailureCode::PermissionDenied => Status::permission_denied(message),
        _ => Status::internal(message),
    };
    status.metadata_mut().insert(FAILURE, MetadataValue::from_static(failure.code.name()));
    status
}

/// Returns the metric label for a refusal reason.
pub fn reason_label(reason: Reason) -> &'static str {
    match reason {
        Reason::Unspecified => "unspecified",
        Reason::NoLeader => "no_leader",
        Reason::LeaderLost => "leader_lost",
        Reason::Overloaded => "overloaded",
        Reason::Deadline => "deadline",
        Reason::WrongService => "wrong_service",
        Reason::NotStarted => "not_started",
        Reason::Stopping => "stopping",
        Reason::Fenced => "fenced",
    }
}

/// The reason under which `lockstep_refusals` counts denials.
pub const DENIED: &str = "permission_denied";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_status_carries_leader_hint() {
        let replica = lockstep_types::ReplicaId::from_bytes([1; 16]);
        let status = status(Refusal {
            reason: Reason::NoLeader,
            message: "no leader".to_owned(),
            never_proposed: true,
            leader: Some(lockstep_wire::Leader { replica, address: "one:7400".to_owned() }),
        });
        assert_eq!(status.code(), Code::Unavailable);
        assert_eq!(status.metadata().get(LEADER).expect("a leader hint"), "one:7400");
        assert_eq!(status.metadata().get(NEVER_PROPOSED).expect("the flag is set"), "true");
    }
}
