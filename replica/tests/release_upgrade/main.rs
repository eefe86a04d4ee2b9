//! Rolls services from the earlier releases to this one under load.
//!
//! The tests need those releases' executables, so `cargo test` does not include them. The script `run` beside this file
//! builds the executables and runs the tests.

#[allow(dead_code, reason = "the other test binary uses the rest of the helpers")]
#[path = "../replica/certificates.rs"]
mod certificates;
mod fault_models;
mod large_states;
#[allow(dead_code, reason = "the other test binary uses the rest of the harness")]
#[path = "../replica/service.rs"]
mod service;

use std::cell::Cell;
use std::path::{Path, PathBuf};

use lockstep_client::{Client, ClientOptions};
use lockstep_types::FeatureLevel;
use lockstep_wire::v1;
use rustix::process::Signal;
use tonic::{Code, Status};

use service::{Replica, Service, TIMEOUT, TOKEN, eventually, with_key, with_token};

/// The number of writes that must succeed after each step.
const WRITES_PER_STEP: u64 = 50;

fn released(version: &str) -> PathBuf {
    std::env::var_os(format!("REPLICA_{version}")).expect("run replica/tests/release_upgrade/run").into()
}

/// Writes keys while `upgrade` runs, and then reads them all. `upgrade` gets the number of writes so far.
async fn under_load(client: &Client, upgrade: impl AsyncFnOnce(&Cell<u64>)) {
    let (written, done) = (Cell::new(0), Cell::new(false));
    let load = async {
        while !done.get() {
            let number = written.get().to_string();
            client.kv().put(number.clone(), number).await.expect("the upgrade fails no write");
            written.set(written.get() + 1);
        }
    };
    let upgrade = async {
        upgrade(&written).await;
        done.set(true);
    };
    tokio::join!(load, upgrade);
    for number in (0..written.get()).map(|number| number.to_string()) {
        let found = client.kv().get(number.clone()).await.expect("a quorum is up");
        assert_eq!(found.map(|found| found.value), Some(number.into()));
    }
}

/// Checks that an earlier release refuses a replica's data with this message, and leaves it intact.
async fn check_refusal(service: &mut Service, index: usize, old: PathBuf, message: &str) {
    let replica = &mut service.replicas[index];
    replica.kill();
    let (logged, new) = (replica.log().len(), std::mem::replace(&mut replica.program, old));
    replica.start();
    assert_eq!(replica.exited().await.code(), Some(1));
    let log = replica.log().split_off(logged);
    assert!(log.lines().last().is_some_and(|line| line.contains(message)), "{log}");
    replica.program = new;
    replica.start();
    service.leader().await;
    service.digests_agree().await;
}

async fn keyed_put(replica: &Replica) -> Result<u64, Status> {
    let put = v1::PutRequest { key: "keyed".into(), value: "value".into() };
    replica.kv().put(with_key(put, "the-key")).await.map(|response| response.into_inner().version)
}

/// Restarts a replica with another executable, and waits until all replicas are ready.
async fn restart(service: &mut Service, index: usize, program: &Path) {
    let replica = &mut service.replicas[index];
    replica.signal(Signal::TERM);
    assert!(replica.exited().await.success());
    replica.program = program.to_owned();
    replica.start();
    service.leader().await;
}

async fn makes_progress(written: &Cell<u64>) {
    let target = written.get() + WRITES_PER_STEP;
    eventually("more writes succeed", || async { (written.get() >= target).then_some(()) }).await;
}

/// Makes this replica the leader.
async fn lead(service: &mut Service, index: usize) {
    let target = service.replicas[index].up().await.replica.as_bytes().to_vec();
    let leader = service.leader().await;
    let request = with_token(v1::HandOverRequest { target: target.into() }, TOKEN);
    service.replicas[leader].admin().hand_over(request).await.expect("the voter takes over");
    assert_eq!(service.leader().await, index);
}

async fn roll_forward(service: &mut Service, (old, new): (&Path, &Path), written: &Cell<u64>) {
    makes_progress(written).await;
    for index in 0..2 {
        restart(service, index, new).await;
        // Both releases lead the mixed service. Neither may accept a key while replica 2 is old.
        for leader in [2, index] {
            lead(service, leader).await;
            let refused = keyed_put(&service.replicas[index]).await.expect_err("a member is old");
            assert!(refused.code() == Code::FailedPrecondition && refused.message().contains("older"), "{refused}");
            makes_progress(written).await;
        }
    }
    // Until a key has been used, a replica can go back.
    for program in [new, old, new] {
        restart(service, 2, program).await;
        makes_progress(written).await;
    }
    assert_eq!(service.replicas[2].get("keyed").await.expect("a quorum is up"), None);
    let version = keyed_put(&service.replicas[0]).await.expect("every member supports keys");
    makes_progress(written).await;
    for replica in &service.replicas {
        assert_eq!(keyed_put(replica).await.expect("a quorum is up"), version);
    }
}

#[tokio::test]
async fn replicas_with_optional_tls_work_with_the_previous_release() {
    let old = released("0_1_0");
    let mut service = Service::stopped(3);
    certificates::Ca::new().equip(&mut service.replicas[0]);
    service.replicas[0].option("--tls-peers=optional");
    service.replicas[0].option("--tls-clients=optional");
    service.replicas[0].credentials = None;
    service.replicas[1..].iter_mut().for_each(|replica| replica.program.clone_from(&old));
    service.replicas.iter_mut().for_each(Replica::start);
    service.bootstrap().await;
    for leader in [0, 1] {
        lead(&mut service, leader).await;
        service.replicas[1 - leader].put("key", "value").await.expect("the follower forwards the write");
    }
    service.digests_agree().await;
}

#[tokio::test]
async fn service_rolls_forward_under_load() {
    let old = released("0_1_0");
    let mut service = Service::stopped(3);
    let new = service.replicas[0].program.clone();
    for replica in &mut service.replicas {
        replica.program.clone_from(&old);
        replica.start();
    }
    service.bootstrap().await;
    service.leader().await;
    assert_eq!(service.replicas[0].status_report().await.expect("a status").machine, None, "the release is old");

    let options = ClientOptions::new(service.replicas.iter().map(Replica::client_address)).with_timeout(TIMEOUT);
    let client = Client::connect(options).expect("valid addresses");
    under_load(&client, async |written| roll_forward(&mut service, (&old, &new), written).await).await;
    service.digests_agree().await;
    let replica = &mut service.replicas[2];
    let report = eventually("the new level is in a snapshot", || async {
        replica.status_report().await.filter(|report| report.status.snapshots.newest.is_some())
    })
    .await;
    assert_eq!(report.machine.map(|machine| machine.feature_level), Some(FeatureLevel::MACHINES));

    check_refusal(&mut service, 2, old, "has format version 2").await;
}
