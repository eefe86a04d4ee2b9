//! The gRPC forms of refusals and failures, and the metric labels of refusals.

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

/// Returns the name of a refusal reason, which is also its metric label.
pub fn reason_label(reason: Reason) -> &'static str {
    match reason {
        Reason::Unspecified => "unspecified",
        reason => RefusalLabel::from(reason).name(),
    }
}

/// Defines [`RefusalLabel`] from one table, so that [`RefusalLabel::ALL`] cannot miss a variant.
macro_rules! refusal_labels {
    ($($variant:ident = $name:literal,)*) => {
        /// A reason under which `lockstep_refusals` counts a refused request or frame.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum RefusalLabel {
            $(#[doc = concat!("`", $name, "`")] $variant,)*
        }

        impl RefusalLabel {
            /// All labels.
            pub const ALL: &[RefusalLabel] = &[$(RefusalLabel::$variant),*];

            /// Returns the value of the label `reason`.
            pub fn name(self) -> &'static str {
                match self {
                    $(RefusalLabel::$variant => $name,)*
                }
            }
        }
    };
}

refusal_labels! {
    Deadline = "deadline",
    Fenced = "fenced",
    InvalidFrame = "invalid_frame",
    LeaderLost = "leader_lost",
    NoLeader = "no_leader",
    NotStarted = "not_started",
    Overloaded = "overloaded",
    PermissionDenied = "permission_denied",
    Stopping = "stopping",
    Unauthorized = "unauthorized",
    Unavailable = "unavailable",
    WrongService = "wrong_service",
}

impl From<Reason> for RefusalLabel {
    fn from(reason: Reason) -> Self {
        match reason {
            Reason::Unspecified => RefusalLabel::Unavailable,
            Reason::NoLeader => RefusalLabel::NoLeader,
            Reason::LeaderLost => RefusalLabel::LeaderLost,
            Reason::Overloaded => RefusalLabel::Overloaded,
            Reason::Deadline => RefusalLabel::Deadline,
            Reason::WrongService => RefusalLabel::WrongService,
            Reason::NotStarted => RefusalLabel::NotStarted,
            Reason::Stopping => RefusalLabel::Stopping,
            Reason::Fenced => RefusalLabel::Fenced,
        }
    }
}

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
