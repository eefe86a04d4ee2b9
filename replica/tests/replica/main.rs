//! Integration tests that run real replica processes on the loopback interface.
//!
//! | Module | Subject |
//! |---|---|
//! | [`serving`] | Requests through any replica, including during crashes and restarts |
//! | [`admin`] | Bootstrap, admin tokens, leadership transfer, health, metrics and reflection |
//! | [`members`] | Adding, replacing and removing members under write load |
//! | [`peers`] | Admission of peer streams and handling of bad peer messages |
//! | [`attacks`] | Clients and peers that try to exhaust memory, connections or CPU time |
//! | [`limits`] | Oversized, excessive and malformed input |
//! | [`observability`] | Request ids in logs, and the metrics port |
//! | [`snapshots`] | Taking, serving and installing snapshots |
//! | [`divergence`] | A replica whose state differs from the others' |
//! | [`startup`] | Startup failures and their messages |
//! | [`shutdown`] | Graceful shutdown |
//! | [`threads`] | A thread that panics or stalls |
//! | [`data_loss`] | A damaged log and a removed data directory |
//! | [`corrupt_snapshots`] | Corrupt snapshots after log compaction |
//!
//! [`service`] and [`bystander`] are helpers.

mod admin;
mod attacks;
mod bystander;
mod corrupt_snapshots;
mod data_loss;
mod divergence;
mod limits;
mod members;
mod observability;
mod peers;
mod service;
mod serving;
mod shutdown;
mod snapshots;
mod startup;
mod threads;
