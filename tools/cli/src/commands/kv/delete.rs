//! `lockstep kv delete` for a range of keys. The client lists the keys and deletes them in transactions.
//!
//! One command for a whole range would be atomic, but its execution time would be unbounded and would stall the
//! consensus thread.

use std::ffi::OsString;
use std::io::{self, IsTerminal};

use clap::Args;
use lockstep_client::{ClientError, Entry, Kv, KvOperation, OperationReply, Scan, Transaction};
use lockstep_types::kv::TRANSACTION_STEPS_MAX;
use serde_json::json;
use tokio::task::JoinSet;

use super::format::Format;
use super::range::{self, KeyPages, RangeArgs};
use super::{KeyOrPrefix, Request};
use crate::CliError;
use crate::error::describe_client_error;
use crate::output::progress::{self, ProgressBar};

/// The number of transactions in flight. It leaves most of the service's capacity to other clients.
const TRANSACTIONS_MAX: usize = 16;

/// Arguments of `kv delete`.
#[derive(Debug, Args)]
pub struct DeleteArgs {
    #[command(flatten)]
    target: KeyOrPrefix,
    /// Delete the keys from this one on (inclusive).
    #[arg(long, value_name = "KEY", allow_negative_numbers = true)]
    from: Option<OsString>,
    /// Delete the keys before this one (exclusive).
    #[arg(long, value_name = "KEY", allow_negative_numbers = true)]
    to: Option<OsString>,
    /// Delete all keys.
    #[arg(long, conflicts_with_all = ["key", "prefix", "from", "to"])]
    all: bool,
}

impl DeleteArgs {
    pub(super) fn request(self, format: Format) -> Result<Request, CliError> {
        let usage = |message: &str| Err(CliError::Usage(message.to_owned()));
        let (key, prefix) = self.target.split()?;
        let range = RangeArgs { prefix, from: self.from, to: self.to };
        let bounds: Vec<&OsString> = [&range.prefix, &range.from, &range.to].into_iter().flatten().collect();
        match key {
            Some(key) if bounds.is_empty() => Ok(Request::Delete(format.decode(key)?)),
            Some(_) => usage("a key cannot be combined with --from or --to"),
            None if bounds.is_empty() && !self.all => {
                usage("no key was given; pass KEY, --prefix, --from, --to or --all")
            }
            // An unset shell variable must not widen the range.
            None if bounds.iter().any(|bound| bound.is_empty()) => {
                usage("--prefix, --from and --to must not be empty; to delete all keys, use --all")
            }
            None => Ok(Request::DeleteRange(range.scan(format)?)),
        }
    }
}

/// Deletes the keys in a range and prints their number.
///
/// # Errors
/// Fails if a request fails or a signal arrives. Some keys may then be deleted.
pub async fn run(kv: &Kv, range: Scan, format: Format) -> Result<(), CliError> {
    // Only the bar needs the total.
    let total = if io::stderr().is_terminal() { range::count(kv, range.clone()).await? } else { 0 };
    let deleted = progress::bar("deleting keys", total);
    let outcome = || format!("deleted at least {}; run the command again to delete the rest", keys(deleted.position()));
    tokio::select! {
        result = delete(kv, range, &deleted) => {
            match result {
                Ok(()) => {}
                Err(error) if error.is_permission_denied() && deleted.position() == 0 => return Err(error.into()),
                Err(error) => {
                    return Err(CliError::Failed(format!("{}; {}", describe_client_error(&error), outcome())));
                }
            }
        }
        Ok(()) = tokio::signal::ctrl_c() => {
            return Err(CliError::Interrupted { code: 130, message: format!("interrupted; {}", outcome()) });
        }
    }
    let count = deleted.position();
    drop(deleted);
    format.output.print(format!("deleted {}", keys(count)).as_bytes(), &json!({"deleted": count > 0, "count": count}))
}

fn keys(count: u64) -> String {
    format!("{count} {}", if count == 1 { "key" } else { "keys" })
}

async fn delete(kv: &Kv, range: Scan, deleted: &ProgressBar) -> Result<(), ClientError> {
    let mut pages = KeyPages::new(kv, range);
    let mut running = JoinSet::new();
    while let Some(entries) = pages.next().await? {
        for batch in entries.chunks(TRANSACTION_STEPS_MAX) {
            wait_for_fewer_than(TRANSACTIONS_MAX, &mut running, deleted).await?;
            running.spawn(delete_batch(kv.clone(), batch.to_vec()));
        }
    }
    wait_for_fewer_than(1, &mut running, deleted).await
}

/// Waits until fewer than `limit` transactions are running, and counts the keys that the finished ones have deleted.
async fn wait_for_fewer_than(
    limit: usize,
    running: &mut JoinSet<Result<u64, ClientError>>,
    deleted: &ProgressBar,
) -> Result<(), ClientError> {
    while running.len() >= limit
        && let Some(joined) = running.join_next().await
    {
        deleted.inc(joined.expect("a transaction does not panic")?);
    }
    Ok(())
}

/// Returns the number of keys that still existed. Even the longest keys fill only half of a request.
async fn delete_batch(kv: Kv, entries: Vec<Entry>) -> Result<u64, ClientError> {
    let then = entries.into_iter().map(|entry| KvOperation::delete(entry.key)).collect();
    let replies = kv.transaction(Transaction { then, ..Transaction::default() }).await?.replies;
    Ok(replies.iter().filter(|reply| matches!(reply, OperationReply::Delete { deleted: true })).count() as u64)
}
