//! The Lockstep command line: the commands of `lockstep`, which the `kubectl lockstep` plugin shares.
//!
//! [`Cli`] defines the commands and [`run`] executes one. Retries and failover are the job of `lockstep-client`.
//! [`CliError`] defines the exit codes. Imports point only down this table:
//!
//! | Module | Purpose |
//! |---|---|
//! | [`plugin`] | exports what `kubectl lockstep` builds on |
//! | `program` | parses the command line and dispatches it |
//! | `commands` | one module for each command |
//! | `connect` | reaches a service and fetches its statuses |
//! | `view`, `local` | interpret those statuses; find a service of `lockstep dev` |
//! | `files`, `output` | read and write files; print results |
//! | the others | errors, signals, and helpers for text and numbers |

mod commands;
mod connect;
mod error;
mod files;
#[cfg(any(test, feature = "fixtures"))]
pub mod fixtures;
mod latency;
mod local;
mod output;
pub mod plugin;
mod program;
mod signals;
mod text;
mod values;
mod view;

pub use crate::connect::options::{ServiceOptions, TokenOptions};
pub use crate::error::{CliError, Execution};
pub use crate::output::{Output, OutputOptions};
pub use crate::program::dispatch::execute;
pub use crate::program::tree::{Cli, Command};
pub use crate::program::{block_on, is_invoked_as, run};
