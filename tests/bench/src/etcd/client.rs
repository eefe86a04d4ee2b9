//! The calls of etcd's API that do not go through the load generator.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lockstep_etcd::pb;
use lockstep_etcd::pb::kv_client::KvClient;
use tonic::transport::Channel;

use crate::BenchError;
use crate::generator::{self, Edge, Measured, percentile};
use crate::rig::AtEdge;
use crate::workload::{KEY_PREFIX, Values, key};

/// The size of a page of kube-apiserver's lists.
pub(super) const PAGE_KEYS: i64 = 500;
/// The size of a page when only revisions are read.
const REVISION_PAGE_KEYS: i64 = 10_000;
/// One listed value in this many is verified.
const CHECK_EVERY: u64 = 64;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the start and the end of the range that holds the generator's keys.
pub(crate) fn key_range() -> (Bytes, Bytes) {
    let mut end = KEY_PREFIX.to_vec();
    *end.last_mut().expect("the prefix is not empty") += 1;
    (Bytes::from_static(KEY_PREFIX), end.into())
}

/// A client of etcd or of Lockstep's Etcd machine.
pub(crate) struct EtcdClient(KvClient<Channel>);

impl EtcdClient {
    pub(crate) async fn connect(address: SocketAddr) -> Result<Self, BenchError> {
        let endpoint = Channel::from_shared(format!("http://{address}")).map_err(failed)?.timeout(TIMEOUT);
        Ok(EtcdClient(KvClient::new(endpoint.connect().await.map_err(failed)?)))
    }

    pub(crate) async fn get(&mut self, key: Vec<u8>) -> Result<Option<Vec<u8>>, BenchError> {
        let (_, mut response) = self.range(pb::RangeRequest { key: key.into(), ..Default::default() }).await?;
        Ok(response.kvs.pop().map(|found| found.value.to_vec()))
    }

    /// Drops the history before the current revision, and waits until it is removed.
    pub(super) async fn compact(&mut self) -> Result<(), BenchError> {
        let (revision, _) = self.range(pb::RangeRequest { key: key_range().0, ..Default::default() }).await?;
        self.0.compact(pb::CompactionRequest { revision, physical: true }).await.map(drop).map_err(failed)
    }

    /// Returns the `mod_revision` of each of the generator's `keys` keys.
    pub(super) async fn revisions(&mut self, keys: u64) -> Result<Vec<i64>, BenchError> {
        let mut revisions = Vec::new();
        let request = pb::RangeRequest { limit: REVISION_PAGE_KEYS, keys_only: true, ..Default::default() };
        self.list(request, keys, |pair| {
            revisions.push(pair.mod_revision);
            true
        })
        .await?;
        Ok(revisions)
    }

    /// Lists all keys repeatedly, for at least `time`. The result counts keys, and has the latency of a page.
    pub(super) async fn page(
        &mut self,
        values: &Values,
        keys: u64,
        time: Duration,
        at_edge: AtEdge<'_>,
    ) -> Result<Measured, BenchError> {
        at_edge(Edge::Begin)?;
        let (began, cpu, mut latencies, mut completed) = (Instant::now(), generator::cpu(), Vec::new(), 0_u64);
        while completed == 0 || began.elapsed() < time {
            let request = pb::RangeRequest { limit: PAGE_KEYS, ..Default::default() };
            let is_valid = |pair: &pb::KeyValue| {
                completed += 1;
                !completed.is_multiple_of(CHECK_EVERY) || values.number(&pair.value).is_some()
            };
            latencies.extend(self.list(request, keys, is_valid).await?);
        }
        let (elapsed, cpu) = (began.elapsed(), generator::cpu() - cpu);
        at_edge(Edge::End)?;
        let [p50, p99] = [50, 99].map(|percent| percentile(&mut latencies, percent));
        Ok(Measured { completed, elapsed, cpu, p50, p99 })
    }

    /// Reads all pages at the revision of the first, and checks that they hold exactly the first `keys` keys. Returns
    /// the latency of each page in nanoseconds.
    async fn list(
        &mut self,
        mut request: pb::RangeRequest,
        keys: u64,
        mut is_valid: impl FnMut(&pb::KeyValue) -> bool,
    ) -> Result<Vec<u32>, BenchError> {
        (request.key, request.range_end) = key_range();
        let (mut index, mut latencies) = (0, Vec::new());
        loop {
            let sent = Instant::now();
            let (revision, page) = self.range(request.clone()).await?;
            latencies.push(u32::try_from(sent.elapsed().as_nanos()).unwrap_or(u32::MAX));
            let remaining = keys.saturating_sub(index) as i64;
            let expected = (remaining, remaining.min(request.limit), remaining > request.limit);
            if (page.count, page.kvs.len() as i64, page.more) != expected {
                return Err(failed(format!("the page at key {index} of {keys} has a wrong size or count")));
            }
            for pair in &page.kvs {
                if pair.key[..] != key(index) || !is_valid(pair) {
                    return Err(failed(format!("a list has a wrong key or value at position {index}")));
                }
                index += 1;
            }
            if !page.more {
                return Ok(latencies);
            }
            request.key = [&key(index - 1)[..], b"\0"].concat().into();
            if request.revision == 0 {
                request.revision = revision;
            }
        }
    }

    /// Returns the current revision and the response.
    async fn range(&mut self, request: pb::RangeRequest) -> Result<(i64, pb::RangeResponse), BenchError> {
        let response = self.0.range(request).await.map_err(failed)?.into_inner();
        Ok((response.header.as_ref().map_or(0, |header| header.revision), response))
    }
}

fn failed(error: impl std::fmt::Display) -> BenchError {
    BenchError::Failed(format!("a call of etcd's API failed: {error}"))
}
