//! One replica as a deterministic state machine, without threads, sockets or a clock.
//!
//! The [`Engine`] combines consensus (`lockstep-consensus` or `lockstep-bft`), the write-ahead log (`lockstep-wal`) and
//! the replicated state (`lockstep-machine`). It enforces the ordering between them. Above all, a vote or an
//! acknowledgement is sent only after the record that it depends on is durable. The replica binary and the simulator
//! run this same code and differ only in the host around it.
//!
//! # The host's loop
//!
//! 1. Pass each [`Event`] to [`Engine::handle`], together with the current time.
//! 2. Call [`Engine::poll`], which returns an [`Output`]. Send its messages and replies.
//! 3. Commit [`Output::write`] with the log's `Writer` and report [`Event::Written`]. Then carry out
//!    [`Output::compaction`].
//! 4. Run [`Output::jobs`] in order on another thread and report each result as [`Event::Job`].
//! 5. Run [`Output::task`] and [`Output::reads`] on further threads, and report [`Event::Executed`].
//! 6. Poll again at [`Output::wake_at`] at the latest.
//!
//! Group commit needs no timer. Records and commands accumulate while one batch is being synced, and the next batch
//! takes all of them.
//!
//! # Structure
//!
//! The [`engine`] module routes events to components, and to the `model`, which owns the service's consensus. A
//! component owns its state and receives read-only access to whatever else it needs. It appends messages, jobs and
//! replies to an output buffer, and it returns anything that it needs from consensus or from another component. Only
//! the engine acts on those return values.
//!
//! | Component | Responsibility |
//! |---|---|
//! | `requests` | In the crash model: tracks client requests from arrival to reply |
//! | `receipts` | In the Byzantine model: signs statements, and answers frames once f+1 statements match |
//! | [`execution`] | Owns the replicated state and lends it to the tasks that apply blocks and answer reads |
//! | `lag` | In the crash model: notices that a follower stays too far behind to hold reads |
//! | `ticker`, `features` | Measure the service clock on the leader, and decide when it may raise the feature level |
//! | [`links`] | Measures the network, adapts timeouts to it, and lets urgent messages overtake data |
//! | [`snapshots`] | Takes, agrees on, serves and fetches snapshots, and decides how far to compact the log |
//! | [`space`] | Derives the automatic quota, and keeps the log and the snapshots within the disks |
//! | [`divergence`] | Compares execution digests, then fences and rebuilds a state that differs from a quorum's |
//! | [`scrubbing`] | Rereads idle files to find latent corruption |
//! | [`rollback`] | In the crash model: detects replicas whose disks lost data that was reported as durable |
//! | `block_repair` | Fetches lost blocks by their hashes, with the `search` that also fetches damaged chunks |
//! | `recovery` | Completes log recovery once the lost blocks have been fetched again |
//! | `health` | Notices that this replica is much slower than other voters, so that it does not lead |
//! | `symptoms` | Notices for diagnosis that nothing commits, or that clients lose their sessions |
//! | [`jobs`] | Performs slow disk work for the other components, off the consensus thread |
//!
//! The remaining modules define the data that crosses the engine's boundary ([`client`], [`message`], [`output`],
//! [`status`], [`damage`]) and the files in the data directory ([`identity`], [`key`], [`log`], [`snapshot_files`],
//! [`fence`], [`sealed`]). [`salvage`] reads such a directory without an engine.

mod block_repair;
pub mod client;
mod clock;
mod consensus;
pub mod damage;
pub mod divergence;
pub mod engine;
pub mod execution;
mod features;
pub mod fence;
mod health;
pub mod identity;
pub mod jobs;
pub mod key;
mod lag;
pub mod links;
pub mod log;
pub mod message;
mod model;
pub mod output;
mod parallel;
mod planted;
mod receipts;
mod recovery;
mod requests;
pub mod rollback;
pub mod salvage;
pub mod scrubbing;
pub mod sealed;
mod search;
pub mod snapshot_files;
pub mod snapshots;
pub mod space;
mod spill;
pub mod status;
mod symptoms;
mod ticker;

pub use client::{Answer, FrameRefusal, Operation, Refusal, SessionState, Token};
pub use clock::ClockStatus;
pub use damage::Damage;
pub use divergence::{Cause, DivergenceCounters, DivergenceStatus, StateDoubt};
pub use engine::{BatchLimits, CommittedBlocks, Engine, EngineOptions, Event, StartError};
pub use execution::{OVERLAP_BYTES_MIN, Task, TaskDone};
pub use health::{Bottleneck, Degradation, HealthReport, VoterSet};
pub use identity::{Identity, IdentityError};
pub use jobs::{Job, JobDone};
pub use links::{Lane, LinkStatus, Probe};
pub use message::{ForwardResult, PeerMessage};
pub use output::{AppliedBlock, Outgoing, Output, RejectedMessage};
pub use rollback::{BootReport, Rollback};
pub use scrubbing::ScrubbingCounters;
pub use snapshot_files::SnapshotError;
pub use snapshots::{BackupRefusal, SnapshotCounters, SnapshotOptions, SnapshotPin, SnapshotStatus, scaled_interval};
pub use space::{DiskLevel, ReplicaCapacity, Resources, SpaceReport, Usage};
pub use spill::SpillStatus;
pub use spill::checkpoint::FILE as CHECKPOINT_FILE;
pub use status::{ByzantineStatus, MemberStatus, MembershipStatus, Progress, Status};
pub use symptoms::Symptoms;
