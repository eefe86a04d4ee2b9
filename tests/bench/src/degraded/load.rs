//! A client of etcd's API that makes one write at a time through one replica, and notes the latencies.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lockstep_etcd::pb;
use lockstep_etcd::pb::kv_client::KvClient;
use tonic::transport::Channel;

use crate::BenchError;

/// The time after which a write counts as failed.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after a write that has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// A slow write compares this many batches of keys with a version, and does so this many times.
const BATCHES: usize = 80;
const BATCH_KEYS: usize = 128;
const COMPARISONS: usize = 64;

/// The kind of a client's writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Request {
    Quick,
    /// It is small in the log and slow to execute.
    Slow,
}

/// One write.
#[derive(Clone, Copy, Debug)]
pub(super) struct Write {
    /// The time from the start of the measurement until its end.
    ended: Duration,
    /// `None` if it has failed.
    latency: Option<Duration>,
}

impl Write {
    fn is_slow(&self, normal: Duration) -> bool {
        self.latency.is_none_or(|latency| latency > normal)
    }
}

#[derive(Clone)]
pub(super) struct Writer {
    client: KvClient<Channel>,
    request: pb::TxnRequest,
}

impl Writer {
    /// Connects to a replica, and writes the keys that a slow request compares.
    pub async fn connect(address: SocketAddr, request: Request) -> Result<Self, BenchError> {
        let endpoint = Channel::from_shared(format!("http://{address}")).map_err(failed)?.timeout(TIMEOUT);
        let mut client = KvClient::new(endpoint.connect().await.map_err(failed)?);
        let mut compare = Vec::new();
        if request == Request::Slow {
            for batch in 0..BATCHES {
                let success = (0..BATCH_KEYS).map(|number| put(format!("k{batch}-{number}"))).collect();
                client.txn(pb::TxnRequest { success, ..Default::default() }).await.map_err(failed)?;
            }
            compare = vec![all_keys_exist(); COMPARISONS];
        }
        let request = pb::TxnRequest { compare, success: vec![put("x".to_owned())], ..Default::default() };
        Ok(Writer { client, request })
    }

    pub async fn write_for(&mut self, duration: Duration) -> Vec<Write> {
        let began = Instant::now();
        let mut writes = Vec::new();
        while began.elapsed() < duration {
            let latency = self.write().await;
            writes.push(Write { ended: began.elapsed(), latency });
        }
        writes
    }

    /// Repeats a write until it succeeds. Returns false if that takes longer than `limit`.
    pub async fn write_once_within(&mut self, limit: Duration) -> bool {
        tokio::time::timeout(limit, async { while self.write().await.is_none() {} }).await.is_ok()
    }

    async fn write(&mut self) -> Option<Duration> {
        let sent = Instant::now();
        if self.client.txn(self.request.clone()).await.is_ok() {
            return Some(sent.elapsed());
        }
        // A replica may refuse at once, and retries without a pause would then take the processor from it.
        tokio::time::sleep(RETRY_PAUSE).await;
        None
    }
}

fn put(key: String) -> pb::RequestOp {
    let request = pb::PutRequest { key: key.into(), value: Bytes::from_static(b"x"), ..Default::default() };
    pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(request)) }
}

fn all_keys_exist() -> pb::Compare {
    pb::Compare {
        key: Bytes::from_static(b"k"),
        range_end: Bytes::from_static(b"l"),
        target: pb::compare::CompareTarget::Version.into(),
        result: pb::compare::CompareResult::Greater.into(),
        target_union: Some(pb::compare::TargetUnion::Version(0)),
    }
}

fn failed(error: impl std::fmt::Display) -> BenchError {
    BenchError::Failed(format!("failed to prepare the writes: {error}"))
}

/// Returns the median latency of the writes that have succeeded.
pub(super) fn median(writes: &[Write]) -> Duration {
    let mut latencies: Vec<Duration> = writes.iter().filter_map(|write| write.latency).collect();
    latencies.sort_unstable();
    latencies.get(latencies.len() / 2).copied().unwrap_or_default()
}

/// Returns the end of the last write that has failed or has taken longer than `normal`, or zero if there is none.
pub(super) fn end_of_last_slow(writes: &[Write], normal: Duration) -> Duration {
    writes.iter().rfind(|write| write.is_slow(normal)).map_or(Duration::ZERO, |write| write.ended)
}

/// Lists the last of those writes.
pub(super) fn describe_slow(writes: &[Write], normal: Duration) -> String {
    const LISTED: usize = 12;
    let slow: Vec<&Write> = writes.iter().filter(|write| write.is_slow(normal)).collect();
    let describe = |write: &&Write| match write.latency {
        Some(latency) => format!("{} ms at {:.1} s", latency.as_millis(), write.ended.as_secs_f64()),
        None => format!("failed at {:.1} s", write.ended.as_secs_f64()),
    };
    let last: Vec<String> = slow[slow.len().saturating_sub(LISTED)..].iter().map(describe).collect();
    format!("{} of {}; {}", slow.len(), writes.len(), last.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_write_counts_as_slow() {
        let millis = Duration::from_millis;
        let write = |(ended, latency): (u64, Option<u64>)| Write { ended: millis(ended), latency: latency.map(millis) };
        let writes = [(5, Some(5)), (905, Some(900)), (930, None), (936, Some(6))].map(write);
        assert_eq!(median(&writes), millis(6));
        assert_eq!([1, 2, 4].map(|count| end_of_last_slow(&writes[..count], millis(100))), [0, 905, 930].map(millis));
    }
}
