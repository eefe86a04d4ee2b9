//! The process: its flags, leader election, the watches, and the reconcile that they trigger.

pub mod args;
pub mod controller;
pub mod lease;
mod operator;
pub mod readiness;
pub mod reconcile;
