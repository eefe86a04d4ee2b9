//! The calls to the API server and to replicas, and the limits, caches and metrics that all reconciles share.

pub mod addresses;
pub mod admin;
pub mod admission;
pub mod backups;
pub mod client;
pub mod consent;
pub mod context;
pub mod deployment;
pub mod epochs;
pub mod error;
pub mod events;
#[cfg(test)]
pub mod fake_api;
#[cfg(test)]
pub mod fake_server;
pub mod fetch_slots;
pub mod introductions;
pub mod link;
pub mod metrics;
pub mod namespace;
pub mod nodes;
pub mod read;
pub mod replicas;
pub mod report;
pub mod rollout_limit;
