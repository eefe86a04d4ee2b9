//! Tests of idempotency keys, and of the feature level that they need.

use std::cell::Cell;

use futures::future::join_all;
use lockstep_types::FeatureLevel;
use lockstep_wire::v1;
use tonic::{Code, IntoRequest, Status};

use crate::peers;
use crate::probe::{call, call_with_key, exports, logs, machine_status, query, request, text, with_probe};
use crate::service::{Replica, Service, eventually, with_key};

async fn put(replica: &Replica, key: &str, value: &'static str) -> Result<u64, Status> {
    let put = v1::PutRequest { key: "key".into(), value: value.into() };
    replica.kv().put(with_key(put, key)).await.map(|response| response.into_inner().version)
}

#[tokio::test]
async fn retries_across_a_leader_kill_execute_once() {
    let mut service = with_probe(3).await;
    let leader = service.leader().await;
    let first = call_with_key(&service.replicas[leader], "first", "increment").await.expect("a quorum is up");
    let mut victim = service.replicas.remove(leader);
    let (survivors, done) = (&service.replicas, &Cell::new(0));
    let doomed = &victim.machine();

    // Each client tries the leader first, and then repeats its request on both survivors.
    let clients = join_all((0..8).map(|client| async move {
        for number in 0..10 {
            let key = format!("{client}-{number}");
            let request = with_key(request("increment"), &key);
            let mut replies = Vec::from_iter(doomed.clone().call(request).await.map(text));
            for replica in survivors {
                let retry = || async { call_with_key(replica, &key, "increment").await.ok() };
                replies.push(eventually("a retry succeeds", retry).await);
            }
            assert!(replies.iter().all(|reply| *reply == replies[0]), "{replies:?}");
            done.set(done.get() + 1);
        }
    }));
    let kill = async {
        eventually("the clients are running", || async { (done.get() >= 8).then_some(()) }).await;
        victim.kill();
    };
    tokio::join!(clients, kill);

    let replica = &survivors[0];
    assert_eq!(call_with_key(replica, "\"first\"", "increment").await.expect("a quorum is up"), first);
    assert_eq!(call_with_key(replica, "first", "echo other").await.expect("a quorum is up"), "failed: key_reused");
    assert_eq!(query(replica, "count").await, "81");
    exports(replica, "lockstep_idempotency_keys 81").await;
}

#[tokio::test]
async fn call_after_its_deadline_is_not_executed() {
    let service = with_probe(1).await;
    let until = async |deadline: u64| {
        let mut request = request("increment").into_request();
        request.metadata_mut().insert("lockstep-deadline", deadline.into());
        service.replicas[0].machine().call(request).await.map(text)
    };
    let refusal = until(1).await.expect_err("the deadline has passed");
    assert_eq!(refusal.code(), Code::FailedPrecondition);
    let located = service.replicas[0].client().locate(v1::LocateRequest {}).await.expect("a response");
    for (metadata, count) in [(refusal.metadata(), "1"), (located.metadata(), "2")] {
        let now = metadata.get("lockstep-server-time").and_then(|it| it.to_str().ok()?.parse::<u64>().ok());
        assert_eq!(until(now.expect("the time") + 60_000).await.expect("the deadline is ahead"), count);
    }
}

#[tokio::test]
async fn plain_client_call_takes_a_key() {
    let service = with_probe(1).await;
    let replica = &service.replicas[0];
    let operation = Some(v1::request::Operation::Plain(v1::Plain { body: "increment".into() }));
    for _ in 0..2 {
        let request = with_key(v1::Request { operation: operation.clone(), ..v1::Request::default() }, "once");
        replica.client().call(request).await.expect("the replica is up");
    }
    assert_eq!(call(replica, "increment").await, "2");
    let refused = call_with_key(replica, "two words", "increment").await.expect_err("the key is invalid");
    assert_eq!((refused.code(), query(replica, "count").await.as_str()), (Code::InvalidArgument, "2"));
}

#[tokio::test]
async fn first_key_raises_the_level_once_every_member_has_connected() {
    let mut service = Service::bootstrapped(3).await;
    // A restart makes the leader forget what the third member supports.
    service.replicas.iter_mut().for_each(Replica::kill);
    service.replicas[..2].iter_mut().for_each(Replica::start);
    service.leader().await;
    let refused = put(&service.replicas[0], "a", "one").await.expect_err("a member may be old");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains("older release or has not connected"), "{refused}");
    assert_eq!(machine_status(&service.replicas[0]).await.feature_level, FeatureLevel::BASE);
    assert_eq!(service.replicas[0].get("key").await.expect("a quorum is up"), None);

    service.replicas[2].start();
    let version = eventually("keys work", || async { put(&service.replicas[0], "a", "one").await.ok() }).await;
    service.leader().await;
    service.replicas[1].put("key", "later").await.expect("a quorum is up");
    assert_eq!(put(&service.replicas[2], "a", "one").await.expect("a quorum is up"), version);
    assert_eq!(service.replicas[0].get("key").await.expect("a quorum is up").as_deref(), Some("later"));
    let reused = put(&service.replicas[1], "a", "two").await.expect_err("the body differs");
    assert_eq!(reused.code(), Code::AlreadyExists);
    assert_eq!(reused.metadata().get("lockstep-failure").expect("the failure is named"), "key_reused");

    // From now on, this release and the previous one refuse each other.
    exports(&service.replicas[1], "lockstep_feature_level 2").await;
    let hello = peers::own_hello(&service, 1).await;
    assert_eq!((hello.protocol_version, hello.supported_level), (2, FeatureLevel::LATEST.get().into()));
    let old = v1::PeerHello { protocol_version: 1, supported_level: 0, ..hello };
    let refused = peers::call(&service.replicas[0], old).await.expect_err("an old release");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    logs(&service.replicas[0], "supports only feature level 1, but the service uses level 2").await;
    service.digests_agree().await;
}
