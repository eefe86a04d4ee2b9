//! Reads values from arguments, files and standard input.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use lockstep_client::Expected;
use lockstep_types::limits::REQUEST_BYTES_MAX;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::format::Format;
use crate::CliError;
use crate::files::input;

/// The value that a command writes.
// An argument group would be shorter, but clap would then print the value before the key in the usage line.
#[derive(Debug, Args)]
pub struct NewValue {
    /// The new value. Defaults to the data that is piped into the command.
    #[arg(conflicts_with = "value_file", allow_negative_numbers = true)]
    value: Option<OsString>,
    /// Read the value from FILE (`-` for standard input), unchanged. A request holds 1 MiB, including the key.
    #[arg(long, value_name = "FILE")]
    value_file: Option<PathBuf>,
}

impl NewValue {
    /// Returns the value. A file may have `limit` bytes, and piped data must begin to arrive within `timeout`.
    pub fn read(&self, format: Format, limit: usize, timeout: Duration) -> Result<Bytes, CliError> {
        match (&self.value, &self.value_file) {
            (Some(value), _) => format.decode(value),
            (None, Some(file)) => read_file(file, limit),
            // A forgotten value must neither hang the command nor overwrite the key with nothing.
            (None, None) => {
                let piped = if has_piped_input(timeout) { read_file(Path::new("-"), limit)? } else { Bytes::new() };
                if piped.is_empty() {
                    return Err(CliError::Usage(
                        "no value was given; pass it after the key, pipe it in, or use --value-file; for an empty \
                         value, pass ''"
                            .to_owned(),
                    ));
                }
                Ok(piped)
            }
        }
    }

    /// Returns `true` if the value comes from standard input.
    pub fn uses_standard_input(&self) -> bool {
        self.value.is_none() && self.value_file.as_deref().is_none_or(input::is_standard_input)
    }
}

/// Returns whether standard input is not a terminal, and has data or ends within `timeout`.
fn has_piped_input(timeout: Duration) -> bool {
    let input = io::stdin();
    if input.is_terminal() {
        return false;
    }
    let timeout = Timespec::try_from(timeout).ok();
    let has_timed_out = poll(&mut [PollFd::new(&input, PollFlags::IN)], timeout.as_ref()) == Ok(0);
    !has_timed_out
}

/// Reads a value of at most `limit` bytes.
pub fn read_file(file: &Path, limit: usize) -> Result<Bytes, CliError> {
    input::bytes(file, limit).map(Bytes::from).map_err(|error| match error.kind() {
        io::ErrorKind::FileTooLarge => {
            CliError::Failed(format!("the value in {} does not fit in a request: {error}", input::name(file)))
        }
        _ => CliError::Usage(format!("failed to read the value from {}: {error}", input::name(file))),
    })
}

/// The condition of `kv cas`.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct Expect {
    /// Write only if the key has this version.
    #[arg(long, value_name = "VERSION")]
    expect_version: Option<u64>,
    /// Write only if the key has this value.
    #[arg(long, value_name = "EXPECTED", allow_negative_numbers = true)]
    expect_value: Option<OsString>,
    /// Write only if the key's value equals the content of FILE (`-` for standard input).
    #[arg(long, value_name = "FILE")]
    expect_value_file: Option<PathBuf>,
    /// Write only if the key exists.
    #[arg(long)]
    expect_exists: bool,
    /// Write only if the key does not exist.
    #[arg(long, visible_alias = "expect-missing")]
    expect_absent: bool,
}

impl Expect {
    /// Returns the condition.
    pub fn read(&self, format: Format) -> Result<Expected, CliError> {
        Ok(match (self.expect_version, &self.expect_value, &self.expect_value_file) {
            (Some(version), ..) => Expected::Version(version),
            (_, Some(value), _) => Expected::Value(format.decode(value)?),
            (.., Some(file)) => Expected::Value(read_file(file, REQUEST_BYTES_MAX)?),
            _ if self.expect_exists => Expected::Exists,
            _ => Expected::Version(0),
        })
    }

    /// Returns `true` if the expected value comes from standard input.
    pub fn uses_standard_input(&self) -> bool {
        self.expect_value_file.as_deref().is_some_and(input::is_standard_input)
    }
}
