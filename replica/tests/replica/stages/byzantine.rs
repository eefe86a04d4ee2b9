//! The signed API, its health check and the Rust library against a Byzantine replica in each stage of its life.

use lockstep_client::{Client, ClientOptions, Credentials};
use lockstep_proof::Request;
use lockstep_types::Change;
use lockstep_wire::v1::submit_response::Hint;
use tonic_health::pb::health_check_response::ServingStatus;

use super::VERDICT_TIMEOUT;
use super::life::Stage;
use crate::admin::health;
use crate::service::{Replica, eventually};
use crate::signing::{self, SigningClient, admin_key};

/// The answer to a frame in each stage. A replica without peers keeps a frame until its deadline. No client waits for
/// that, because a faulty replica may be silent too.
const ANSWERS: [(Stage, Result<(), Hint>); 10] = [
    (Stage::Empty, Err(Hint::Unavailable)),
    (Stage::Joining, Err(Hint::Deadline)),
    (Stage::Standby, Ok(())),
    (Stage::Loading, Err(Hint::Unavailable)),
    (Stage::RestartedAlone, Err(Hint::Deadline)),
    (Stage::CutOff, Err(Hint::Deadline)),
    (Stage::ShuttingDown, Ok(())),
    (Stage::Removed, Err(Hint::Unavailable)),
    (Stage::RemovedWhileAway, Err(Hint::Unavailable)),
    (Stage::Foreign, Err(Hint::WrongService)),
];

#[tokio::test]
#[ignore = "slow: tests/run units-long"]
async fn long_case_clients_move_on_in_each_stage() {
    for (stage, answer) in ANSWERS {
        eprintln!("stage {stage:?}");
        check(stage, answer).await;
    }
}

async fn check(stage: Stage, expected: Result<(), Hint>) {
    let mut service = signing::bootstrapped(|_| {}).await;
    let (admin, leader) = (SigningClient::of(&service), service.leader().await);
    let follower = (leader + 2) % 4;
    if matches!(stage, Stage::Removed | Stage::RemovedWhileAway) {
        // Four voters must remain.
        let index = Stage::Standby.enter(&mut service, Some(&admin), leader, follower).await;
        let slot = service.replicas[index].up().await.slot.expect("a member");
        crate::byzantine::change(&admin, &service.replicas[leader], Change::Promote { slot }).await;
    }
    let subject = stage.enter(&mut service, Some(&admin), leader, follower).await;
    let replica = &service.replicas[subject];

    if expected.is_ok() {
        admin.put(replica, "key", "value").await;
    } else {
        let frame = admin.sign(&admin_key(), &Request::MachineStatus).as_bytes().clone();
        let answer = admin.submit(replica, &[frame]).await.expect("the stream stays open").remove(0);
        assert_eq!(answer.map(drop), expected, "a frame on a replica that is {stage:?}");
    }
    let fails = async || (health(replica, "lockstep.v1.Byzantine").await == ServingStatus::NotServing).then_some(());
    eventually("the health check fails", fails).await;

    let others = service.replicas.iter().filter(|other| other.ip != replica.ip);
    let options = ClientOptions::new([replica].into_iter().chain(others).map(Replica::client_address));
    let credentials = Credentials::new(admin.genesis.clone(), admin_key());
    let client = Client::connect_signed(options.with_timeout(VERDICT_TIMEOUT), credentials).expect("valid addresses");
    client.kv().put("library", "new").await.expect("a write");
    assert_eq!(client.kv().get("library").await.expect("a read").expect("the key").value, "new");
}
