//! The Lockstep command line: the commands of `lockstep`, which the `kubectl lockstep` plugin shares.
//!
//! [`Cli`] defines the commands and [`run`] executes one. Each command has its own module. Retries and failover are the
//! job of `lockstep-client`. [`CliError`] defines the exit codes.

mod arguments;
mod bench;
mod bundle;
mod call;
mod commands;
mod completion;
mod dev;
mod error;
#[cfg(any(test, feature = "fixtures"))]
pub mod fixtures;
mod input;
mod kv;
mod latency;
mod load;
mod machine;
mod members;
mod names;
mod options;
mod output;
pub mod plugin;
mod progress;
mod quota;
mod replacement;
mod replica_messages;
mod shell;
mod snapshot;
mod status;
mod survey;
mod table;
mod text;
mod transfer;
mod watch;
mod why;

pub use crate::commands::{Cli, Command, block_on, execute, run};
pub use crate::error::CliError;
pub use crate::options::{ServiceOptions, TokenOptions};
pub use crate::output::{Output, OutputOptions};
