//! `lockstep kv`: operations on a key-value service.

mod scan;
mod txn;

use std::fs::File;
use std::io::Read;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use lockstep_client::{CasOutcome, Client, ClientError, Expected, Versioned};
use serde_json::{Map, json};

use crate::CliError;
use crate::error::describe_client_error;
use crate::machine::{Access, require_key_value};
use crate::options::ServiceOptions;
use crate::output::{Output, OutputOptions};
use crate::shell::quoted;
use crate::text::text_or_hex;

/// The read limit for a value file. It exceeds the request size limit, so an oversized value is rejected, not
/// truncated.
const VALUE_BYTES_READ: u64 = 2 << 20;
/// The length at which a value is truncated in an error message.
const VALUE_CHARS_SHOWN: usize = 200;

/// Arguments of `kv`.
#[derive(Debug, Args)]
pub struct KvArgs {
    #[command(flatten)]
    pub(crate) service: ServiceOptions,
    #[command(flatten)]
    output: OutputOptions,
    #[command(subcommand)]
    command: KvCommand,
}

#[derive(Debug, Subcommand)]
enum KvCommand {
    /// Write a key and print its new version.
    #[command(after_help = "\
Examples:
  lockstep kv put colour blue
  lockstep kv put photo --value-file photo.jpg")]
    Put {
        /// The key to write.
        key: String,
        #[command(flatten)]
        value: NewValue,
    },
    /// Print the value of a key. Exits with 3 if the key does not exist.
    #[command(after_help = "Example:\n  lockstep kv get colour")]
    Get {
        /// The key to read.
        key: String,
    },
    /// Delete a key. Exits with 3 if the key does not exist.
    #[command(after_help = "Example:\n  lockstep kv delete colour")]
    Delete {
        /// The key to delete.
        key: String,
    },
    /// Write a key only if it is in the expected state (compare-and-set). Exits with 3 if it is not.
    #[command(after_help = "\
Examples:
  lockstep kv cas colour --expect-version 3 red
  lockstep kv cas lock --expect-absent me")]
    Cas {
        /// The key to write.
        key: String,
        #[command(flatten)]
        expect: Expect,
        #[command(flatten)]
        value: NewValue,
    },
    /// List keys and values in key order, separated by a tab.
    #[command(after_help = "Example:\n  lockstep kv scan --prefix user/ --limit 10")]
    Scan(scan::ScanArgs),
    /// Run an atomic if/then/else transaction. Exits with 3 if a condition is not met.
    #[command(
        after_help = "Example:\n  lockstep kv txn --if 'lock=missing' --then 'put lock me' --then 'get config' --else \
                      'get lock'"
    )]
    Txn(txn::TxnArgs),
}

// A required argument group would be shorter, but clap would then print the value before the key in the usage line.
#[derive(Debug, Args)]
struct NewValue {
    /// The new value. Required unless --value-file is given.
    #[arg(required_unless_present = "value_file", conflicts_with = "value_file")]
    value: Option<String>,
    /// Read the value from FILE (`-` for standard input), at most 1 MiB.
    #[arg(long, value_name = "FILE")]
    value_file: Option<PathBuf>,
}

impl NewValue {
    fn read(&self) -> Result<Vec<u8>, CliError> {
        let Some(file) = &self.value_file else { return Ok(self.value.clone().unwrap_or_default().into_bytes()) };
        let failed = |error: std::io::Error| {
            CliError::Usage(format!("failed to read the value from {}: {error}; check --value-file", file.display()))
        };
        let mut bytes = Vec::new();
        if file.as_os_str() == "-" {
            std::io::stdin().lock().take(VALUE_BYTES_READ).read_to_end(&mut bytes).map_err(failed)?;
        } else {
            File::open(file).and_then(|file| file.take(VALUE_BYTES_READ).read_to_end(&mut bytes)).map_err(failed)?;
        }
        Ok(bytes)
    }
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct Expect {
    /// Write only if the key has this version.
    #[arg(long, value_name = "VERSION")]
    expect_version: Option<u64>,
    /// Write only if the key has this value.
    #[arg(long, value_name = "VALUE")]
    expect_value: Option<String>,
    /// Write only if the key exists.
    #[arg(long)]
    expect_exists: bool,
    /// Write only if the key does not exist.
    #[arg(long)]
    expect_absent: bool,
}

impl Expect {
    fn expected(self) -> Expected {
        match (self.expect_version, self.expect_value) {
            (Some(version), _) => Expected::Version(version),
            (None, Some(value)) => Expected::Value(value.into()),
            (None, None) if self.expect_exists => Expected::Exists,
            (None, None) => Expected::Version(0),
        }
    }
}

/// Runs one key-value command.
///
/// # Errors
/// Fails if the request fails, the key does not exist, or a condition is not met.
pub async fn run(args: KvArgs) -> Result<(), CliError> {
    let client = args.service.client()?;
    let result = operate(&client, &args.service, args.command, args.output.output).await;
    // Closing only frees the session early, so it gets a short timeout.
    client.with_timeout(std::time::Duration::from_secs(1)).close().await;
    result
}

async fn operate(
    client: &Client,
    service: &ServiceOptions,
    command: KvCommand,
    output: Output,
) -> Result<(), CliError> {
    // Read the value first, so that a mistake in it is reported without waiting for the service.
    let (value, access) = match &command {
        KvCommand::Put { value, .. } | KvCommand::Cas { value, .. } => (value.read()?, Access::Write),
        KvCommand::Delete { .. } | KvCommand::Txn(_) => (Vec::new(), Access::Write),
        KvCommand::Get { .. } | KvCommand::Scan(_) => (Vec::new(), Access::Read),
    };
    require_key_value(service, "kv", access).await?;
    let kv = client.kv();
    match command {
        KvCommand::Put { key, .. } => {
            let version = kv.put(key.clone(), value).await.map_err(write_error(&key))?;
            output.print(version.to_string().as_bytes(), &json!({"key": key, "version": version}))
        }
        KvCommand::Get { key } => match kv.get(key.clone()).await? {
            Some(found) => output.print(&found.value, &describe(&key, &found)),
            None => Err(missing(&key)),
        },
        KvCommand::Delete { key } => match kv.delete(key.clone()).await.map_err(write_error(&key))? {
            true => output.print(b"deleted", &json!({"key": key, "deleted": true})),
            false => Err(missing(&key)),
        },
        KvCommand::Cas { key, expect, .. } => {
            let outcome = kv.cas(key.clone(), expect.expected(), value).await.map_err(write_error(&key))?;
            match outcome {
                CasOutcome::Written { version } => {
                    output.print(version.to_string().as_bytes(), &json!({"key": key, "version": version}))
                }
                CasOutcome::Mismatch { current } => Err(mismatch(&key, current.as_ref())),
            }
        }
        KvCommand::Scan(args) => scan::run(&kv, args, output).await,
        KvCommand::Txn(args) => txn::run(&kv, args, output).await,
    }
}

/// Returns a converter for the errors of a write to `key`. If the outcome is unknown, the message says how to check it.
fn write_error(key: &str) -> impl FnOnce(ClientError) -> CliError {
    move |error| {
        if !matches!(error, ClientError::Unknown { .. } | ClientError::Lost { .. }) {
            return error.into();
        }
        let (cause, key) = (describe_client_error(&error), quoted(key));
        CliError::Failed(format!("{cause}; check with `lockstep kv get {key}` before you retry"))
    }
}

/// Returns the error for a compare-and-set that found `current` instead of the expected state.
fn mismatch(key: &str, current: Option<&Versioned>) -> CliError {
    let Some(Versioned { value, version }) = current else {
        return CliError::Unmet(format!("key {key:?} does not exist; nothing was written"));
    };
    let text = String::from_utf8_lossy(value);
    let shown = match text.char_indices().nth(VALUE_CHARS_SHOWN) {
        Some((end, _)) => format!("{:?}... ({} bytes)", &text[..end], value.len()),
        None => format!("{text:?}"),
    };
    CliError::Unmet(format!("key {key:?} has version {version} and value {shown}; nothing was written"))
}

fn missing(key: &str) -> CliError {
    CliError::Unmet(format!("key {key:?} does not exist"))
}

fn describe(key: &str, found: &Versioned) -> serde_json::Value {
    let fields =
        [("key".into(), json!(key)), text_or_hex("value", &found.value), ("version".into(), json!(found.version))];
    serde_json::Value::from(Map::from_iter(fields))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_outcome_advises_reading_the_key() {
        let ticket = lockstep_client::Ticket(1);
        let waited = std::time::Duration::from_secs(3);
        let unknown = ClientError::Unknown { ticket, request: None, waited, tried: "a:1 (timed out)".to_owned() };
        assert_eq!(
            write_error("my key")(unknown).to_string(),
            "no replica confirmed the request within 3s; tried a:1 (timed out); the write may or may not have been \
             applied; check with `lockstep kv get 'my key'` before you retry"
        );
        assert_eq!(write_error("k")(ClientError::Closed).to_string(), ClientError::Closed.to_string());
    }

    #[test]
    fn mismatch_truncates_a_long_value() {
        let message = |value: String| mismatch("k", Some(&Versioned { value: value.into(), version: 3 })).to_string();
        assert_eq!(message("blue".to_owned()), "key \"k\" has version 3 and value \"blue\"; nothing was written");
        let shown = "ä".repeat(VALUE_CHARS_SHOWN);
        assert_eq!(
            message("ä".repeat(1000)),
            format!("key \"k\" has version 3 and value \"{shown}\"... (2000 bytes); nothing was written")
        );
    }
}
