//! Reaches a service: its endpoints, the credentials for it, and the statuses of its replicas.

pub mod credentials;
pub mod genesis;
pub mod kind;
pub mod leader;
pub mod options;
pub mod receipts;
pub mod survey;
