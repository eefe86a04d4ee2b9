//! Tests of requests through any replica, including during crashes and restarts.

use lockstep_types::kv::{KvReply, KvRequest};
use lockstep_types::{Command, FeatureLevel, Height, Outcome, SessionId};
use lockstep_wire::v1::refusal::Reason;
use lockstep_wire::{Answer, Operation, convert, v1};
use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Streaming};

use crate::service::{Replica, Service, eventually};

/// A raw client stream.
pub struct Stream {
    pub frames: mpsc::Sender<v1::ClientFrame>,
    pub answers: Streaming<v1::ServerFrame>,
}

impl Stream {
    pub async fn open(replica: &Replica) -> Self {
        let (frames, receiver) = mpsc::channel(16);
        let mut client = replica.client();
        let answers = client.exchange(ReceiverStream::new(receiver)).await.expect("the replica is up").into_inner();
        Stream { frames, answers }
    }

    pub async fn send(&self, requests: Vec<v1::Request>) {
        self.frames.send(v1::ClientFrame { requests }).await.expect("the stream is open");
    }

    /// Receives `count` responses and returns them sorted by id.
    pub async fn take(&mut self, count: usize) -> Vec<(u64, Answer)> {
        let mut answers = Vec::new();
        while answers.len() < count {
            let frame = self.answers.message().await.expect("the stream is up").expect("more answers are due");
            answers.extend(
                frame
                    .responses
                    .into_iter()
                    .map(|response| (response.id, convert::answer(response.result).expect("a valid response"))),
            );
        }
        answers.sort_by_key(|(id, _)| *id);
        answers
    }

    pub async fn ask(&mut self, request: v1::Request) -> Answer {
        self.send(vec![request]).await;
        self.take(1).await.remove(0).1
    }

    pub async fn open_session(&mut self, nonce: u8) -> SessionId {
        match self.ask(command(1, Command::OpenSession { nonce: [nonce; 16] })).await {
            Answer::Outcome(Outcome::SessionOpened { session }) => session,
            answer => panic!("no session: {answer:?}"),
        }
    }
}

pub fn request(id: u64, operation: Operation) -> v1::Request {
    let operation = operation.try_into().expect("an operation for clients");
    v1::Request { id, operation: Some(operation), ..v1::Request::default() }
}

pub fn command(id: u64, command: Command) -> v1::Request {
    request(id, Operation::Command(command))
}

fn put(session: SessionId, sequence: u64, key: &str) -> Command {
    let body = KvRequest::Put { key: key.to_owned().into(), value: "value".into() }.encode();
    Command::Execute { session, sequence, acknowledged: 0, body }
}

#[tokio::test]
async fn client_that_has_lost_a_session_to_a_flood_keeps_the_next_one() {
    let mut service = Service::bootstrapped_with(1, |genesis| genesis.sessions_max = 8).await;
    service.leader().await;
    let (mut modest, mut greedy) = (Stream::open(&service.replicas[0]).await, Stream::open(&service.replicas[0]).await);
    // The first loss makes the service raise its feature level.
    for (first, is_evicted) in [(0, true), (100, false)] {
        let session = modest.open_session(first).await;
        version(&modest.ask(command(1, put(session, 1, "modest"))).await);
        for nonce in first + 1..first + 20 {
            let session = greedy.open_session(nonce).await;
            version(&greedy.ask(command(1, put(session, 1, "greedy"))).await);
        }
        let answer = modest.ask(command(1, put(session, 2, "modest"))).await;
        assert_eq!(answer == Answer::Outcome(Outcome::Evicted), is_evicted, "{answer:?}");
        let replica = &service.replicas[0];
        eventually("the service has shares", || async {
            replica.put("other", "value").await.ok()?;
            (replica.status_report().await?.machine?.feature_level >= FeatureLevel::DEADLINES).then_some(())
        })
        .await;
    }
}

fn version(answer: &Answer) -> u64 {
    match answer {
        Answer::Outcome(Outcome::Replied { reply }) => match KvReply::decode(reply.clone()) {
            Ok(KvReply::Written { version }) => version,
            reply => panic!("not written: {reply:?}"),
        },
        answer => panic!("no reply: {answer:?}"),
    }
}

#[tokio::test]
async fn request_through_each_replica_is_answered() {
    let service = Service::bootstrapped(3).await;
    for (index, replica) in service.replicas.iter().enumerate() {
        let key = format!("key-{index}");
        assert_eq!(replica.put(&key, "first").await.expect("a quorum is up"), 1);
        for other in &service.replicas {
            assert_eq!(other.get(&key).await.expect("a quorum is up").as_deref(), Some("first"));
        }
    }
}

#[tokio::test]
async fn single_replica_is_a_service() {
    let service = Service::bootstrapped(1).await;
    let replica = &service.replicas[0];
    assert_eq!(replica.put("key", "value").await.expect("the single voter serves"), 1);
    assert_eq!(replica.get("key").await.expect("the single voter serves").as_deref(), Some("value"));
}

#[tokio::test]
async fn unary_compare_and_set_and_delete() {
    let service = Service::bootstrapped(3).await;
    let mut kv = service.replicas[1].kv();
    let set = |expected, value: &'static str| v1::CompareAndSetRequest {
        key: "key".into(),
        expected: Some(expected),
        value: value.into(),
    };
    let version = v1::compare_and_set_request::Expected::ExpectedVersion;
    let value = |value: &'static str| v1::compare_and_set_request::Expected::ExpectedValue(value.into());

    let created = kv.compare_and_set(set(version(0), "one")).await.expect("a quorum is up").into_inner();
    assert!(created.written && created.version == 1);
    let again = kv.compare_and_set(set(version(0), "two")).await.expect("a quorum is up").into_inner();
    assert!(!again.written && again.version == 1 && again.value == "one");
    let changed = kv.compare_and_set(set(value("one"), "two")).await.expect("a quorum is up").into_inner();
    assert!(changed.written && changed.version == 2);
    let deleted = kv.delete(v1::DeleteRequest { key: "key".into() }).await.expect("a quorum is up").into_inner();
    assert!(deleted.deleted);
    let gone = kv.delete(v1::DeleteRequest { key: "key".into() }).await.expect("a quorum is up").into_inner();
    assert!(!gone.deleted);
    let nothing = kv.compare_and_set(set(value("two"), "three")).await.expect("a quorum is up").into_inner();
    assert!(!nothing.written && nothing.version == 0);
}

#[tokio::test]
async fn unary_scan_and_transaction() {
    let service = Service::bootstrapped(3).await;
    let mut kv = service.replicas[2].kv();
    let put = |key: &'static str| {
        let put = v1::PutRequest { key: key.into(), value: "value".into() };
        v1::TransactionOperation { operation: Some(v1::transaction_operation::Operation::Put(put)) }
    };
    let compares = vec![v1::Compare { key: "a".into(), expected: Some(v1::compare::Expected::Exists(false)) }];
    let write = v1::TransactionRequest { compares, then: vec![put("a"), put("b"), put("c")], otherwise: vec![] };
    let done = kv.transaction(write.clone()).await.expect("a quorum is up").into_inner();
    assert_eq!((done.held, done.responses.len()), (true, 3));
    let again = kv.transaction(write).await.expect("a quorum is up").into_inner();
    assert_eq!((again.held, again.responses.len()), (false, 0));

    // A read through another replica sees the writes.
    let mut kv = service.replicas[0].kv();
    let scan = v1::ScanRequest { limit: 2, ..v1::ScanRequest::default() };
    let page = kv.scan(scan.clone()).await.expect("a quorum is up").into_inner();
    assert_eq!(page.entries.iter().map(|entry| &entry.key[..]).collect::<Vec<_>>(), [b"a", b"b"]);
    let rest = kv.scan(v1::ScanRequest { start: page.next, ..scan }).await.expect("a quorum is up").into_inner();
    assert_eq!((rest.entries.len(), &rest.entries[0].key[..], &rest.next[..]), (1, &b"c"[..], &b""[..]));

    let get = v1::transaction_operation::Operation::Get(v1::GetRequest { key: "c".into() });
    let then = vec![v1::TransactionOperation { operation: Some(get) }];
    let read = v1::TransactionRequest { then, ..v1::TransactionRequest::default() };
    let read = kv.transaction(read).await.expect("a quorum is up").into_inner();
    let found = v1::GetResponse { found: true, value: "value".into(), version: 1 };
    assert_eq!(read.responses[0].response, Some(v1::operation_response::Response::Get(found)));
}

#[tokio::test]
async fn leader_killed_under_writes_loses_nothing() {
    let mut service = Service::bootstrapped(3).await;
    let leader = service.leader().await;
    let other = (leader + 1) % 3;
    for index in 0..20 {
        service.replicas[leader].put(&format!("before-{index}"), "kept").await.expect("a quorum is up");
    }
    service.replicas[leader].kill();
    // These puts either wait for the election or are retried.
    for index in 0..20 {
        service.replicas[other].put(&format!("after-{index}"), "kept").await.expect("a quorum is up");
    }
    let third = &service.replicas[(leader + 2) % 3];
    for index in 0..20 {
        assert_eq!(third.get(&format!("before-{index}")).await.expect("a quorum is up").as_deref(), Some("kept"));
        assert_eq!(third.get(&format!("after-{index}")).await.expect("a quorum is up").as_deref(), Some("kept"));
    }
    service.replicas[leader].start();
    service.leader().await;
    assert_eq!(
        service.replicas[leader].get("after-19").await.expect("the old leader has rejoined").as_deref(),
        Some("kept")
    );
}

#[tokio::test]
async fn leader_paused_is_replaced_and_comes_back() {
    let mut service = Service::bootstrapped(3).await;
    let leader = service.leader().await;
    let other = (leader + 1) % 3;
    service.replicas[leader].put("key", "before").await.expect("a quorum is up");
    let led = service.replicas[leader].up().await.view;
    service.replicas[leader].signal(Signal::STOP);
    service.replicas[other].put("key", "after").await.expect("the others elect a leader");
    service.replicas[leader].signal(Signal::CONT);
    // The old leader must not answer from its stale state.
    assert_eq!(
        service.replicas[leader].get("key").await.expect("the old leader has resumed").as_deref(),
        Some("after")
    );
    // The old leader may be elected again, but only in a newer view.
    service.leader().await;
    assert!(service.replicas[leader].up().await.view > led);
}

#[tokio::test]
async fn lagging_replica_catches_up() {
    let mut service = Service::bootstrapped(3).await;
    let leader = service.leader().await;
    let late = (leader + 1) % 3;
    service.replicas[late].kill();
    let value = "v".repeat(100_000);
    for index in 0..200 {
        service.replicas[leader].put(&format!("key-{index}"), &value).await.expect("a quorum is up");
    }
    let head = service.replicas[leader].up().await.head;
    service.replicas[late].start();
    eventually("the replica has caught up", || async {
        let status = service.replicas[late].status().await?;
        (status.is_ready() && status.applied >= head).then_some(())
    })
    .await;
    assert_eq!(service.leader().await, leader, "the leader is unchanged");
}

#[tokio::test]
async fn all_replicas_killed_and_restarted_keep_their_data() {
    let mut service = Service::bootstrapped(3).await;
    for index in 0..50 {
        service.replicas[index % 3].put(&format!("key-{index}"), "kept").await.expect("a quorum is up");
    }
    let before = service.replicas[0].up().await;
    service.replicas.iter_mut().for_each(Replica::kill);
    service.replicas.iter_mut().for_each(Replica::start);
    service.leader().await;
    for index in 0..50 {
        let found = service.replicas[(index + 1) % 3].get(&format!("key-{index}")).await.expect("a quorum is up");
        assert_eq!(found.as_deref(), Some("kept"), "key-{index}");
    }
    let after = service.replicas[0].up().await;
    assert_eq!(after.replica, before.replica);
    assert_eq!(after.boot, before.boot + 1);
    assert_eq!(after.genesis, service.genesis);
    assert!(after.view > before.view && after.applied > before.applied);
}

#[tokio::test]
async fn quorum_loss_is_reported_and_recovers() {
    let mut service = Service::bootstrapped(3).await;
    service.replicas[0].put("key", "value").await.expect("a quorum is up");
    service.replicas[1].kill();
    service.replicas[2].kill();
    eventually("the remaining replica is not ready", || async {
        let status = service.replicas[0].status().await?;
        status.not_ready
    })
    .await;
    let refused = service.replicas[0].put("key", "other").await.expect_err("no majority");
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    assert!(refused.message().starts_with("no leader is known: a majority of the replicas must be up"), "{refused}");
    assert_eq!(refused.metadata().get("lockstep-never-proposed").map(|value| value.as_bytes()), Some(&b"true"[..]));
    let status = service.replicas[0].up().await;
    assert!(!status.is_ready() && status.leader.is_none(), "{status:?}");

    service.replicas[1].start();
    service.leader().await;
    assert_eq!(service.replicas[1].get("key").await.expect("a quorum is up").as_deref(), Some("value"));
}

#[tokio::test]
async fn retried_session_request_executes_once() {
    let service = Service::bootstrapped(3).await;
    let mut stream = Stream::open(&service.replicas[0]).await;
    let session = stream.open_session(7).await;
    let first = stream.ask(command(2, put(session, 1, "key"))).await;
    assert_eq!(version(&first), 1);

    let mut other = Stream::open(&service.replicas[2]).await;
    assert_eq!(other.open_session(7).await, session, "the same nonce is the same session");
    assert_eq!(other.ask(command(3, put(session, 1, "key"))).await, first, "the retry gets the cached reply");
    assert_eq!(version(&other.ask(command(4, put(session, 2, "key"))).await), 2);
}

#[tokio::test]
async fn every_request_of_large_frames_is_answered() {
    let service = Service::bootstrapped(3).await;
    let mut stream = Stream::open(&service.replicas[0]).await;
    let puts = |from: u64| {
        (from..from + 500).map(|id| {
            let body = KvRequest::Put { key: format!("key-{id}").into(), value: "value".into() }.encode();
            command(id, Command::Plain { body })
        })
    };
    for from in [0, 500, 1000, 1500] {
        stream.send(puts(from).collect()).await;
    }
    let answers = stream.take(2000).await;
    for (expected, (id, answer)) in (0..).zip(&answers) {
        assert_eq!((*id, version(answer)), (expected, 1));
    }
}

#[tokio::test]
async fn half_closed_stream_gets_all_responses() {
    let service = Service::bootstrapped(3).await;
    let Stream { frames, mut answers } = Stream::open(&service.replicas[1]).await;
    let read = Operation::Read { body: KvRequest::Get { key: "key".into() }.encode() };
    frames.send(v1::ClientFrame { requests: vec![request(1, read)] }).await.expect("the stream is open");
    drop(frames);
    assert_eq!(answers.message().await.expect("no error").expect("one answer").responses.len(), 1);
    assert!(answers.message().await.expect("no error").is_none());
}

#[tokio::test]
async fn request_for_another_service_is_refused() {
    let service = Service::bootstrapped(3).await;
    let read = Operation::Read { body: KvRequest::Get { key: "key".into() }.encode() };
    let misdirected = v1::Request { service_id: vec![9; 16].into(), ..request(1, read) };
    let mut stream = Stream::open(&service.replicas[0]).await;
    let Answer::Refused(refusal) = stream.ask(misdirected.clone()).await else { panic!("not refused") };
    assert_eq!(refusal.reason, Reason::WrongService);
    assert!(refusal.never_proposed && refusal.leader.is_some());

    let refused = service.replicas[0].client().call(misdirected).await.expect_err("wrong service id");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert_eq!(
        refused.message(),
        format!("this replica serves service {}, not {}; check the address", "01".repeat(16), "09".repeat(16))
    );
}

#[tokio::test]
async fn invalid_call_is_refused() {
    let service = Service::bootstrapped(1).await;
    let mut client = service.replicas[0].client();
    let refused = client.call(v1::Request::default()).await.expect_err("no operation");
    assert_eq!((refused.code(), refused.message()), (Code::InvalidArgument, "operation is missing"));

    let unknown = SessionId { height: Height::new(1 << 40), index: 0 };
    let answer = client.call(command(5, put(unknown, 1, "key"))).await.expect("the call completes").into_inner();
    assert_eq!(answer.id, 5);
    let answer = convert::answer(answer.result).expect("an answer");
    assert!(matches!(answer, Answer::Invalid { .. }), "{answer:?}");
}

#[tokio::test]
async fn locate_returns_the_leaders_client_address() {
    let mut service = Service::bootstrapped(3).await;
    let leader = service.leader().await;
    let expected = service.replicas[leader].client_address();
    for replica in &service.replicas {
        let located = replica.client().locate(v1::LocateRequest {}).await.expect("the replica is up").into_inner();
        assert_eq!(located.leader.expect("there is a leader").address, expected);
        assert_eq!(located.voters.len(), 3);
        assert_eq!(located.service_id, vec![1; 16]);
    }
}
