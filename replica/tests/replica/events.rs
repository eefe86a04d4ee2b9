//! Tests of event streams over gRPC and as server-sent events.

use lockstep_wire::v1;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::io::AsyncBufReadExt;
use tokio::time::timeout;
use tonic::{Code, Status, Streaming};

use crate::http::{Response, post, send};
use crate::probe::{call, call_with_key, deploy, exports, machine_status, with_probe, without_code};
use crate::service::{Replica, TIMEOUT, eventually};

type Events = Streaming<v1::WatchResponse>;

/// Starts a watch, and returns it with its first position.
async fn watch(replica: &Replica, after: Option<u64>, prefix: &str) -> Result<(Events, u64), Status> {
    let request = v1::WatchRequest { after, topic_prefix: prefix.to_owned(), ..v1::WatchRequest::default() };
    let mut events = replica.machine().watch(request).await?.into_inner();
    let first = next(&mut events).await?;
    assert_eq!(first.events, []);
    Ok((events, first.position))
}

async fn next(events: &mut Events) -> Result<v1::WatchResponse, Status> {
    Ok(timeout(TIMEOUT, events.message()).await.expect("in time")?.expect("a watch ends only with an error"))
}

/// Returns the sequence numbers of the events up to the position `until`.
async fn sequences(events: &mut Events, until: u64) -> Vec<u64> {
    let mut found = Vec::new();
    loop {
        let response = next(events).await.expect("the replica is healthy");
        found.extend(response.events.iter().map(|event| event.sequence));
        if response.position >= until {
            return found;
        }
    }
}

/// Reads a watch to its end, and returns the error.
async fn end(events: &mut Events) -> Status {
    loop {
        if let Err(status) = next(events).await {
            return status;
        }
    }
}

/// Returns the fields of the next server-sent event as a JSON object.
async fn next_event(response: &mut Response) -> Value {
    let mut event = json!({});
    loop {
        let mut line = String::new();
        let read = timeout(TIMEOUT, response.body.read_line(&mut line)).await.expect("in time").expect("a line");
        assert!(read > 0, "the stream ended");
        // The lines that frame HTTP chunks have no colon.
        match line.split_once(": ") {
            Some(("data", data)) => event["data"] = serde_json::from_str(data).expect("the data is JSON"),
            Some((name, value)) => event[name] = value.trim().into(),
            None if line == "\n" => return event,
            None => {}
        }
    }
}

#[tokio::test]
async fn watch_resumes_on_another_replica_without_gap_or_duplicate() {
    let mut service = with_probe(3).await;
    let leader = service.leader().await;
    let (other, lagging) = ((leader + 1) % 3, (leader + 2) % 3);
    call(&service.replicas[other], "emit t before").await;
    let (mut events, position) = watch(&service.replicas[leader], None, "").await.expect("a quorum is up");
    assert_eq!(position, 1, "a watch from now on starts after everything that is committed");
    service.replicas[lagging].kill();
    for _ in 2..=5 {
        call(&service.replicas[other], "emit t during").await;
    }
    assert_eq!(sequences(&mut events, 5).await, [2, 3, 4, 5]);
    call(&service.replicas[other], "emit t unseen").await;
    service.replicas[leader].kill();

    // The token is ahead of this replica, which must wait and not refuse it.
    service.replicas[lagging].start();
    // A watch ends if the replica compiles for long, so the client resumes until an event arrives.
    let resume = || async {
        let started = watch(&service.replicas[lagging], Some(5), "").await;
        let retryable = |status: &Status| assert_eq!(status.code(), Code::Unavailable, "{status}");
        let (mut events, position) = started.inspect_err(retryable).ok()?;
        let first = next(&mut events).await.inspect_err(retryable).ok()?.events.pop()?;
        Some((events, position, first))
    };
    let (mut events, position, first) = eventually("the watch resumes", resume).await;
    assert_eq!((position, first.sequence, &*first.payload), (5, 6, &b"unseen"[..]));
    eventually("a write succeeds", || async { call_with_key(&service.replicas[other], "k", "timer t 1").await.ok() })
        .await;
    assert_eq!(sequences(&mut events, 7).await, [7]);

    let refused = watch(&service.replicas[lagging], Some(8), "").await.expect_err("there is no such event");
    assert!(refused.code() == Code::OutOfRange && refused.message().contains("newest event is 7"), "{refused}");

    service.replicas[other].kill();
    let ended = end(&mut events).await;
    assert!(ended.code() == Code::Unavailable && ended.message().contains("has no leader"), "{ended}");
}

#[tokio::test]
async fn server_sent_events_resume_filter_and_end_at_shutdown() {
    let mut service = with_probe(1).await;
    let replica = &service.replicas[0];
    for request in [&b"emit job/a one\r\ntwo"[..], b"emit other x", b"emit job/b \xff\0", b"emit other y"] {
        assert_eq!(post(replica, "/v1/call", &[], request).await.status, 200);
    }
    let mut events = send(replica, "GET /v1/events?after=0&topic=job%2F", &[], b"").await;
    assert_eq!((events.status, events.header("content-type")), (200, Some("text/event-stream")));
    for expected in [
        json!({"id": "0"}),
        json!({"id": "1", "data": {"sequence": 1, "topic": "job/a", "payload": "one\r\ntwo"}}),
        json!({"id": "3", "data": {"sequence": 3, "topic": "job/b", "payload_base64": "/wA="}}),
        json!({"id": "4"}),
    ] {
        assert_eq!(next_event(&mut events).await, expected);
    }
    let mut resumed = send(replica, "GET /v1/events?after=0", &["Last-Event-ID: 3"], b"").await;
    assert_eq!(next_event(&mut resumed).await, json!({"id": "3"}));
    assert_eq!(next_event(&mut resumed).await["data"]["payload"], "y");
    for (parameters, expected) in [
        ("after=5", "400 unknown_event"),
        ("after=-1", "400 invalid_request"),
        ("since=1", "400 invalid_request"),
        ("topic=a%20b", "400 invalid_request"),
    ] {
        assert_eq!(send(replica, &format!("GET /v1/events?{parameters}"), &[], b"").await.error().await, expected);
    }

    let (mut grpc, _) = watch(replica, None, "job/").await.expect("the replica is up");
    call(replica, "emit other z").await;
    assert!(sequences(&mut grpc, 5).await.is_empty(), "the position passes other topics");
    assert_eq!(next_event(&mut resumed).await["id"], "5");
    replica.signal(Signal::TERM);
    assert_eq!(end(&mut grpc).await.code(), Code::Unavailable);
    let ended = next_event(&mut resumed).await;
    assert_eq!([&ended["event"], &ended["data"]["code"]], ["error", "unavailable"]);
    assert!(service.replicas[0].exited().await.success());
    assert!(!service.replicas[0].log().contains("timed out draining"), "watches must not delay the shutdown");
}

#[tokio::test]
async fn compaction_is_reported_at_the_start_and_to_a_slow_watcher() {
    let service = with_probe(1).await;
    let replica = &service.replicas[0];
    let (mut slow, _) = watch(replica, Some(0), "").await.expect("the replica is up");
    // The transport's buffers hold a few megabytes of events, so the history must drop more than that.
    let event = format!("emit t {}", "x".repeat(250_000));
    while machine_status(replica).await.compacted_event < 30 {
        assert_eq!(call(replica, &event).await, "ok");
    }
    let mut position = 0;
    let ended = loop {
        match next(&mut slow).await {
            Ok(response) => {
                for event in response.events {
                    position += 1;
                    assert_eq!(event.sequence, position, "no event is skipped");
                }
            }
            Err(status) => break status,
        }
    };
    assert!(ended.code() == Code::OutOfRange && ended.message().contains("compacted"), "{ended}");

    assert_eq!(watch(replica, Some(29), "").await.expect_err("event 30 is gone").code(), Code::OutOfRange);
    assert_eq!(watch(replica, Some(30), "").await.expect("event 31 is kept").1, 30);
    let gone = send(replica, "GET /v1/events?after=0", &[], b"").await;
    assert_eq!((gone.status, &gone.json().await["compacted_event"]), (410, &json!(30)));
}

#[tokio::test]
async fn watchers_are_limited_and_released_when_clients_leave() {
    let mut service = without_code(1).await;
    service.replicas[0].kill();
    service.replicas[0].option("--max-watchers=2");
    service.replicas[0].start();
    service.leader().await;
    let replica = &service.replicas[0];
    deploy(replica, &lockstep_guests::probe(1)).await;
    let open = (watch(replica, None, "").await.expect("a permit"), send(replica, "GET /v1/events", &[], b"").await);
    exports(replica, "lockstep_watchers 2").await;
    assert_eq!(watch(replica, None, "").await.expect_err("no permit").code(), Code::ResourceExhausted);
    assert_eq!(send(replica, "GET /v1/events", &[], b"").await.error().await, "503 too_many_watchers");
    drop(open);
    exports(replica, "lockstep_watchers 0").await;
    watch(replica, None, "").await.expect("the permits are free again");
}

#[tokio::test]
async fn replica_that_returns_alone_serves_neither_a_watch_nor_its_machine_status() {
    let mut service = with_probe(3).await;
    call(&service.replicas[0], "emit t first").await;
    service.replicas.iter_mut().for_each(Replica::kill);
    service.replicas[0].start();
    let alone = &service.replicas[0];
    alone.reports(Some(lockstep_types::NotReadyCode::NoLeader)).await;
    assert_eq!(send(alone, "GET /v1/status", &[], b"").await.json().await["machine"], Value::Null);
    for after in [None, Some(0), Some(1)] {
        assert_eq!(watch(alone, after, "").await.unwrap_err().code(), Code::Unavailable);
    }
}
