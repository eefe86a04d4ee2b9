//! Integration tests that run real replica processes on the loopback interface.
//!
//! | Module | Subject |
//! |---|---|
//! | [`serving`] | Requests through any replica, including during crashes and restarts |
//! | [`admin`] | Bootstrap, admin tokens, leadership transfer, health and metrics |
//! | [`health`] | What each health check reports when something is broken |
//! | [`roles`] | Which certificate may make which call |
//! | [`isolation`] | Sessions, idempotency keys and statuses of certificates with prefixes |
//! | [`grpc`] | What gRPC clients expect: reflection, health by name, gzip, cancellation and backpressure |
//! | [`connections`] | The limits on connections and open files |
//! | [`client_memory`] | The memory that all clients together can hold |
//! | [`tls`] | TLS on the client and peer ports, its modes, and bad certificates |
//! | [`tls_rotation`] | New certificates, a new CA and the move to TLS, under write load |
//! | [`addresses`] | Replicas that move to new IP addresses |
//! | [`members`] | Adding, replacing and removing members under write load |
//! | [`peers`] | Admission of peer streams and handling of bad peer messages |
//! | [`byzantine`] | Signed frames, receipts, keys and membership in the Byzantine model |
//! | [`long_history`] | Byzantine replicas and clients that have missed many membership changes |
//! | [`gateway`] | Unsigned calls to a Byzantine service through a gateway |
//! | [`attacks`] | Clients and peers that try to exhaust memory, connections or CPU time |
//! | [`limits`] | Oversized, excessive and malformed input |
//! | [`observability`] | Request ids in logs, and the metrics port |
//! | [`code`] | Uploading, activating and running WebAssembly code |
//! | [`idempotency`] | Idempotency keys, and the feature level that they need |
//! | [`etcd`] | etcd's API |
//! | [`events`] | Event streams over gRPC and HTTP |
//! | [`http`] | Calls, queries and errors of the HTTP API |
//! | [`snapshots`] | Taking, serving and installing snapshots |
//! | [`backup`] | Reading snapshots and blocks for backups |
//! | [`quota`] | The state quota, and volumes that fill up |
//! | [`large_state`] | A state that is larger than the memory limit |
//! | [`divergence`] | A replica whose state differs from the others' |
//! | [`stages`] | Every API against a replica in each stage of its life |
//! | [`startup`] | Startup failures and their messages |
//! | [`shutdown`] | Graceful shutdown |
//! | [`threads`] | A thread that panics or stalls |
//! | [`data_loss`] | A damaged log, a failing disk and a removed data directory |
//! | [`corrupt_snapshots`] | Corrupt snapshots after log compaction |
//! | [`format_v2`] | The frozen data directory of a WebAssembly service |
//!
//! [`service`], [`probe`], [`signing`], [`certificates`], [`http2`] and [`bystander`] are helpers.

mod addresses;
mod admin;
mod application;
mod attacks;
mod backup;
mod bystander;
mod byzantine;
mod certificates;
mod client_memory;
mod code;
mod connections;
mod corrupt_snapshots;
mod data_loss;
mod divergence;
mod etcd;
mod events;
mod format_v2;
mod gateway;
mod grpc;
mod health;
mod http;
mod http2;
mod idempotency;
mod isolation;
mod large_state;
mod limits;
mod long_history;
mod members;
mod observability;
mod peers;
mod probe;
mod quota;
mod roles;
mod service;
mod serving;
mod shutdown;
mod signing;
mod snapshots;
mod stages;
mod startup;
mod threads;
mod tls;
mod tls_rotation;
mod web;
