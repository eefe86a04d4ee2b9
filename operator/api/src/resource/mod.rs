//! The `ReplicatedService` with all fields of this release. New programs should use this module.
//!
//! The CRD is generated from these types. They are non-exhaustive, so a later release can add fields to them. The
//! types at the crate's root are those of release 0.1.0: they decode every resource of the crash model, but omit the
//! newer fields.

mod backup;
mod client_limits;
mod consensus;
mod destination;
mod etcd;
mod fault_model;
mod pod;
mod restore;
mod retention;
mod service;
mod site;
mod spec;
mod status;
mod store;
mod tls;
mod upgrade;
mod wasm;
mod web;

pub use crate::parse::{Parsed, parse_destinations, parse_file, parse_resource as parse};
pub use crate::validate::{validate_resource as validate, validate_resource_update as validate_update};
pub use backup::{ArchiveStatus, BACKUP_OF_LABEL, BackupSettings, BackupSummary, StoreCheck};
pub use client_limits::ClientLimits;
pub use consensus::ConsensusSettings;
pub use destination::{
    ClientAuthentication, DELIVERY_FOR_LABEL, DELIVERY_OF_LABEL, DELIVERY_WORKER, Destination, DestinationType,
    Idempotency, KeyFormat, OAuth, Retry,
};
pub use etcd::EtcdSettings;
pub use fault_model::{ADMIN_KEY_ENTRY, FaultModel, GENESIS_ENTRY, admin_key_secret};
pub use pod::{PodSettings, SecurityContext};
pub use restore::{Restore, RestorePhase, RestoreStatus, SurvivingVolume};
pub use retention::RetentionSettings;
pub use service::ServiceSettings;
pub use site::{Site, SiteService, SiteSettings, SiteStatus};
pub use spec::{ReplicatedService, Spec, StateMachine};
pub use status::{CodeStatus, ConsentStatus, ProvenStatus, Status};
pub use store::{S3Encryption, S3Store, Store, VolumeStore, WorkloadIdentity};
pub use tls::{
    BundleKind, ClientCertificate, NetworkPolicySettings, TlsLevel, TlsMode, TlsSecrets, TlsSettings, TlsStatus,
    TrustBundle, admin_tls_secret, ca_secret, replica_hosts, replica_tls_secret,
};
pub use upgrade::UpgradeSettings;
pub use wasm::{ConfigMapKey, Limits, Oci, Wasm};
pub use web::{IssuerStatus, WebIssuer, WebSettings, WebStatus};

/// The value of `spec.stateMachine.builtin` in a service that runs WebAssembly code.
pub const WASM: &str = "Wasm";
/// The value of `spec.stateMachine.builtin` in a service with etcd's API.
pub const ETCD: &str = "Etcd";

/// Returns the label by which a claim or a Secret lets a service use it. Its value must be `true`.
pub fn consent_label(service: &str) -> String {
    format!("allow.lockstep.dev/{service}")
}
