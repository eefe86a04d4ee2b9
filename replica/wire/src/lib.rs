//! Protocol buffers of package `lockstep.v1`: the generated code, its limits, and conversions to `lockstep-types`.
//!
//! Used by replicas, clients and the operator. The build needs no `protoc`. Not here: connections (crates `replica` and
//! `client`), the canonical bytes that are hashed or written to disk (crate `types`).
//!
//! | module | what it holds |
//! |---|---|
//! | [`v1`] | generated messages, and with the feature `grpc` clients and servers |
//! | [`limits`] | how large frames and queues may be |
//! | [`convert`] | [`lockstep_types::Command`] ↔ [`v1::Request`], [`lockstep_types::Outcome`] ↔ [`v1::Response`] and identities |
//! | `codec` | how messages become bytes |
//! | `key_value` | requests and replies of the key-value machine ↔ the messages of [`v1::key_value_server::KeyValue`] |
//! | `sealed` | the checksum of what replicas send each other |
//! | [`admin`] | the typed form of [`v1::StatusResponse`] |

pub mod admin;
#[cfg(feature = "grpc")]
mod codec;
pub mod convert;
mod key_value;
pub mod limits;
#[cfg(feature = "grpc")]
mod sealed;
mod status_report;

pub use admin::{
    Divergence, MemberStatus, Membership, ReplicaStatus, Role, SnapshotFetch, SnapshotsStatus, StateDoubt,
};
#[cfg(feature = "grpc")]
pub use codec::decode;
pub use convert::{Answer, Leader, Operation, Refusal, WireError};
pub use status_report::StatusReport;

/// The generated code. Field docs are the comments in `proto/lockstep/v1/`.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod v1 {
    include!(concat!(env!("OUT_DIR"), "/lockstep.v1.rs"));
    #[cfg(feature = "grpc")]
    include!(concat!(env!("OUT_DIR"), "/peer/lockstep.v1.rs"));
}

/// The descriptors of package `lockstep.v1`, encoded, for server reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/lockstep.v1.descriptors"));
