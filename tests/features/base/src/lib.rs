//! The small dependencies of `lockstep-features`, which explains the purpose of both crates.
//!
//! The crates without I/O use only this part, so that their tests build quickly in a new clone or another profile.
