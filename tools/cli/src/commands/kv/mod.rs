//! `lockstep kv`: operations on a key-value service.
//!
//! A command first turns its arguments into a [`Request`], so that a mistake is reported without waiting for the
//! service.

mod delete;
pub mod describe;
pub mod format;
pub mod listing;
mod range;
mod scan;
mod txn;
pub mod value;

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, Subcommand};
use lockstep_client::{CasOutcome, ClientError, Expected, Kv, Scan, Transaction, Versioned};
use lockstep_types::kv::KvRequest;
use lockstep_types::limits::REQUEST_BYTES_MAX;
use serde_json::{Map, Value, json};

use crate::CliError;
use crate::connect::kind::{Access, require_key_value};
use crate::connect::options::ServiceOptions;
use crate::connect::receipts::ReceiptOption;
use crate::error::describe_client_error;
use crate::output::{Output, OutputOptions, print_raw};
use format::Format;
use range::RangeArgs;
use value::{Expect, NewValue};

/// Arguments of `kv`.
#[derive(Debug, Args)]
pub struct KvArgs {
    #[command(flatten)]
    pub(crate) service: ServiceOptions,
    #[command(flatten)]
    output: OutputOptions,
    /// Keys and values in the arguments and in the output are hexadecimal. Files are still read unchanged.
    #[arg(long, global = true)]
    hex: bool,
    #[command(flatten)]
    receipt: ReceiptOption,
    #[command(subcommand)]
    command: KvCommand,
}

#[derive(Debug, Subcommand)]
enum KvCommand {
    /// Write a key and print its new version.
    #[command(after_help = "\
Examples:
  lockstep kv put colour blue
  lockstep kv put photo --value-file photo.jpg
  lockstep kv put --hex 00ff 010203")]
    Put {
        /// The key to write.
        #[arg(allow_negative_numbers = true)]
        key: OsString,
        #[command(flatten)]
        value: NewValue,
    },
    /// Print the value of a key and a newline. Exits with 3 if the key does not exist.
    ///
    /// With --prefix, lists keys and values as `lockstep kv scan` does.
    #[command(after_help = "\
Examples:
  lockstep kv get colour
  lockstep kv get photo --raw > copy.jpg")]
    Get {
        #[command(flatten)]
        target: KeyOrPrefix,
        /// Print exactly the bytes of the value, without a newline.
        #[arg(long, conflicts_with = "prefix")]
        raw: bool,
    },
    /// Delete a key, or a range of keys. Exits with 3 if a single key does not exist.
    ///
    /// Deleting a range is not atomic: other clients can see a part of it deleted, and keys that they write meanwhile
    /// may remain. If the command is interrupted, run it again.
    #[command(
        visible_alias = "del",
        after_help = "\
Examples:
  lockstep kv delete colour
  lockstep kv delete --prefix user/"
    )]
    Delete(delete::DeleteArgs),
    /// Write a key only if it is in the expected state (compare-and-set). Exits with 3 if it is not.
    #[command(after_help = "\
Examples:
  lockstep kv cas colour --expect-version 3 red
  lockstep kv cas lock --expect-absent me")]
    Cas {
        /// The key to write.
        #[arg(allow_negative_numbers = true)]
        key: OsString,
        #[command(flatten)]
        expect: Expect,
        #[command(flatten)]
        value: NewValue,
    },
    /// List keys and values in key order, separated by a tab.
    #[command(after_help = "Example:\n  lockstep kv scan --prefix user/ --limit 10")]
    Scan(scan::ScanArgs),
    /// Print the number of keys.
    ///
    /// The keys are read in pages, so the count may miss changes that other clients make meanwhile.
    #[command(after_help = "Example:\n  lockstep kv count --prefix user/")]
    Count(RangeArgs),
    /// Run an atomic if/then/else transaction. Exits with 3 if a condition is not met.
    #[command(
        after_help = "Example:\n  lockstep kv txn --if 'lock=missing' --then 'put lock me' --then 'get config' --else \
                      'get lock'"
    )]
    Txn(txn::TxnArgs),
}

/// One key, or the keys with a prefix.
#[derive(Debug, Args)]
struct KeyOrPrefix {
    /// The key.
    #[arg(allow_negative_numbers = true)]
    key: Option<OsString>,
    /// Select all keys with this prefix. Without a value, KEY is the prefix.
    #[arg(long, value_name = "PREFIX", allow_negative_numbers = true)]
    prefix: Option<Option<OsString>>,
}

impl KeyOrPrefix {
    /// Returns the key and the prefix, of which at most one is set.
    fn split(self) -> Result<(Option<OsString>, Option<OsString>), CliError> {
        match (self.key, self.prefix) {
            (key, None) => Ok((key, None)),
            (Some(prefix), Some(None)) | (None, Some(Some(prefix))) => Ok((None, Some(prefix))),
            (None, Some(None)) => Err(CliError::Usage("--prefix needs a value".to_owned())),
            (Some(_), Some(Some(_))) => Err(CliError::Usage("pass either a key or a prefix, not both".to_owned())),
        }
    }
}

/// A command with its keys and values decoded and its files read.
enum Request {
    Put { key: Bytes, value: Bytes },
    Get { key: Bytes, raw: bool },
    Delete(Bytes),
    DeleteRange(Scan),
    Cas { key: Bytes, expected: Expected, value: Bytes },
    Scan(Scan, Option<u64>),
    Count(Scan),
    Txn(Transaction),
}

impl KvCommand {
    fn request(self, format: Format, timeout: Duration) -> Result<Request, CliError> {
        // A value may take what the same request with an empty value leaves of the size limit.
        let value_bytes_max = |request: KvRequest| REQUEST_BYTES_MAX.saturating_sub(request.encode().len());
        match self {
            KvCommand::Put { key, value } => {
                let key = format.decode(key)?;
                let limit = value_bytes_max(KvRequest::Put { key: key.clone(), value: Bytes::new() });
                Ok(Request::Put { key, value: value.read(format, limit, timeout)? })
            }
            KvCommand::Get { target, raw } => match target.split()? {
                (Some(key), _) => Ok(Request::Get { key: format.decode(key)?, raw: format.output.check_raw(raw)? }),
                (None, Some(prefix)) => Ok(Request::Scan(Scan::prefix(format.decode(prefix)?), None)),
                (None, None) => Err(CliError::Usage("no key was given; pass KEY or --prefix".to_owned())),
            },
            KvCommand::Delete(args) => args.request(format),
            KvCommand::Cas { expect, value, .. } if expect.uses_standard_input() && value.uses_standard_input() => {
                Err(CliError::Usage("only one of the two values can come from standard input".to_owned()))
            }
            KvCommand::Cas { key, expect, value } => {
                let key = format.decode(key)?;
                let expected = expect.read(format)?;
                let empty =
                    KvRequest::CompareAndSet { key: key.clone(), expected: expected.clone(), value: Bytes::new() };
                Ok(Request::Cas { key, expected, value: value.read(format, value_bytes_max(empty), timeout)? })
            }
            KvCommand::Scan(args) => args.request(format),
            KvCommand::Count(range) => range.scan(format).map(Request::Count),
            KvCommand::Txn(args) => args.transaction(format).map(Request::Txn),
        }
    }
}

/// Runs one key-value command.
///
/// # Errors
/// Fails if the request fails, the key does not exist, or a condition is not met.
pub async fn run(KvArgs { service, output, hex, receipt, command }: KvArgs) -> Result<(), CliError> {
    let format = Format { output: output.output, hex, terminal: io::stdout().is_terminal() };
    let client = service.client()?;
    let request = command.request(format, service.timeout)?;
    if receipt.is_set() && matches!(request, Request::DeleteRange(_) | Request::Scan(..) | Request::Count(_)) {
        return Err(CliError::Usage("a receipt proves one request, but a range of keys can take several".to_owned()));
    }
    let is_read = matches!(request, Request::Get { .. } | Request::Scan(..) | Request::Count(_));
    require_key_value(&service, "kv", if is_read { Access::Read } else { Access::Write }).await?;

    let (client, receipt) = receipt.prepare(client)?;
    let result = execute(&client.kv(), request, format).await;
    let result = receipt.save(&client).and(result);
    // Closing only frees the session early, so it gets a short timeout.
    client.with_timeout(Duration::from_secs(1)).close().await;
    result
}

async fn execute(kv: &Kv, request: Request, format: Format) -> Result<(), CliError> {
    let print_version = |key: &[u8], version: u64| {
        format.output.print(version.to_string().as_bytes(), &with_key(key, json!({"version": version}), format))
    };
    match request {
        Request::Put { key, value } => {
            let version = kv.put(key.clone(), value).await.map_err(write_error(&key, format))?;
            print_version(&key, version)
        }
        Request::Get { key, raw } => match kv.get(key.clone()).await? {
            Some(found) if raw => print_raw(&found.value),
            Some(found) => {
                let value = with_key(&key, stored(&found, format), format);
                format.output.print(&format.block(&found.value), &value)
            }
            None => Err(missing(&key, format)),
        },
        Request::Delete(key) => {
            let existed = kv.delete(key.clone()).await.map_err(write_error(&key, format))?;
            if !existed {
                return Err(missing(&key, format));
            }
            format.output.print(b"deleted", &with_key(&key, json!({"deleted": true}), format))
        }
        Request::Cas { key, expected, value } => {
            match kv.cas(key.clone(), expected, value).await.map_err(write_error(&key, format))? {
                CasOutcome::Written { version } => print_version(&key, version),
                CasOutcome::Mismatch { current } => report_mismatch(&key, current.as_ref(), format),
            }
        }
        Request::DeleteRange(range) => delete::run(kv, range, format).await,
        Request::Scan(range, limit) => scan::run(kv, range, limit, format).await,
        Request::Count(range) => range::print_count(kv, range, format).await,
        Request::Txn(transaction) => txn::run(kv, transaction, format).await,
    }
}

/// Returns a converter for the errors of a write to `key`. If the outcome is unknown, the message says how to check it.
fn write_error(key: &[u8], format: Format) -> impl FnOnce(ClientError) -> CliError {
    move |error| {
        if !matches!(error, ClientError::Unknown { .. } | ClientError::Lost { .. }) {
            return error.into();
        }
        let key = match format.word(key) {
            Some(word) if key.starts_with(b"-") => format!("-- {word}"),
            Some(word) => word,
            None => format!("--hex {}", hex::encode(key)),
        };
        let cause = describe_client_error(&error);
        CliError::Failed(format!("{cause}; check with `lockstep kv get {key}` before you retry"))
    }
}

/// Fails a compare-and-set that found `current` instead of the expected state.
fn report_mismatch(key: &[u8], current: Option<&Versioned>, format: Format) -> Result<(), CliError> {
    if format.output != Output::Table {
        let fields = json!({"written": false, "current": current.map(|current| stored(current, format))});
        format.output.print(b"", &with_key(key, fields, format))?;
    }
    let state = match current {
        Some(Versioned { value, version }) => format!("has version {version} and value {}", format.describe(value)),
        None => "does not exist".to_owned(),
    };
    Err(CliError::Unmet(format!("key {} {state}; nothing was written", format.describe(key))))
}

fn missing(key: &[u8], format: Format) -> CliError {
    CliError::Unmet(format!("key {} does not exist", format.describe(key)))
}

/// Adds the key to the fields of a structured result.
fn with_key(key: &[u8], mut fields: Value, format: Format) -> Value {
    let (name, key) = format.field("key", key);
    fields[name] = key;
    fields
}

fn stored(found: &Versioned, format: Format) -> Value {
    Map::from_iter([format.field("value", &found.value), ("version".into(), json!(found.version))]).into()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::{Cli, Command};

    fn unknown_outcome(key: &[u8]) -> String {
        let (ticket, waited) = (lockstep_client::Ticket(1), Duration::from_secs(3));
        let unknown = ClientError::Unknown { ticket, request: None, waited, tried: "a:1 (timed out)".to_owned() };
        write_error(key, Format::default())(unknown).to_string()
    }

    #[test]
    fn unknown_outcome_advises_reading_the_key() {
        assert_eq!(
            unknown_outcome(b"my key"),
            "no replica confirmed the request within 3s; tried a:1 (timed out); the write may or may not have been \
             applied; check with `lockstep kv get 'my key'` before you retry"
        );
        let certain = write_error(b"k", Format::default())(ClientError::Closed);
        assert_eq!(certain.to_string(), ClientError::Closed.to_string());
    }

    #[test]
    fn advised_command_reads_the_same_key() {
        for written in [&b"k"[..], b"it's $HOME", b"--all", b"a\nb", b"\0\xff"] {
            let message = unknown_outcome(written);
            let words = shlex::split(message.split('`').nth(1).expect("a command")).expect("balanced quotes");
            let Command::Kv(args) = Cli::parse_from(words).command else { panic!("{message}") };
            let request = args.command.request(Format { hex: args.hex, ..Format::default() }, Duration::ZERO);
            assert!(matches!(request, Ok(Request::Get { key, .. }) if key == written), "{message}");
        }
    }
}
