//! Watches on real replicas.

use std::time::Duration;

use futures::channel::mpsc::{UnboundedSender, unbounded};
use lockstep_etcd::pb::kv_client::KvClient;
use lockstep_etcd::pb::watch_client::WatchClient;
use lockstep_etcd::pb::watch_request::RequestUnion;
use lockstep_etcd::{Error, pb};
use tonic::{Request, Status, Streaming};

use super::{bytes, put, put_request, start, start_with};
use crate::service::{Replica, TOKEN, with_token};

struct Stream {
    requests: UnboundedSender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
}

impl Stream {
    async fn open(replica: &Replica, needs_leader: bool) -> Self {
        let (requests, receiver) = unbounded();
        let mut request = Request::new(receiver);
        request.metadata_mut().insert("hasleader", needs_leader.to_string().parse().expect("a header value"));
        let responses = WatchClient::new(replica.channel()).watch(request).await.expect("the stream opens");
        Stream { requests, responses: responses.into_inner() }
    }

    async fn ask(&mut self, request: RequestUnion) -> pb::WatchResponse {
        self.requests.unbounded_send(pb::WatchRequest { request_union: Some(request) }).expect("the stream is open");
        self.next().await.expect("an answer")
    }

    async fn create(&mut self, request: pb::WatchCreateRequest) -> pb::WatchResponse {
        let response = self.ask(RequestUnion::CreateRequest(request)).await;
        assert!(response.created, "{response:?}");
        response
    }

    async fn next(&mut self) -> Result<pb::WatchResponse, Status> {
        let response = tokio::time::timeout(Duration::from_secs(45), self.responses.message()).await;
        Ok(response.expect("a response in time")?.expect("a watch stream ends only with an error"))
    }
}

fn range(key: &str, end: &str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: bytes(key), range_end: bytes(end), ..Default::default() }
}

fn revision(response: &pb::WatchResponse) -> i64 {
    response.header.expect("a header").revision
}

#[tokio::test]
async fn stream_follows_the_protocol() {
    let service = start_with(1, &["--etcd-progress-interval=100ms"]).await;
    let replica = &service.replicas[0];
    let (first, second) = (put(replica, "a", "1").await, put(replica, "a", "2").await);
    let mut stream = Stream::open(replica, false).await;

    let created =
        stream.create(pb::WatchCreateRequest { start_revision: first, prev_kv: true, ..range("a", "") }).await;
    assert_eq!((created.watch_id, revision(&created)), (0, second));
    let events = stream.next().await.expect("the history").events;
    assert_eq!((events.len(), &events[1].prev_kv), (2, &events[0].kv));

    let newest = put(replica, "other", "").await;
    let progress = stream.ask(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await;
    assert_eq!((progress.watch_id, revision(&progress), progress.events.len()), (-1, newest, 0));
    let canceled = stream.ask(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 0 })).await;
    assert_eq!((canceled.watch_id, canceled.canceled), (0, true));

    let empty = stream.create(range("b", "a")).await;
    assert_eq!((empty.watch_id, empty.canceled, &*empty.cancel_reason), (-1, true, "mvcc: watcher range is empty"));
    let compaction = pb::CompactionRequest { revision: second, physical: false };
    KvClient::new(replica.channel()).compact(compaction).await.expect("the compaction succeeds");
    assert!(!stream.create(pb::WatchCreateRequest { start_revision: first, ..range("a", "") }).await.canceled);
    let compacted = stream.next().await.expect("a cancellation");
    assert_eq!((compacted.watch_id, compacted.canceled, compacted.compact_revision), (1, true, second));

    stream.create(pb::WatchCreateRequest { watch_id: 7, progress_notify: true, ..range("idle", "") }).await;
    stream.requests.close_channel();
    let newest = put(replica, "other", "").await;
    loop {
        let notification = stream.next().await.expect("a notification");
        assert_eq!((notification.watch_id, notification.events.len()), (7, 0));
        if revision(&notification) == newest {
            break;
        }
    }
}

#[tokio::test]
async fn large_revision_arrives_in_fragments() {
    let service = start(1).await;
    let replica = &service.replicas[0];
    let mut last = 0;
    for key in ["k1", "k2", "k3"] {
        last = put(replica, key, &"v".repeat(1_200_000)).await;
    }
    let delete = pb::DeleteRangeRequest { key: bytes("k"), range_end: bytes("l"), prev_kv: false };
    KvClient::new(replica.channel()).delete_range(delete).await.expect("the delete succeeds");
    let mut stream = Stream::open(replica, false).await;
    let request = pb::WatchCreateRequest { start_revision: last + 1, prev_kv: true, fragment: true, ..range("k", "l") };
    stream.create(request).await;
    for is_fragment in [true, true, false] {
        let response = stream.next().await.expect("a fragment");
        let sizes = response.events.iter().map(|event| event.prev_kv.as_ref().map(|kv| kv.value.len()));
        assert_eq!((response.fragment, sizes.collect()), (is_fragment, vec![Some(1_200_000)]));
    }
}

#[tokio::test]
async fn only_a_watch_that_asks_for_a_leader_ends_without_one() {
    let mut service = start(3).await;
    let leader = service.leader().await;
    let follower = &service.replicas[(leader + 1) % 3];
    let (mut plain, mut strict) = (Stream::open(follower, false).await, Stream::open(follower, true).await);
    let before = put(&service.replicas[leader], "k0", "").await;
    assert_eq!(revision(&plain.create(range("k", "l")).await), before);
    let (mut written, mut seen) = (Vec::new(), Vec::new());
    for n in 0..20 {
        written.push(put(&service.replicas[leader], &format!("k{n}"), "").await);
    }
    while seen.len() < written.len() {
        let events = plain.next().await.expect("events").events;
        seen.extend(events.into_iter().map(|event| event.kv.expect("a key").mod_revision));
    }
    assert_eq!(seen, written);

    service.replicas[leader].kill();
    service.replicas[(leader + 2) % 3].kill();
    assert_eq!(strict.next().await.expect_err("the stream ends").message(), Error::NoLeader.to_string());
    let mut late = Stream::open(&service.replicas[(leader + 1) % 3], false).await;
    assert!(!late.create(range("k", "l")).await.canceled);

    service.replicas[leader].start();
    let leader = service.leader().await;
    let after = put(&service.replicas[leader], "k0", "").await;
    for mut stream in [plain, late] {
        assert_eq!(
            stream.next().await.expect("the watch has waited").events[0].kv.as_ref().map(|kv| kv.mod_revision),
            Some(after)
        );
    }
}

#[tokio::test]
async fn full_store_keeps_the_compacted_revision_unless_that_makes_room() {
    // The compaction itself makes room, or else nothing does.
    let check = async |deleted: &str, fits: bool| {
        let service = start(1).await;
        let replica = &service.replicas[0];
        let quota = lockstep_wire::v1::SetQuotaRequest { quota_bytes: 2 << 20 };
        replica.admin().set_quota(with_token(quota, TOKEN)).await.expect("the quota is set");
        let (mut kv, value) = (KvClient::new(replica.channel()), "v".repeat(800_000));
        for (key, value) in [("a", &*value), ("b", &value), ("small", "")] {
            put(replica, key, value).await;
        }
        let mut last = 0;
        for key in [deleted, "small"] {
            let response = kv.delete_range(pb::DeleteRangeRequest { key: bytes(key), ..Default::default() }).await;
            last = response.expect("a delete passes").into_inner().header.expect("a header").revision;
        }
        kv.compact(pb::CompactionRequest { revision: last, physical: false }).await.expect("a compaction passes");
        assert_eq!(kv.put(put_request("c", &value)).await.is_ok(), fits);

        let mut stream = Stream::open(replica, false).await;
        stream.create(pb::WatchCreateRequest { start_revision: last, ..range("small", "") }).await;
        let response = stream.next().await.expect("the delete");
        assert_eq!(response.events.len(), 1, "{response:?}");
    };
    tokio::join!(check("a", true), check("missing", false));
}
