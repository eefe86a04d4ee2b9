//! The data types that all Lockstep crates share, and their canonical encodings.
//!
//! The crate is `no_std` and has no I/O, clock or randomness.
//!
//! | Module | Contents |
//! |---|---|
//! | [`ids`] | [`Height`], [`View`], [`Slot`], [`Epoch`], [`ServiceId`], [`ReplicaId`], [`Digest`], [`LogTime`] |
//! | [`codec`] | The binary encoding of everything that is hashed or stored |
//! | [`block`] | [`Block`] and [`BlockHeader`], the entries of the replicated log |
//! | [`config`] | [`Genesis`] and [`FaultModel`], the settings that are fixed when a service is bootstrapped |
//! | [`membership`] | [`Configuration`] and [`Change`]: members, quorums and membership changes |
//! | [`command`] | [`Command`], a client operation in the log, and its [`Outcome`] |
//! | [`failure`] | [`Failure`], the result of a request that was rolled back |
//! | [`feature`] | [`FeatureLevel`], which switches on new commands and formats |
//! | [`code`], [`machine`] | The code of a user's state machine, and a machine's events and status |
//! | [`caller`] | [`Caller`], the verified sender of a request |
//! | [`source`] | The client and the connection whose share of a table a command uses |
//! | [`outbox`], [`control`] | A machine's messages to the outside, and the requests that deliver and manage them |
//! | [`attempt`] | What a delivery worker and a service tell each other about each attempt |
//! | [`inspect`] | The requests with which an admin reads and repairs a machine's state |
//! | [`route`] | The name of the route in a request |
//! | [`quota`] | [`Quota`] and [`Capacity`], which bound the size of the state |
//! | [`import`] | [`ImportStep`], which restores the state of another service through the log |
//! | [`checked_import`] | An import that a council approves once, and whose parts any client may send |
//! | [`snapshot`] | [`SnapshotRef`], which identifies a snapshot |
//! | [`kv`] | The requests and replies of the built-in key-value state machine |
//! | [`limits`] | The size limits that all replicas enforce |
//! | [`readiness`] | [`NotReadyCode`], the reason why a replica is not ready |
//! | [`causes`] | The chain of an error's sources |
#![cfg_attr(not(test), no_std)]

extern crate alloc;

pub mod attempt;
pub mod block;
pub mod caller;
pub mod causes;
pub mod checked_import;
pub mod code;
pub mod codec;
pub mod command;
pub mod config;
pub mod control;
pub mod council;
pub mod failure;
pub mod feature;
pub mod ids;
pub mod import;
pub mod inspect;
pub mod kv;
pub mod limits;
pub mod machine;
pub mod membership;
pub mod outbox;
#[cfg(planted)]
pub mod planted;
pub mod quota;
pub mod readiness;
pub mod retention;
pub mod route;
pub mod snapshot;
pub mod source;

pub use block::{Block, BlockHeader, BlockRef};
pub use caller::{Caller, CallerRole};
pub use code::{CodeId, CodeLimits, CodeUpload, Deployment, FailedMigration, StagedCode};
pub use codec::DecodeError;
pub use command::{Command, Invalid, Outcome, RequestId, SessionId};
pub use config::{FaultModel, Genesis};
pub use failure::{Failure, FailureCode};
pub use feature::{AnnouncedLevels, FeatureLevel};
pub use ids::{Digest, Epoch, Height, LogTime, ReplicaId, ServiceId, Slot, View};
pub use import::{ImportProgress, ImportRefusal, ImportReply, ImportState, ImportStep};
pub use machine::{MachineEvent, MachineStatus};
pub use membership::{Change, ChangeError, Configuration};
pub use quota::{Capacity, Quota};
pub use readiness::NotReadyCode;
pub use snapshot::SnapshotRef;

/// Evaluates to true if the named planted bug is enabled. Always `false` unless built with `--cfg planted`.
#[cfg(planted)]
#[macro_export]
macro_rules! planted {
    ($name:literal) => {
        $crate::planted::is_enabled(const { $crate::planted::index($name) })
    };
}

/// Evaluates to true if the named planted bug is enabled. Always `false` unless built with `--cfg planted`.
#[cfg(not(planted))]
#[macro_export]
macro_rules! planted {
    ($name:literal) => {
        false
    };
}
