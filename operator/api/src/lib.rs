//! The `ReplicatedService` and [`backup`] custom resources, their validation rules, and the generator of their CRDs.
//!
//! [`resource`] defines the resource with all its fields. [`spec`], [`status`] and the items at the root are the subset
//! that release 0.1.0 had. Every validation rule is a CEL expression in the CRD (see [`rules`]).
//! [`resource::validate`] evaluates the same expressions without an API server, for the operator, `lockstep dev` and
//! tests. This crate contains no Kubernetes client and depends on no other crate of the workspace.

// Programs depend on this crate, so a new public type must be able to grow.
#![warn(clippy::exhaustive_structs, clippy::exhaustive_enums)]

pub mod backup;
pub mod crd;
mod frozen;
pub mod parse;
pub mod quantity;
pub mod reason;
pub mod reference;
// It serves the operator and the CLI of the same release, and is not part of the stable API.
#[doc(hidden)]
pub mod replica_options;
pub mod resource;
pub mod rules;
mod schema;
pub mod spec;
pub mod status;
// Like `replica_options`, it is not part of the stable API.
#[doc(hidden)]
pub mod transition;
pub mod validate;

pub use parse::parse;
pub use spec::{FaultModel, ReplicatedService, ReplicatedServiceSpec};
pub use status::ReplicatedServiceStatus;
pub use validate::{validate, validate_update};

/// The API group. Tests check that the generated CRD and the charts agree with it.
pub const GROUP: &str = "lockstep.dev";
/// The served API version.
pub const VERSION: &str = "v1alpha1";
/// The resource kind.
pub const KIND: &str = "ReplicatedService";
/// The name of the CRD.
pub const CRD_NAME: &str = "replicatedservices.lockstep.dev";
/// The built-in state machines of release 0.1.0. Later releases add [`resource::WASM`] and [`resource::ETCD`].
pub const MACHINES: [&str; 2] = ["KeyValue", "KeyValueWithFaults"];
