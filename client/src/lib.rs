//! The client library for Lockstep services.
//!
//! [`Client`] executes requests exactly once through any replica. It multiplexes concurrent calls over one session, and
//! handles retries and failover itself. Every error says whether the request may have been executed; see
//! [`ClientError::is_certain`]. [`Machine`] calls, queries and watches your own state machine. [`Kv`] has typed calls
//! for the built-in key-value state machine. [`ServiceAdmin`] makes admin calls to a whole service, and
//! [`AdminClient`] to a single replica.
//!
//! [`Client::builder`] has all settings, including mutual TLS. For a service with the Byzantine fault model, give it
//! [`Credentials`]. The client then signs its requests, and accepts an answer only with a valid receipt.
//!
//! ```no_run
//! # async fn example() -> Result<(), lockstep_client::ClientError> {
//! use lockstep_client::Client;
//!
//! let client = Client::builder(["config.default.svc:7400"]).connect()?;
//! let version = client.kv().put("colour", "blue").await?;
//! # Ok(())
//! # }
//! ```

// Programs depend on this crate, so a new public type must be able to grow.
#![warn(clippy::exhaustive_structs, clippy::exhaustive_enums)]

/// Compiles the examples in the client API page as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../docs/reference/client-api.md")]
mod documented {}

mod admin;
mod backup;
mod builder;
mod client;
mod connection;
mod deadline;
mod denial;
mod dial;
mod driver;
mod endpoint;
mod error;
mod import;
mod kv;
mod machine;
pub mod outbox;
mod pool;
mod report_set;
mod rotation;
mod routes;
mod service_admin;
mod signed;
pub mod state;

pub use admin::{
    ACTIVATE_CODE_TIMEOUT, ADMIN_TIMEOUT, Activation, AdminClient, HAND_OVER_TIMEOUT, Health, Located,
    SET_QUOTA_TIMEOUT, TAKE_SNAPSHOT_TIMEOUT, UPLOAD_CODE_TIMEOUT, health,
};
pub use backup::{LogPage, SnapshotReader};
pub use builder::ClientBuilder;
pub use client::{Client, ClientOptions, Resolution, TIMEOUT};
pub use error::{AdminError, ClientError};
pub use kv::{CasOutcome, Kv};
pub use lockstep_proof as proof;
pub use lockstep_session::Ticket;
pub use lockstep_tls as tls;
pub use lockstep_types::council;
pub use lockstep_types::kv::{
    Compare, Entry, Expected, KvOperation, OperationReply, Page, SCAN_ENTRIES_MAX, Scan, Transaction, TransactionReply,
    Versioned,
};
pub use lockstep_types::retention::RetentionPeriods;
pub use lockstep_types::{
    CodeId, CodeLimits, CodeUpload, Deployment, FailedMigration, Failure, FailureCode, MachineEvent, MachineStatus,
    NotReadyCode, StagedCode,
};
pub use lockstep_wire::v1::{ListedSite, RestoreStatus, SiteStatement, TlsStatus};
pub use lockstep_wire::{
    ConnectionLimitSource, ConnectionsStatus, Corruption, Divergence, Leader, MemberStatus, Membership, ReplicaStatus,
    RetentionStatus, Role, SnapshotFetch, SnapshotsStatus, StateDoubt, StatusReport, TimerFailure, Usage, Warning,
    WarningKind,
};
pub use machine::{Machine, MachineError, Marked, Watch, WatchError, WatchOptions};
pub use report_set::ReportSet;
pub use routes::{Routes, Way};
pub use service_admin::{AdminErrorKind, ServiceAdmin, ServiceAdminError};
pub use signed::{
    Blocks, Credentials, CredentialsError, Draft, Epochs, Proven, ReceiptError, SavedReceipt, SignedAdmin,
    SignedAdminError, SigningOptions, genesis_from_json, genesis_to_json,
};
pub use tonic::Code;
