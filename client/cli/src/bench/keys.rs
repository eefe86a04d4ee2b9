//! The keys that a benchmark uses. They are written before the run and deleted after it, in batched transactions.

use bytes::Bytes;
use lockstep_client::{Client, KvOperation, Transaction};
use tokio::task::JoinSet;

use super::Workload;
use crate::CliError;
use crate::load::Progress;
use crate::progress::ProgressBar;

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
    pub(super) async fn write(&self, client: &Client, workload: &Workload, progress: Progress) -> Result<(), CliError> {
        let value = value(workload);
        let batch = (TRANSACTION_BYTES / (value.len() + KEY_BYTES)).clamp(1, OPERATIONS_MAX);
        let bar = progress.bar("writing keys", Some(self.count.into()));
        self.apply_in_batches(client, batch, &bar, |key| KvOperation::put(self.name(key), value.clone())).await
    }

    /// Deletes all keys, whether or not they exist.
    pub(super) async fn delete(&self, client: &Client, progress: Progress) -> Result<(), CliError> {
        let bar = progress.bar("deleting keys", Some(self.count.into()));
        self.apply_in_batches(client, OPERATIONS_MAX, &bar, |key| KvOperation::delete(self.name(key))).await
    }

    async fn apply_in_batches(
        &self,
        client: &Client,
        batch: usize,
        bar: &ProgressBar,
        operation: impl Fn(u32) -> KvOperation,
    ) -> Result<(), CliError> {
        let (mut firsts, mut running) = ((0..self.count).step_by(batch), JoinSet::new());
        loop {
            for first in firsts.by_ref().take(TRANSACTIONS_IN_FLIGHT - running.len()) {
                let (kv, then) = (client.kv(), (first..self.count).take(batch).map(&operation).collect());
                running.spawn(async move { kv.transaction(Transaction { then, ..Transaction::default() }).await });
            }
            let Some(done) = running.join_next().await else { return Ok(()) };
            bar.inc(done.map_err(CliError::failed)??.replies.len() as u64);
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
