//! The calls and streams of each API.

use futures::future::{BoxFuture, LocalBoxFuture};
use futures::{FutureExt, StreamExt, stream};
use lockstep_etcd::pb;
use lockstep_etcd::pb::kv_client::KvClient;
use lockstep_etcd::pb::lease_client::LeaseClient;
use lockstep_etcd::pb::maintenance_client::MaintenanceClient;
use lockstep_etcd::pb::v3electionpb::CampaignRequest;
use lockstep_etcd::pb::v3electionpb::election_client::ElectionClient;
use lockstep_etcd::pb::v3lockpb::LockRequest;
use lockstep_etcd::pb::v3lockpb::lock_client::LockClient;
use lockstep_etcd::pb::watch_client::WatchClient;
use lockstep_types::ServiceId;
use lockstep_types::kv::KvRequest;
use lockstep_wire::convert::id_bytes;
use lockstep_wire::{limits, v1};
use tokio::io::AsyncBufReadExt;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::http::{self, post, send};
use crate::service::Replica;

/// What a call needs of its replica.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// A leader that executes the call.
    Leader,
    /// A state that has every committed write.
    CurrentState,
    /// A state that clients may still see, however old it is.
    AnyState,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    Served,
    /// The error is one after which clients try another replica.
    Refused,
    Other(String),
}

type Probe<'a> = (&'static str, Need, LocalBoxFuture<'a, Verdict>);

fn probe<'a>(name: &'static str, need: Need, call: impl Future<Output = Verdict> + 'a) -> Probe<'a> {
    (name, need, call.boxed_local())
}

fn with<T>(name: &'static str, value: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(name, value.parse().expect("a valid value"));
    request
}

fn of_grpc<T>(result: Result<T, Status>) -> Verdict {
    match result {
        Ok(_) => Verdict::Served,
        Err(status) if status.code() == Code::Unavailable => Verdict::Refused,
        Err(status) if status.metadata().contains_key(limits::SERVICE) => Verdict::Refused,
        Err(status) => Verdict::Other(status.to_string()),
    }
}

/// A refused write must also say that it was not executed, and etcd's Go client takes only one text for that.
fn of_write<T>(result: Result<T, Status>) -> Verdict {
    let is_certain = |status: &Status| {
        status.metadata().contains_key("lockstep-never-proposed")
            || status.message() == "there is no connection available"
    };
    match result {
        Err(status) if !is_certain(&status) => Verdict::Other(status.to_string()),
        result => of_grpc(result),
    }
}

async fn of_stream<T>(opened: Result<Response<Streaming<T>>, Status>) -> Verdict {
    of_grpc(async { opened?.into_inner().message().await }.await)
}

async fn of_http(response: http::Response) -> Verdict {
    match response.status {
        200 => Verdict::Served,
        503 => match response.json().await {
            error if error["may_have_executed"] == true => Verdict::Other(error.to_string()),
            _ => Verdict::Refused,
        },
        status => Verdict::Other(format!("{status} {}", response.json().await)),
    }
}

fn watch_request(service: Option<ServiceId>) -> v1::WatchRequest {
    let service_id = service.map(|id| id_bytes(id.as_bytes())).unwrap_or_default();
    v1::WatchRequest { after: Some(0), topic_prefix: String::new(), service_id }
}

/// Returns calls of the gRPC and HTTP APIs for this service.
pub fn lockstep(replica: &Replica, service: ServiceId) -> Vec<Probe<'_>> {
    let (id, header) = (move || service.to_string(), move || format!("{}: {service}", limits::SERVICE));
    let get = || KvRequest::Get { key: "key".into() }.encode();
    let in_stream = move |operation| async move {
        let (service_id, operation) = (id_bytes(service.as_bytes()), Some(operation));
        let frame = v1::ClientFrame { requests: vec![v1::Request { service_id, operation, ..Default::default() }] };
        let mut frames = replica.client().exchange(stream::iter([frame])).await.expect("a stream").into_inner();
        let mut frame = frames.message().await.expect("no error").expect("a frame");
        match lockstep_wire::convert::answer(frame.responses.remove(0).result).expect("a valid answer") {
            lockstep_wire::Answer::Outcome(_) => Verdict::Served,
            lockstep_wire::Answer::Refused(refusal) if refusal.never_proposed => Verdict::Refused,
            other => Verdict::Other(format!("{other:?}")),
        }
    };
    vec![
        probe("KeyValue.Put", Need::Leader, async move {
            let put = v1::PutRequest { key: "key".into(), value: "value".into() };
            of_write(replica.kv().put(with(limits::SERVICE, &id(), put)).await)
        }),
        probe("KeyValue.Get", Need::CurrentState, async move {
            of_grpc(replica.kv().get(with(limits::SERVICE, &id(), v1::GetRequest { key: "key".into() })).await)
        }),
        probe("Machine.Call", Need::Leader, async move {
            of_write(replica.machine().call(with(limits::SERVICE, &id(), v1::MachineRequest { body: get() })).await)
        }),
        probe("Machine.Query", Need::CurrentState, async move {
            of_grpc(replica.machine().query(with(limits::SERVICE, &id(), v1::MachineRequest { body: get() })).await)
        }),
        probe("Machine.Watch", Need::CurrentState, async move {
            match replica.machine().watch(watch_request(Some(service))).await {
                Err(status) if status.message().contains("check the address") => Verdict::Refused,
                opened => of_stream(opened).await,
            }
        }),
        probe("a write in Client.Exchange", Need::Leader, {
            in_stream(v1::request::Operation::Plain(v1::Plain { body: get() }))
        }),
        probe("a read in Client.Exchange", Need::CurrentState, {
            in_stream(v1::request::Operation::Read(v1::Read { body: get() }))
        }),
        probe(
            "/v1/call",
            Need::Leader,
            async move { of_http(post(replica, "/v1/call", &[&header()], &get()).await).await },
        ),
        probe("/v1/query", Need::CurrentState, async move {
            of_http(post(replica, "/v1/query", &[&header()], &get()).await).await
        }),
        probe("/v1/events", Need::CurrentState, async move {
            of_http(send(replica, "GET /v1/events?after=0", &[&header()], b"").await).await
        }),
    ]
}

/// Returns calls of etcd's API. A write needs the current state too, because its response is rendered from that.
pub fn etcd(replica: &Replica) -> Vec<Probe<'_>> {
    fn from_go<T>(message: T) -> Request<T> {
        with("client-api-version", "3.7", message)
    }
    let kv = || KvClient::new(replica.channel());
    let put = || pb::PutRequest { key: "key".into(), ..Default::default() };
    let range = |serializable| pb::RangeRequest { key: "key".into(), serializable, ..Default::default() };
    let (mut locks, mut elections) = (LockClient::new(replica.channel()), ElectionClient::new(replica.channel()));
    let (mut leases, mut maintenance) =
        (LeaseClient::new(replica.channel()), MaintenanceClient::new(replica.channel()));
    vec![
        probe("Put", Need::CurrentState, async move { of_grpc(kv().put(put()).await) }),
        probe("Put of the Go client", Need::CurrentState, async move { of_write(kv().put(from_go(put())).await) }),
        probe("Range", Need::CurrentState, async move { of_grpc(kv().range(range(false)).await) }),
        probe("a serializable Range", Need::AnyState, async move { of_grpc(kv().range(range(true)).await) }),
        probe("RangeStream", Need::CurrentState, async move { of_stream(kv().range_stream(range(false)).await).await }),
        probe("/v3/kv/put", Need::CurrentState, async move {
            of_http(post(replica, "/v3/kv/put", &[], br#"{"key":"a2V5"}"#).await).await
        }),
        probe("LeaseGrant of the Go client", Need::CurrentState, async move {
            of_write(leases.lease_grant(from_go(pb::LeaseGrantRequest { id: 0, ttl: 60 })).await)
        }),
        probe("Lock", Need::CurrentState, async move {
            of_grpc(locks.lock(LockRequest { name: "lock".into(), lease: 0 }).await)
        }),
        probe("Campaign", Need::CurrentState, async move {
            of_grpc(elections.campaign(CampaignRequest { name: "election".into(), ..Default::default() }).await)
        }),
        probe("Snapshot", Need::CurrentState, async move {
            of_stream(maintenance.snapshot(pb::SnapshotRequest {}).await).await
        }),
    ]
}

/// Opens the streams that must end when their replica falls behind for good. Each future waits for that end.
pub async fn open_streams(replica: &Replica, is_etcd: bool) -> Vec<(&'static str, BoxFuture<'static, ()>)> {
    async fn end<T>(mut responses: Streaming<T>) {
        while let Ok(Some(_)) = responses.message().await {}
    }
    if is_etcd {
        let create = pb::WatchCreateRequest { key: "key".into(), ..Default::default() };
        let create = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
        // As in etcd, only a watch with this entry ends for lack of a leader.
        let requests = with("hasleader", "true", stream::iter([create]).chain(stream::pending()));
        let watch = WatchClient::new(replica.channel()).watch(requests).await.expect("a watch");
        return vec![("Watch", end(watch.into_inner()).boxed())];
    }
    let watch = replica.machine().watch(watch_request(None)).await.expect("a watch");
    let mut lines = send(replica, "GET /v1/events", &[], b"").await.body.lines();
    let events = async move { while lines.next_line().await.ok().flatten().is_some_and(|it| it != "event: error") {} };
    vec![("Machine.Watch", end(watch.into_inner()).boxed()), ("/v1/events", events.boxed())]
}
