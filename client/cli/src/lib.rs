//! The Lockstep command line: the `lockstep` binary and the `kubectl lockstep` plugin.
//!
//! [`Cli`] defines the commands and [`run`] executes one. Each command has its own module. Retries and failover are the
//! job of `lockstep-client`. [`CliError`] defines the exit codes.

mod bench;
mod bundle;
mod commands;
mod completion;
mod dev;
mod error;
mod k8s;
pub mod kubectl;
mod kv;
mod latency;
mod load;
mod members;
mod names;
mod options;
mod output;
mod replacement;
mod replica_messages;
mod shell;
mod snapshot;
mod status;
mod survey;
mod table;
mod transfer;
mod why;

pub use crate::commands::{Cli, Command, block_on, execute, run};
pub use crate::error::CliError;
pub use crate::options::{ServiceOptions, TokenOptions};
pub use crate::output::{Output, OutputOptions};
