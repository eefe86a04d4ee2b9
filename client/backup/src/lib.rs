//! Backups of Lockstep services in object storage, their verification, and restores.

pub mod recover;
mod restore;

pub use restore::{RestoreError, Restored, Target, restore};
