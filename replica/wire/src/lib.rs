//! The protocol buffers of package `lockstep.v1`: generated code, size limits and conversions to `lockstep-types`.
//!
//! Replicas, clients and the operator all use this crate. It builds without `protoc`. The canonical encodings that are
//! hashed or written to disk are defined in `lockstep-types`, and travel here as opaque bytes.
//!
//! | Module | Contents |
//! |---|---|
//! | [`v1`] | Generated messages and, with the `grpc` feature, clients and servers |
//! | [`limits`] | Size limits of frames and queues, and default ports |
//! | [`convert`] | Conversions of commands, outcomes and identities |
//! | [`admin`], `status_report`, `usage`, `host_status`, `timer_failure`, `warning` | The typed form of a status |
//! | `key_value` | Conversions of key-value requests and replies |
//! | [`machine`] | Conversions of failures, events and code |
//! | `codec` | The gRPC codec of the client and admin services |
//! | `sealed` | The gRPC codec of the peer service, which adds a checksum to each message |

pub mod admin;
#[cfg(feature = "grpc")]
mod codec;
pub mod convert;
mod host_status;
mod key_value;
pub mod limits;
pub mod machine;
#[cfg(feature = "grpc")]
mod sealed;
mod status_report;
mod timer_failure;
mod usage;
mod warning;

pub use admin::{
    Divergence, MemberStatus, Membership, ReplicaStatus, Role, SnapshotFetch, SnapshotsStatus, StateDoubt,
};
#[cfg(feature = "grpc")]
pub use codec::decode;
pub use convert::{Answer, Leader, Operation, Refusal, WireError};
pub use host_status::{ConnectionLimitSource, ConnectionsStatus, Corruption};
pub use status_report::StatusReport;
pub use timer_failure::TimerFailure;
pub use usage::{RetentionStatus, Usage};
pub use warning::{Warning, WarningKind};

/// The generated code. Its documentation comes from the comments in `proto/lockstep/v1/`.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod v1 {
    include!(concat!(env!("OUT_DIR"), "/lockstep.v1.rs"));
    #[cfg(feature = "grpc")]
    include!(concat!(env!("OUT_DIR"), "/peer/lockstep.v1.rs"));
}

/// The encoded file descriptors of package `lockstep.v1`, for server reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/lockstep.v1.descriptors"));
