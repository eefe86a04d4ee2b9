//! Backups of Lockstep services in object storage, their verification, and restores.
//!
//! A backup is an agreed snapshot: its chunks, which are stored under their digests and shared between backups, and a
//! record with the genesis and the manifest. The archive holds the committed blocks after the backups, so that the
//! states between them can be rebuilt too.
//!
//! | Module | Contents |
//! |---|---|
//! | `store`, `s3` | Buckets and directories |
//! | `format`, `record`, `segment`, `head`, `choice` | The layout of a store, and its objects |
//! | `catalog` | What a store holds of a service, and how to reach a height or a time from it |
//! | `holdings` | Which directories of a store have a service's data, as those of its sites do |
//! | `lineage` | Which services were restored from which |
//! | `service`, `snapshot`, `tail` | Reading snapshots and blocks from the replicas |
//! | `create`, `upload`, `archive` | Writing backups and the archive |
//! | `base` | Checking that a backup still leads to the end of the archive |
//! | [`chain`] | Keeping the certified blocks of a Byzantine service for audits |
//! | `prune`, `lease` | Removing them while others are being written |
//! | `load`, `rebuild` | Rebuilding and verifying a state in memory, and finding a way around damage |
//! | `history` | Executing past blocks for `lockstep replay`, also those of a running service |
//! | `restore` | Importing a state into a new service |
//! | [`etcd`] | Copying a running etcd into a new service |
//! | [`recover`] | Reading the data directories of a service that has lost its quorum |

mod archive;
mod base;
mod catalog;
pub mod chain;
mod choice;
mod create;
mod error;
pub mod etcd;
mod format;
mod head;
mod history;
mod holdings;
mod lease;
mod lineage;
mod load;
mod progress;
mod prune;
mod rebuild;
mod record;
pub mod recover;
mod restore;
mod s3;
mod scratch;
mod segment;
mod service;
mod snapshot;
mod store;
mod tail;
#[cfg(test)]
mod tests;
mod upload;

pub use archive::{ArchiveEvent, ArchiveOptions, Archived, archive};
pub use catalog::{Catalog, Gap, Plan, Point, Range};
pub use choice::Choice;
pub use create::{Created, create};
pub use error::BackupError;
pub use format::format_time;
pub use history::{History, Visitor};
pub use holdings::{Holding, Holdings, Lifetime, Selected, Unselected};
pub use lineage::Lineage;
pub use load::{Loaded, load, machine_of, on_large_stack, wasm_machine};
pub use progress::Progress;
pub use prune::{Pruned, Removal, Retention, preview, prune};
pub use rebuild::Rebuilt;
pub use record::{Backup, Name};
pub use restore::{Governance, Numbering, RestoreError, Restored, Target, restore};
pub use s3::Environment;
pub use scratch::scratch;
pub use service::{Service, Survey};
pub use store::Store;
