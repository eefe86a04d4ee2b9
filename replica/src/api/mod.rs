//! The front ends. Each translates a protocol to calls of the ingress.
//!
//! | Module | Serves |
//! |---|---|
//! | [`port`] | The client port: connections, HTTP/2 and the routing to the modules below |
//! | [`grpc`] | The services `Client`, `KeyValue` and `Machine` |
//! | [`http_api`] | The HTTP API |
//! | [`etcd`] | etcd's v3 API |
//! | [`signed`] | The service `Byzantine` |
//! | [`admin`], [`backup`] | The services `Admin` and `Backup` |
//! | [`health`], [`scrape`], [`warnings`] | Probes, the page of metrics, and the limits that are near |
//! | [`gateway`] | The unsigned calls, in a process of its own, through a client that signs |
//!
//! They share the [`backend`], and the parsers in [`metadata`], [`idempotency`], [`deadline`] and [`call_timeout`].

pub mod admin;
pub mod backend;
pub mod backup;
pub mod call_timeout;
pub mod deadline;
pub mod etcd;
pub mod gateway;
pub mod grpc;
pub mod health;
pub mod http_api;
pub mod idempotency;
pub mod metadata;
pub mod port;
pub mod scrape;
pub mod signed;
pub mod warnings;
