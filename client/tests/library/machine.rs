//! Tests of calls, watches and code uploads against a fake service over real gRPC.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use lockstep_client::{
    Activation, AdminClient, AdminError, Client, ClientError, ClientOptions, Code, CodeId, CodeLimits, Failure,
    FailureCode, MachineError, Routes, WatchError, WatchOptions,
};
use lockstep_types::kv::{KvReply, KvRequest};

use crate::fake::pages::Page;
use crate::fake::{Replica, STREAMS_MAX, Service, TOKEN, genesis};

const SHORT: Duration = Duration::from_millis(300);

/// Starts a service whose replicas are reachable only through routes.
fn start(replicas: u8) -> (Arc<Service>, Vec<Replica>, Client) {
    let service = Service::new(genesis());
    let replicas: Vec<Replica> = (0..replicas).map(|index| Replica::start(&service, index)).collect();
    let names: Vec<String> = (0..replicas.len()).map(|index| format!("bank-{index}.invalid:7400")).collect();
    let routes = Routes::new(names.iter().cloned().zip(replicas.iter().map(|replica| replica.address))).exclusive();
    let client = Client::connect(ClientOptions { routes, ..ClientOptions::new(names) }).unwrap();
    (service, replicas, client)
}

fn get() -> Bytes {
    KvRequest::Get { key: "key".into() }.encode()
}

fn busy(count: usize) -> Vec<Failure> {
    vec![FailureCode::Busy.into(); count]
}

#[tokio::test]
async fn failure_is_typed_and_not_retried() {
    let (service, _replicas, client) = start(1);
    let (machine, failure) = (client.machine(), Failure::rejected("no"));
    service.machine.fail_next(vec![failure.clone(); 3]);
    let results = [machine.call(get()).await, machine.query(get()).await, machine.call_with_key("k", get()).await];
    assert_eq!(results.to_vec(), vec![Err(MachineError::Failed(failure)); 3]);
}

#[tokio::test]
async fn busy_request_is_sent_again_until_the_timeout() {
    let (service, _replicas, client) = start(1);
    service.machine.fail_next(busy(3));
    assert_eq!(KvReply::decode(client.machine().call(get()).await.unwrap()), Ok(KvReply::Missing));
    service.machine.fail_next(busy(3));
    assert_eq!(client.machine().call_with_key("k", "body").await.unwrap(), "body");

    service.machine.fail_next(busy(1000));
    let error = client.with_timeout(Duration::from_secs(1)).machine().call(get()).await.unwrap_err();
    assert_eq!(error, MachineError::Failed(FailureCode::Busy.into()));
}

#[tokio::test]
async fn keyed_call_whose_key_was_not_recorded_is_uncertain() {
    // A replica may have proposed a second copy, which can still execute because the key is free.
    let (service, _replicas, client) = start(1);
    let machine = client.with_timeout(Duration::from_secs(1)).machine();
    for code in [FailureCode::NoCode, FailureCode::Busy] {
        service.machine.fail_next(vec![code.into(); if code == FailureCode::Busy { 1000 } else { 1 }]);
        let error = machine.call_with_key("k", "body").await.unwrap_err();
        assert!(!error.is_certain() && error.to_string().contains(code.description()), "{error}");
    }
}

#[tokio::test]
async fn reused_key_does_not_settle_an_earlier_attempt() {
    // The earlier attempt may have executed before the client's certificate was renamed.
    let (service, _replicas, client) = start(1);
    service.machine.fail_next(vec![FailureCode::Busy.into(), FailureCode::KeyReused.into()]);
    let error = client.machine().call_with_key("k", "body").await.unwrap_err();
    assert!(!error.is_certain(), "{error}");
}

#[tokio::test]
async fn keyed_call_has_a_deadline_by_the_clock_of_the_replica() {
    let (_service, replicas, client) = start(1);
    for now in [5_000_000, 9_000_000_000_000, 1_000_000] {
        replicas[0].faults.clock_ms.store(now, Ordering::Relaxed);
        assert_eq!(client.machine().call_with_key("k", "body").await.unwrap(), "body");
        assert!((now..now + 60_000).contains(&replicas[0].faults.deadline_ms.load(Ordering::Relaxed)));
    }
}

#[tokio::test]
async fn body_is_not_sent_to_learn_the_time() {
    let (_service, replicas, client) = start(1);
    let faults = &replicas[0].faults;
    faults.clock_ms.store(5_000_000, Ordering::Relaxed);
    client.machine().call_with_key("first", "body").await.unwrap();
    // After a timeout, the client no longer trusts its reading.
    faults.silent.store(true, Ordering::Relaxed);
    client.with_timeout(SHORT).machine().call_with_key("lost", "body").await.unwrap_err();
    faults.silent.store(false, Ordering::Relaxed);
    client.machine().call_with_key("last", "body").await.unwrap();
    assert_eq!(faults.refused_deadlines.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn keyed_call_is_repeated_on_another_replica() {
    let (service, replicas, client) = start(2);
    let drop_responses = |index: usize, drop| replicas[index].faults.drop_streams.store(drop, Ordering::Relaxed);
    (0..2).for_each(|index| drop_responses(index, true));
    let error = client.with_timeout(Duration::from_secs(1)).machine().call_with_key("k", "body").await.unwrap_err();
    assert!(!error.is_certain() && error.to_string().contains("bank-1.invalid:7400 (dropped)"), "{error}");
    assert!(replicas.iter().all(|replica| replica.faults.requests.load(Ordering::Relaxed) > 0));

    drop_responses(1, false);
    assert_eq!(client.machine().call_with_key("k", "body").await.unwrap(), "body");
    assert_eq!(service.machine.keys.lock().unwrap().len(), 1);
    drop_responses(0, false);
    let reused = client.machine().call_with_key("k", "other").await;
    assert_eq!(reused, Err(MachineError::Failed(FailureCode::KeyReused.into())));
}

#[tokio::test]
async fn keyed_call_leaves_a_silent_leader_that_was_replaced() {
    let (service, replicas, client) = start(2);
    let lead = |index: usize| *service.leader.lock().unwrap() = format!("bank-{index}.invalid:7400");
    let requests = |index: usize| replicas[index].faults.requests.load(Ordering::Relaxed);
    lead(0);
    // Calls go to the leader first, once both replicas are connected.
    while requests(0) == 0 {
        client.machine().call_with_key("first", "body").await.unwrap();
    }
    replicas[0].faults.silent.store(true, Ordering::Relaxed);
    lead(1);
    assert_eq!(client.machine().call_with_key("second", "body").await.unwrap(), "body");
    let before = requests(0);
    assert_eq!(client.machine().call_with_key("third", "body").await.unwrap(), "body");
    assert_eq!(requests(0), before, "later calls go to the new leader");
}

#[tokio::test]
async fn keyed_call_that_is_never_sent_is_certain() {
    let machine = Client::connect(ClientOptions::new(["127.0.0.1:1"]).with_timeout(SHORT)).unwrap().machine();
    for key in ["", "a b", "é", "a\n", &"k".repeat(256)] {
        let result = machine.call_with_key(key, "body").await;
        assert!(matches!(result, Err(MachineError::Client(ClientError::Rejected { .. }))), "{key:?}: {result:?}");
    }
    let result = machine.call_with_key("k", "body").await;
    assert!(matches!(result, Err(MachineError::Client(ClientError::NeverSent { .. }))), "{result:?}");
}

#[tokio::test]
async fn replica_that_cannot_serve_does_not_make_a_keyed_call_uncertain() {
    let (service, replicas, client) = start(2);
    let (machine, refusing) = (client.machine(), &replicas[0].faults);
    machine.call_with_key("k", "body").await.unwrap();
    refusing.refuse.store(true, Ordering::Relaxed);
    *service.leader.lock().unwrap() = "bank-0.invalid:7400".to_owned();
    let before = refusing.requests.load(Ordering::Relaxed);
    while refusing.requests.load(Ordering::Relaxed) == before {
        assert_eq!(machine.call_with_key("k", "other").await, Err(MachineError::Failed(FailureCode::KeyReused.into())));
    }
}

#[tokio::test]
async fn page_of_a_proxy_is_no_answer_and_hides_no_execution() {
    let (service, replicas, client) = start(1);
    let (faults, machine) = (&replicas[0].faults, client.machine());
    faults.clock_ms.store(5_000_000, Ordering::Relaxed);
    let admin = AdminClient::connect(&replicas[0].address.to_string(), None).unwrap();
    let statuses = [200, 401, 403, 404, 502, 503, 504];
    let pages = statuses.into_iter().flat_map(|status| [Page(status, Ok("")), Page(status, Ok("<html>Sorry</html>"))]);
    for page in pages.chain([Page(200, Err(Code::Unimplemented))]) {
        let (key, show) = (format!("{page:?}").replace(' ', ""), || faults.pages.lock().unwrap().push(page));
        show();
        assert_eq!(machine.call_with_key(&key, "body").await.unwrap(), "body", "{page:?}");
        show();
        assert_eq!(machine.outbox().discard("destination", 1).await, Ok(true), "{page:?}");
        show();
        machine.watch(WatchOptions::default()).await.unwrap_or_else(|error| panic!("{page:?}: {error}"));

        show();
        service.machine.fail_next(vec![FailureCode::KeyReused.into(); 2]);
        let error = machine.call_with_key(&key, "body").await.unwrap_err();
        assert!(!error.is_certain(), "{page:?}: {error}");
        show();
        match (admin.status().await.unwrap_err(), page) {
            (AdminError::Other { .. }, Page(404, _) | Page(_, Err(_))) | (AdminError::Unreachable { .. }, _) => {}
            (error, _) => panic!("{page:?}: {error:?}"),
        }
    }
}

#[tokio::test]
async fn long_polls_leave_room_for_calls() {
    let (_service, replicas, client) = start(1);
    let machine = client.machine();
    machine.call_with_key("first", "body").await.unwrap();
    let (outbox, mut open) = (machine.outbox(), replicas[0].faults.polls.subscribe());
    let call = async {
        // The session may hold one stream.
        open.wait_for(|polls| *polls >= STREAMS_MAX - 1).await.unwrap();
        machine.call_with_key("second", "body").await
    };
    let polls = (0..2 * STREAMS_MAX).map(|_| Box::pin(outbox.changed(0)));
    tokio::select! {
        reply = call => assert_eq!(reply.unwrap(), "body"),
        _ = futures::future::select_all(polls) => panic!("the call has waited for a poll to end"),
    }
}

#[tokio::test]
async fn watch_resumes_without_a_gap_or_a_duplicate() {
    let (service, mut replicas, client) = start(3);
    service.machine.emit("a.old");
    let mut watch = client.machine().watch(WatchOptions::default().topic_prefix("a")).await.unwrap();
    assert_eq!(watch.position(), 1);
    for (index, replica) in (0..).zip(&mut replicas) {
        ["a.x", "b", "a.y"].into_iter().for_each(|topic| service.machine.emit(topic));
        let first = 2 + 3 * index;
        assert_eq!(watch.next().await.unwrap().sequence, first);
        assert!((first..first + 2).contains(&watch.position()), "the token excludes undelivered events");
        assert_eq!(watch.next().await.unwrap().sequence, first + 2);
        replica.kill();
    }
    service.machine.emit("a.z");
    let _restarted = Replica::start_at(&service, 0, replicas[0].address);
    assert_eq!(watch.next().await.unwrap().sequence, 11);
}

#[tokio::test]
async fn watch_reports_why_it_cannot_start() {
    let (service, mut replicas, client) = start(1);
    (0..5).for_each(|_| service.machine.emit("a"));
    service.machine.compacted.store(3, Ordering::Relaxed);
    let machine = client.machine();
    let after = |position| machine.watch(WatchOptions::default().after(position));
    assert!(matches!(after(2).await, Err(WatchError::Compacted { position: 2, compacted: 3, .. })));
    assert!(matches!(after(6).await, Err(WatchError::Refused { .. })));
    assert_eq!(after(3).await.unwrap().next().await.unwrap().sequence, 4);
    replicas[0].kill();
    let result = client.with_timeout(SHORT).machine().watch(WatchOptions::default()).await;
    assert!(matches!(result, Err(WatchError::Unavailable { .. })), "{result:?}");
}

#[tokio::test]
async fn code_is_uploaded_in_parts_and_activated() {
    let (service, replicas, _client) = start(1);
    let address = replicas[0].address.to_string();
    let admin = AdminClient::connect(&address, Some(TOKEN)).unwrap();
    let (id, limits) = (CodeId([7; 32]), CodeLimits::default());
    assert!(matches!(admin.activate_code(id, limits).await, Ok(Activation::NotStored { .. })));
    for size in [0, 1, 3_000_001] {
        let file: Vec<u8> = (0..size).map(|index| (index % 251) as u8).collect();
        admin.upload_code(id, file.clone().into()).await.unwrap();
        assert!(service.machine.code.lock().unwrap()[&id.0[..]] == file, "{size} bytes");
    }
    service.machine.fail_next([Failure::rejected("no")]);
    assert!(matches!(admin.activate_code(id, limits).await, Ok(Activation::MigrationFailed { .. })));
    assert_eq!(admin.activate_code(id, limits).await, Ok(Activation::Active));
    let refused = AdminClient::connect(&address, None).unwrap().upload_code(id, Bytes::new()).await;
    assert!(matches!(refused, Err(AdminError::Refused { code: Code::Unauthenticated, .. })), "{refused:?}");
}

#[tokio::test]
async fn activation_waits_for_the_compilation_while_the_caller_does() {
    let (service, replicas, _client) = start(1);
    let admin = AdminClient::connect(&replicas[0].address.to_string(), Some(TOKEN)).unwrap();
    let (id, limits) = (CodeId([7; 32]), CodeLimits::default());
    admin.upload_code(id, Bytes::new()).await.unwrap();
    service.machine.compiling.store(3, Ordering::Relaxed);
    assert!(matches!(admin.activate_code_and_wait(id, limits, || false).await, Ok(Activation::Compiling { .. })));
    assert_eq!(admin.activate_code_and_wait(id, limits, || true).await, Ok(Activation::Active));
}
