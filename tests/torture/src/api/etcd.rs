//! A client of etcd's gRPC API. Like etcd's own clients, it never repeats a write.

use std::net::SocketAddr;

use futures::{StreamExt, stream};
use lockstep_bench::BenchError;
use lockstep_etcd::pb::kv_client::KvClient;
use lockstep_etcd::pb::maintenance_client::MaintenanceClient;
use lockstep_etcd::pb::watch_client::WatchClient;
use lockstep_etcd::{Operation, Response, pb};
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{CALL_TIMEOUT, padded, unexpected, value_of};
use crate::changes::{Change, Changes};
use crate::history::{Call, Outcome};
use crate::service::Endpoints;

/// The revision of an empty store. Each write of the workload adds one.
const FIRST_REVISION: i64 = 1;
/// The watcher compacts the history behind itself after this many revisions.
const COMPACTION_INTERVAL: i64 = 1000;
/// As both ends of a range, this selects every key.
const ALL: &str = "\0";

pub(crate) struct Etcd {
    endpoints: Endpoints,
    /// The connection for the next call. It is dropped after a failure, and now and then without one.
    channel: Option<Channel>,
}

impl Etcd {
    pub(super) fn new(endpoints: &Endpoints) -> Self {
        Etcd { endpoints: endpoints.clone(), channel: None }
    }

    pub(super) async fn request(&mut self, key: &str, call: &Call) -> Result<Outcome, BenchError> {
        if self.channel.is_none() {
            self.channel = connect(self.endpoints.any()).await;
        }
        let Some(channel) = self.channel.take() else { return Ok(Outcome::Rejected) };
        let mut kv = KvClient::new(channel.clone());
        let get = pb::RangeRequest { key: key.to_owned().into(), ..Default::default() };
        let put = |value: u64| pb::PutRequest {
            key: get.key.clone(),
            value: padded(value).into(),
            prev_kv: true,
            ..Default::default()
        };
        let response = match *call {
            Call::Get => answer(kv.range(get)).await?.map(Response::ResponseRange),
            Call::Put { value } => answer(kv.put(put(value))).await?.map(Response::ResponsePut),
            Call::CompareAndSet { expected, value } => {
                let version = Some(pb::compare::TargetUnion::Version(expected.cast_signed()));
                let transaction = pb::TxnRequest {
                    compare: vec![pb::Compare { key: get.key.clone(), target_union: version, ..Default::default() }],
                    success: vec![pb::RequestOp { request: Some(Operation::RequestPut(put(value))) }],
                    failure: vec![pb::RequestOp { request: Some(Operation::RequestRange(get)) }],
                };
                answer(kv.txn(transaction)).await?.map(Response::ResponseTxn)
            }
        };
        let Some(response) = response else { return Ok(Outcome::Unknown) };
        self.channel = rand::random_ratio(49, 50).then_some(channel);
        outcome_of(&response)
    }
}

fn outcome_of(response: &Response) -> Result<Outcome, BenchError> {
    match response {
        Response::ResponseRange(range) => Ok(match range.kvs.first().map(change_of).transpose()? {
            Some(Change { version, value, .. }) => Outcome::Found { version, found: value },
            None => Outcome::Found { version: 0, found: 0 },
        }),
        Response::ResponsePut(put) => {
            Ok(Outcome::Written { version: put.prev_kv.as_ref().map_or(0, |old| old.version.cast_unsigned()) + 1 })
        }
        Response::ResponseTxn(transaction) => match &transaction.responses[..] {
            [pb::ResponseOp { response: Some(only) }] => outcome_of(only),
            _ => Err(unexpected(response)),
        },
        Response::ResponseDeleteRange(_) => Err(unexpected(response)),
    }
}

fn change_of(pair: &pb::KeyValue) -> Result<Change, BenchError> {
    let key = String::from_utf8_lossy(&pair.key).into_owned();
    Ok(Change { key, version: pair.version.cast_unsigned(), value: value_of(&pair.value)? })
}

/// Returns `None` if the replica cannot be reached.
pub(crate) async fn connect(replica: SocketAddr) -> Option<Channel> {
    let endpoint = Channel::from_shared(format!("http://{replica}")).expect("an address is a valid authority");
    timeout(CALL_TIMEOUT, endpoint.connect()).await.ok()?.ok()
}

/// Returns the response of a call, or `None` after a timeout or an error that a fault excuses.
async fn answer<T>(call: impl Future<Output = Result<tonic::Response<T>, Status>>) -> Result<Option<T>, BenchError> {
    match timeout(CALL_TIMEOUT, call).await {
        Ok(Ok(response)) => Ok(Some(response.into_inner())),
        Ok(Err(status)) => excuse(&status).map(|()| None),
        Err(_) => Ok(None),
    }
}

fn excuse(status: &Status) -> Result<(), BenchError> {
    let is_from_transport = std::error::Error::source(status).is_some();
    let is_transient = matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::ResourceExhausted);
    if is_from_transport || is_transient { Ok(()) } else { Err(unexpected(status)) }
}

/// Returns the number of writes in a replica's own state, from `Status` or from a serializable read.
pub(crate) async fn local_writes(channel: Channel) -> Result<Option<u64>, BenchError> {
    let writes = |header: Option<pb::ResponseHeader>| {
        u64::try_from(header.unwrap_or_default().revision - FIRST_REVISION).map_err(|_| unexpected(header))
    };
    if rand::random() {
        let status = answer(MaintenanceClient::new(channel).status(pb::StatusRequest {})).await?;
        return status.map(|status| writes(status.header)).transpose();
    }
    let (key, range_end) = (ALL.into(), ALL.into());
    let request = pb::RangeRequest { key, range_end, serializable: true, keys_only: true, ..Default::default() };
    let Some(range) = answer(KvClient::new(channel).range(request)).await? else { return Ok(None) };
    let (claimed, present) = (writes(range.header)?, range.kvs.iter().map(|pair| pair.version).sum::<i64>());
    if claimed != present.cast_unsigned() {
        return Err(BenchError::Failed(format!("a serializable read after {claimed} writes shows {present} of them")));
    }
    Ok(Some(claimed))
}

/// Records the events after those in `changes`, until the watch ends or falls silent.
pub(crate) async fn watch(replica: SocketAddr, changes: &Changes) -> Result<(), BenchError> {
    let Some(channel) = connect(replica).await else { return Ok(()) };
    let start_revision = FIRST_REVISION + changes.count().cast_signed() + 1;
    let create =
        pb::WatchCreateRequest { key: ALL.into(), range_end: ALL.into(), start_revision, ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
    let requests = stream::iter([create]).chain(stream::pending());
    let Some(mut responses) = answer(WatchClient::new(channel.clone()).watch(requests)).await? else { return Ok(()) };
    while let Ok(Some(response)) = timeout(CALL_TIMEOUT, responses.next()).await {
        let events = match response {
            Ok(response) if response.canceled => return Err(unexpected(response)),
            Ok(response) => response.events,
            Err(status) => return excuse(&status),
        };
        for pair in events.into_iter().map(|event| event.kv.unwrap_or_default()) {
            let revision = pair.mod_revision;
            changes.record((revision - FIRST_REVISION).cast_unsigned(), change_of(&pair)?)?;
            if revision % COMPACTION_INTERVAL == 0 {
                let compaction = pb::CompactionRequest { revision, physical: false };
                answer(KvClient::new(channel.clone()).compact(compaction)).await?;
            }
        }
    }
    Ok(())
}
