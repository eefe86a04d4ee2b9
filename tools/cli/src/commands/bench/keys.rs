//! The keys that a benchmark uses. They are written before the run and deleted after it, in batched transactions.

use bytes::Bytes;
use lockstep_client::{Client, ClientError, KvOperation, Transaction};
use tokio::task::JoinSet;

use super::Workload;
use crate::CliError;
use crate::commands::load::Progress;
use crate::output::progress::ProgressBar;

/// The first path segment of every benchmark key.
const ROOT: &str = "bench";
/// The key-value state machine's limit on operations per transaction.
const OPERATIONS_MAX: usize = 128;
/// The approximate size limit of one transaction, well below the request size limit.
const TRANSACTION_BYTES: usize = 512 << 10;
/// The number of concurrent transactions.
const TRANSACTIONS_IN_FLIGHT: usize = 8;
/// An upper bound on the encoded size of a key and its operation header.
const KEY_BYTES: usize = 64;

/// The keys of one run. They share a random prefix, so the cleanup cannot delete the keys of a user or of another run.
#[derive(Clone, Debug)]
pub(super) struct Keys {
    run: u32,
    count: u32,
}

/// A failure to write or delete the keys.
#[derive(Debug)]
pub(super) struct BatchError {
    pub(super) error: CliError,
    /// The number of keys that were sent, if the service rejected a transaction and so still responds.
    pub(super) keys_to_clean_up: Option<u32>,
}

impl Keys {
    /// Chooses a prefix for `count` keys, without writing them.
    pub(super) fn new(count: u32) -> Self {
        Keys { run: rand::random(), count }
    }

    /// Returns the prefix that all keys of this run share.
    pub(super) fn prefix(&self) -> String {
        format!("{ROOT}/{:08x}/", self.run)
    }

    /// Says how to delete the keys that a failed run leaves.
    pub(super) fn cleanup_advice(&self) -> String {
        format!("delete them with `lockstep kv delete --prefix {}`", self.prefix())
    }

    /// Returns the key with the given index. All keys of a run have the same length.
    pub(super) fn name(&self, key: u32) -> String {
        let digits = (self.count - 1).max(10_000).ilog10() as usize + 1;
        format!("{}{key:0digits$}", self.prefix())
    }

    /// Reads one key, which makes the client open its connections.
    pub(super) async fn touch(self, client: Client) -> Result<(), CliError> {
        client.kv().get(self.name(0)).await?;
        Ok(())
    }

    /// Writes all keys.
    pub(super) async fn write(
        &self,
        client: &Client,
        workload: &Workload,
        progress: Progress,
    ) -> Result<(), BatchError> {
        let value = value(workload);
        let batch = (TRANSACTION_BYTES / (value.len() + KEY_BYTES)).clamp(1, OPERATIONS_MAX);
        let bar = progress.bar("writing keys", Some(self.count.into()));
        apply_in_batches(client, self.count, batch, &bar, |key| KvOperation::put(self.name(key), value.clone())).await
    }

    /// Deletes the first `count` keys, whether or not they exist. Prints a warning if that fails.
    pub(super) async fn delete(&self, client: &Client, count: u32, progress: Progress) {
        let bar = progress.bar("deleting keys", Some(count.into()));
        let deleted = apply_in_batches(client, count, OPERATIONS_MAX, &bar, |key| KvOperation::delete(self.name(key)));
        if let Err(BatchError { error, .. }) = deleted.await {
            bar.finish_and_clear();
            eprintln!("lockstep: failed to delete the keys: {error}; {}", self.cleanup_advice());
        }
    }
}

/// Applies `operation` to the first `count` keys, in transactions of `batch` operations.
async fn apply_in_batches(
    client: &Client,
    count: u32,
    batch: usize,
    bar: &ProgressBar,
    operation: impl Fn(u32) -> KvOperation,
) -> Result<(), BatchError> {
    let mut batch_starts = (0..count).step_by(batch);
    let mut running = JoinSet::new();
    loop {
        let free_places = TRANSACTIONS_IN_FLIGHT - running.len();
        for first in batch_starts.by_ref().take(free_places) {
            let kv = client.kv();
            let then = (first..count).take(batch).map(&operation).collect();
            running.spawn(async move { kv.transaction(Transaction { then, ..Transaction::default() }).await });
        }
        match running.join_next().await {
            None => return Ok(()),
            Some(Ok(Ok(done))) => bar.inc(done.replies.len() as u64),
            Some(Ok(Err(error @ ClientError::Rejected { .. }))) => {
                // A write that is still in flight must not overtake the cleanup.
                while running.join_next().await.is_some() {}
                let sent = batch_starts.next().unwrap_or(count);
                return Err(BatchError { error: error.into(), keys_to_clean_up: Some(sent) });
            }
            Some(Ok(Err(error))) => return Err(BatchError { error: error.into(), keys_to_clean_up: None }),
            Some(Err(error)) => return Err(BatchError { error: CliError::failed(error), keys_to_clean_up: None }),
        }
    }
}

/// Returns a value of the workload's size.
pub(super) fn value(workload: &Workload) -> Bytes {
    Bytes::from("x".repeat(workload.value_size as usize))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_grow_only_above_100_000_keys() {
        let name = |count| Keys { run: 0, count }.name(0).replace("bench/00000000/", "");
        assert_eq!([1, 100_000, 100_001, 100_000_000].map(name), ["00000", "00000", "000000", "00000000"]);
    }

    #[test]
    fn each_run_has_its_own_prefix() {
        let (one, other) = (Keys { run: 0xab, count: 2 }, Keys::new(2));
        assert_eq!((one.prefix().as_str(), one.name(1).as_str()), ("bench/000000ab/", "bench/000000ab/00001"));
        assert!(other.name(0).starts_with(&other.prefix()) && other.prefix().len() == one.prefix().len());
        assert_ne!(other.prefix(), Keys::new(2).prefix());
    }
}
