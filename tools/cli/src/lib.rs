//! The Lockstep command line: `lockstep`, which is also the `kubectl lockstep` plugin.
//!
//! [`Cli`] defines the commands and [`main`] executes one. Retries and failover are the job of `lockstep-client`.
//! [`CliError`] defines the exit codes. Imports point only down this table:
//!
//! | Module | Purpose |
//! |---|---|
//! | `entry` | selects the CLI, the plugin or the replica by the executable's name |
//! | `kubectl` | runs the commands against a service on Kubernetes |
//! | `program` | parses the command line and dispatches it |
//! | `commands` | one module for each command |
//! | `connect` | reaches a service and fetches its statuses |
//! | `view`, `local` | interpret those statuses; find a service of `lockstep dev` |
//! | `files`, `output` | read and write files; print results |
//! | the others | errors, signals, and helpers for text and numbers |

// The commands have parts that only the plugin uses.
#![cfg_attr(not(feature = "kubectl"), allow(dead_code, unused_imports))]
// `println!` panics if standard output is closed, as by `| head`. The functions of `output` return an error instead.
#![deny(clippy::print_stdout)]

/// Replaces the standard macro in this crate, which panics if standard error is closed, as by `2>&1 | head`. An unread
/// message must not stop a command halfway. Unit tests keep the standard one, which is captured.
#[cfg(not(test))]
macro_rules! eprint {
    ($($args:tt)*) => {{
        let _ = std::io::Write::write_fmt(&mut std::io::stderr(), format_args!($($args)*));
    }};
}

/// Like `eprint!`, with a line break.
#[cfg(not(test))]
macro_rules! eprintln {
    ($($args:tt)*) => { eprint!("{}\n", format_args!($($args)*)) };
}

mod commands;
mod connect;
mod entry;
mod error;
mod files;
#[cfg(test)]
mod fixtures;
#[cfg(feature = "kubectl")]
mod kubectl;
mod latency;
mod local;
mod output;
mod program;
mod signals;
mod text;
mod values;
mod view;

pub use crate::connect::options::{ServiceOptions, TokenOptions};
pub use crate::entry::{Program, main};
pub use crate::error::{CliError, Execution};
pub use crate::output::{Output, OutputOptions};
pub use crate::program::arguments::normalize;
pub use crate::program::tree::{Cli, Command};
