//! Tests that a limited certificate cannot reach other clients' data through sessions, idempotency keys or statuses.

use futures::future::join_all;
use http_body_util::BodyExt;
use lockstep_client::{Client, ClientError, Scan};
use lockstep_tls::{Grant, Role};
use lockstep_types::kv::KvReply;
use lockstep_types::{Command, FailureCode, Genesis, Height, Invalid, Outcome, SessionId};
use lockstep_wire::v1::admin_client::AdminClient;
use lockstep_wire::v1::client_client::ClientClient;
use lockstep_wire::v1::key_value_client::KeyValueClient;
use lockstep_wire::{Answer, Operation, convert, v1};
use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::ServiceExt;

use crate::certificates::with_machine;
use crate::probe::{activate, call, deploy, id_of, upload};
use crate::roles::{get, put};
use crate::service::{eventually, with_key};
use crate::serving::{Stream, command, request};

async fn stream(channel: Channel) -> Stream {
    let (frames, receiver) = mpsc::channel(16);
    let answers = ClientClient::new(channel).exchange(ReceiverStream::new(receiver)).await.expect("a client may");
    Stream { frames, answers: answers.into_inner() }
}

async fn unary(channel: &Channel, request: Command) -> Result<Answer, Status> {
    let response = ClientClient::new(channel.clone()).call(command(1, request)).await?;
    Ok(convert::answer(response.into_inner().result).expect("a valid response"))
}

fn execute(session: SessionId, sequence: u64, key: &'static str) -> Command {
    Command::Execute { session, sequence, acknowledged: 0, body: put(key) }
}

fn written(version: u64) -> Answer {
    Answer::Outcome(Outcome::Replied { reply: KvReply::Written { version }.encode() })
}

fn is_denial(answer: &Answer) -> bool {
    matches!(answer, Answer::Outcome(Outcome::Failed { failure }) if failure.code == FailureCode::PermissionDenied)
}

#[tokio::test]
async fn session_is_closed_to_other_permissions() {
    let (ca, service) = with_machine(1, "KeyValue").await;
    let channel = |holder| ca.channel(holder, &service.replicas[0]);
    for (nonce, owner, key) in [(1, "write", "b/1"), (2, "write?prefix=b/", "b/2")] {
        let mut owner = stream(channel(owner)).await;
        let session = owner.open_session(nonce).await;
        assert_eq!(owner.ask(command(1, execute(session, 1, key))).await, written(1));

        for other in ["read", "read?prefix=b/", "write?prefix=a/"].map(channel) {
            let mut others = stream(other.clone()).await;
            assert_ne!(others.open_session(nonce).await, session, "the nonce does not lead to the session");
            for attempt in [
                execute(session, 1, "a/1"),
                Command::Resolve { session, sequence: 1 },
                Command::Resolve { session, sequence: 2 },
                Command::CloseSession { session },
            ] {
                let answer = others.ask(command(1, attempt.clone())).await;
                let is_denied =
                    matches!(&answer, Answer::Invalid { reason } if reason.starts_with("permission denied"));
                assert!(is_denied, "{attempt}: {answer:?}");
                assert_eq!(unary(&other, attempt).await.expect_err("denied").code(), Code::PermissionDenied);
            }
        }
        assert_eq!(owner.ask(command(1, execute(session, 2, key))).await, written(2));
    }

    // A request for a session that somebody may open next does not reach the log.
    let (limited, head) = (channel("write?prefix=a/"), service.replicas[0].up().await.head);
    let future = SessionId { height: Height::new(head.get() + 100), index: 0 };
    let answer = unary(&limited, Command::Resolve { session: future, sequence: 1 }).await.expect("an answer");
    assert_eq!(answer, Answer::Invalid { reason: Invalid::UnknownSession.to_string() });
}

#[tokio::test]
async fn denied_request_consumes_its_sequence_number() {
    let (ca, service) = with_machine(1, "KeyValue").await;
    let channel = ca.channel("write?prefix=a/", &service.replicas[0]);
    let mut client = stream(channel.clone()).await;
    let session = client.open_session(1).await;
    assert_eq!(client.open_session(1).await, session);
    let requests = (1..).zip(["a/1", "b/1", "a/1"]).map(|(number, key)| command(number, execute(session, number, key)));
    client.send(requests.collect()).await;
    let answers = client.take(3).await;
    assert!(is_denial(&answers[1].1), "{answers:?}");
    assert_eq!([&answers[0].1, &answers[2].1], [&written(1), &written(2)]);

    assert_eq!(unary(&channel, execute(session, 4, "b/1")).await.expect_err("denied").code(), Code::PermissionDenied);
    assert_eq!(unary(&channel, execute(session, 5, "a/1")).await.expect("allowed"), written(3));
    for operation in [Operation::Read { body: get("b/1") }, Operation::Command(Command::Plain { body: put("b/1") })] {
        assert!(is_denial(&client.ask(request(1, operation)).await));
    }
    assert_eq!(service.replicas[0].get("b/1").await.expect("the replica is up"), None);

    for _ in 0..2 {
        assert_eq!(
            unary(&channel, Command::CloseSession { session }).await.expect("allowed"),
            Answer::Outcome(Outcome::SessionClosed)
        );
    }
    assert_eq!(
        unary(&channel, execute(session, 6, "a/1")).await.expect("an answer"),
        Answer::Outcome(Outcome::Evicted)
    );
}

#[tokio::test]
async fn session_with_prefixes_moves_to_a_replica_that_lags() {
    let (ca, mut service) = with_machine(3, "KeyValue").await;
    let (leader, holder) = (service.leader().await, "write?prefix=a/");
    let (leader, lagging) = (&service.replicas[leader], &service.replicas[(leader + 1) % 3]);
    let mut second = stream(ca.channel(holder, lagging)).await;
    lagging.signal(Signal::STOP);
    let mut first = stream(ca.channel(holder, leader)).await;
    let session = first.open_session(1).await;
    assert_eq!(first.ask(command(1, execute(session, 1, "a/1"))).await, written(1));

    second.send(vec![command(1, execute(session, 1, "a/1"))]).await;
    lagging.signal(Signal::CONT);
    let mut answer = second.take(1).await.remove(0).1;
    for _ in 0..15 {
        if matches!(answer, Answer::Refused(_)) {
            answer = second.ask(command(1, execute(session, 1, "a/1"))).await;
        }
    }
    assert_eq!(answer, written(1));
}

#[tokio::test]
async fn library_reports_denials_and_carries_on() {
    let (ca, service) = with_machine(1, "KeyValue").await;
    let assert_denied = |error: ClientError, cause: &str| {
        assert!(error.is_permission_denied() && error.is_certain() && error.to_string().contains(cause), "{error}");
    };
    // This is more than the session's window.
    let writer = ca.library("write?prefix=a/", &service).kv();
    let results = join_all((0..200).map(|number| writer.put(["a/1", "b/1"][number % 2], "value"))).await;
    for (number, result) in (0..).zip(results) {
        match number % 2 {
            0 => assert_eq!(result, Ok(number / 2 + 1)),
            _ => assert_denied(result.expect_err("denied"), r#"the key "b/1" is outside"#),
        }
    }
    assert_eq!(writer.scan(Scan::prefix("a/")).await.expect("allowed").entries.len(), 1);
    assert_denied(writer.scan(Scan::all()).await.expect_err("denied"), "the scan reaches beyond");

    let reader = ca.library("read", &service);
    for _ in 0..100 {
        assert_denied(reader.kv().put("a/1", "other").await.expect_err("denied"), "needs the role write");
    }
    let smuggled = reader.read(put("a/1")).await.expect("a read is allowed");
    assert_eq!(KvReply::decode(smuggled), Ok(KvReply::Invalid));
    assert_eq!(reader.kv().get("a/1").await.expect("allowed").expect("the key exists").version, 100);
    reader.close().await;
}

#[tokio::test]
async fn library_opens_a_new_session_after_its_prefixes_change() {
    let (ca, mut service) = with_machine(1, "KeyValue").await;
    let grant = |prefixes: &[&str]| Grant::new(Role::Write, prefixes.iter().copied()).expect("valid prefixes");
    let certificates = ca.client(grant(&["a/"]));
    let writer = Client::connect(ca.options("write", &service).with_tls(certificates.clone())).expect("options").kv();
    assert_eq!(writer.put("a/1", "value").await, Ok(1));

    certificates.replace(ca.client_files(grant(&["a/", "b/"]))).expect("a valid certificate");
    service.replicas[0].kill();
    service.replicas[0].start();
    service.leader().await;
    eventually("a write succeeds", || async { writer.put("b/1", "value").await.ok() }).await;
    assert_eq!(writer.put("a/1", "value").await, Ok(2));
}

#[tokio::test]
async fn idempotency_keys_are_separate_for_each_set_of_prefixes() {
    let (ca, service) = with_machine(1, "KeyValue").await;
    let (one, other) = ("write?prefix=a/", "write?prefix=b/");
    for (holder, key) in [(one, "a/1"), (other, "b/1"), ("write", "c/1"), (one, "a/1"), ("admin", "c/1")] {
        let mut client = KeyValueClient::new(ca.channel(holder, &service.replicas[0]));
        let put = with_key(v1::PutRequest { key: key.into(), value: "value".into() }, "the-same-key");
        assert_eq!(client.put(put).await.expect("the key is free or remembered").into_inner().version, 1, "{holder}");
    }
}

#[tokio::test]
async fn limited_certificate_cannot_bring_the_messages_of_another_service() {
    let (ca, service) = with_machine(1, "KeyValue").await;
    let deliver = async |holder| {
        let put = v1::PutRequest { key: "a/1".into(), value: "value".into() };
        let mut client = KeyValueClient::new(ca.channel(holder, &service.replicas[0]));
        client.put(with_key(put, "ls1-5f70bf18a086007016e948b0-1-1")).await
    };
    let denial = deliver("write?prefix=a/").await.expect_err("its key would expire");
    assert_eq!(denial.code(), Code::PermissionDenied, "{denial}");
    assert_eq!(deliver("write").await.expect("the message is taken").into_inner().version, 1);
}

#[tokio::test]
async fn status_shows_a_diverged_key_only_to_those_who_may_read_all_keys() {
    let (ca, mut service) = with_machine(3, "KeyValueWithFaults").await;
    let leader = service.leader().await;
    let faulty = &service.replicas[(leader + 1) % 3];
    let key = format!("fault/always/{}", faulty.up().await.slot.expect("the replica is a member"));
    service.replicas[leader].put(&key, "value").await.expect("a quorum is up");
    let statuses = |holder| {
        let channel = ca.channel(holder, faulty);
        async move {
            let grpc = AdminClient::new(channel.clone()).status(v1::StatusRequest {}).await.expect("a status");
            let request = http::Request::get("http://replica/v1/status").body(Body::empty()).expect("a request");
            let http = channel.oneshot(request).await.expect("a status").into_body().collect().await.expect("a body");
            [format!("{:?}", grpc.into_inner()), format!("{:?}", http.to_bytes())]
        }
    };
    let is_final = |status: &String| status.contains(&key) && status.contains("not deterministic");
    eventually("a reader sees the key", || async { statuses("read").await.iter().all(is_final).then_some(()) }).await;
    for holder in ["write?prefix=a/", "replica"] {
        for status in statuses(holder).await {
            assert!(status.contains("is fenced") && !status.contains("fault/"), "{holder}: {status}");
        }
    }
}

#[tokio::test]
async fn status_shows_the_errors_of_a_machine_only_to_those_who_may_read_all_keys() {
    let (ca, service) = with_machine(1, Genesis::WASM).await;
    let (replica, failing) = (&service.replicas[0], lockstep_guests::failing_migration(2));
    deploy(replica, &lockstep_guests::probe(1)).await;
    assert_eq!(call(replica, "timer fail 1").await, "ok");
    upload(replica, id_of(&failing), &failing).await.expect("the file is valid");
    activate(replica, id_of(&failing), 0).await.expect("the replica is up");
    let shown = |holder| {
        let mut admin = AdminClient::new(ca.channel(holder, replica));
        async move {
            let status = admin.status(v1::StatusRequest {}).await.expect("a status").into_inner();
            [status.timer_failure.is_some(), format!("{status:?}").contains("migration refused")]
        }
    };
    eventually("a reader sees both errors", || async { (shown("read").await == [true; 2]).then_some(()) }).await;
    assert_eq!(shown("read?prefix=a/").await, [false; 2]);
}
