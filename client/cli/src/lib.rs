//! The Lockstep command line: the commands of `lockstep`, which the `kubectl lockstep` plugin shares.
//!
//! [`Cli`] defines the commands and [`run`] executes one. Each command has its own module. Retries and failover are the
//! job of `lockstep-client`. [`CliError`] defines the exit codes.

mod agreement;
mod arguments;
mod availability;
mod backup;
mod bench;
mod bootstrap;
mod bundle;
mod call;
mod certificate;
mod chain;
mod commands;
mod completeness;
mod completion;
mod credentials;
mod dev;
mod error;
mod evidence;
#[cfg(any(test, feature = "fixtures"))]
pub mod fixtures;
mod gateway;
mod genesis;
mod import;
mod input;
mod key;
mod kv;
mod latency;
mod load;
mod machine;
mod members;
mod names;
mod new_file;
mod options;
mod output;
pub mod plugin;
mod program;
mod progress;
mod quota;
mod receipt;
mod recover;
mod replacement;
mod replica_messages;
mod report;
mod restore_status;
mod shell;
mod snapshot;
mod status;
mod survey;
mod table;
mod text;
mod transfer;
mod watch;
mod why;

pub use crate::commands::{Cli, Command, execute};
pub use crate::error::CliError;
pub use crate::options::{ServiceOptions, TokenOptions};
pub use crate::output::{Output, OutputOptions};
pub use crate::program::{block_on, is_invoked_as, run};
