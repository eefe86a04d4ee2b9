//! Every API and the Rust library against a replica in each stage of its life, while the other replicas serve.
//!
//! `tests/libraries/test_stages.py` does the same for the other libraries and the CLI, and adds proxies and a replica
//! that compiles code.

mod byzantine;
mod life;
mod probes;

use std::time::Duration;

use futures::future::{join, join_all};
use lockstep_client::{Client, ClientOptions, WatchOptions};
use lockstep_types::Genesis;
use lockstep_types::kv::KvRequest;
use tokio::time::timeout;

use self::life::Stage;
use self::probes::{Need, Verdict};
use crate::service::{Replica, Service, TIMEOUT};

/// The time for a verdict. It is shorter than every deadline, so a call that waits for its deadline fails the test.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(9);
const KEY_VALUE: &str = "KeyValueWithFaults";

/// Declares a test for each stage, with the needs that a replica in that stage can meet. It must refuse all others.
macro_rules! stages {
    ($($name:ident: $stage:ident meets [$($need:ident),*];)*) => {$(
        #[tokio::test]
        async fn $name() {
            let (stage, met) = (Stage::$stage, &[$(Need::$need),*]);
            join(check(stage, KEY_VALUE, met), check(stage, Genesis::ETCD, met)).await;
        }
    )*};
}

stages! {
    empty: Empty meets [];
    joining: Joining meets [];
    standby: Standby meets [Leader, CurrentState, AnyState];
    restarted_alone: RestartedAlone meets [];
    cut_off: CutOff meets [AnyState];
    fenced: Fenced meets [Leader];
    shutting_down: ShuttingDown meets [Leader, CurrentState, AnyState];
    removed: Removed meets [];
    removed_while_away: RemovedWhileAway meets [];
    retired: Retired meets [];
    of_another_service: Foreign meets [];
}

#[tokio::test]
#[ignore = "slow: tests/run units-long"]
async fn long_case_loading() {
    join(check(Stage::Loading, KEY_VALUE, &[]), check(Stage::Loading, Genesis::ETCD, &[])).await;
}

async fn check(stage: Stage, machine: &str, met: &[Need]) {
    let is_etcd = machine == Genesis::ETCD;
    // Only the key-value store can be made to diverge, and etcd's clients cannot name their service.
    if is_etcd && matches!(stage, Stage::Fenced | Stage::Foreign) {
        return;
    }
    let mut service = Service::bootstrapped_with(3, |genesis| genesis.machine = machine.to_owned()).await;
    let leader = service.leader().await;
    let follower = (leader + 1) % 3;
    let streams = probes::open_streams(&service.replicas[follower], is_etcd).await;
    let subject = stage.enter(&mut service, None, leader, follower).await;
    let (replica, id) = (&service.replicas[subject], service.genesis.as_ref().expect("a genesis").service);

    let calls = if is_etcd { probes::etcd(replica) } else { probes::lockstep(replica, id) };
    join_all(calls.into_iter().map(async |(name, need, call)| {
        let expected = if met.contains(&need) { Verdict::Served } else { Verdict::Refused };
        assert_eq!(timeout(VERDICT_TIMEOUT, call).await, Ok(expected), "{name} on a replica that is {stage:?}");
    }))
    .await;
    if subject == follower && !met.contains(&Need::CurrentState) {
        for (name, end) in streams {
            assert!(timeout(TIMEOUT, end).await.is_ok(), "{name} stays open on a replica that is {stage:?}");
        }
    }
    if !is_etcd {
        library_moves_on(replica, &service.replicas[leader], &service.replicas[(leader + 2) % 3]).await;
    }
}

async fn library_moves_on(subject: &Replica, first: &Replica, second: &Replica) {
    let options = ClientOptions::new([subject, first, second].map(Replica::client_address));
    let client = Client::connect(options.with_timeout(VERDICT_TIMEOUT)).expect("valid addresses");
    let (machine, get) = (client.machine(), KvRequest::Get { key: "library".into() }.encode());
    client.kv().put("library", "new").await.expect("a write");
    assert_eq!(first.get("library").await.expect("a quorum is up").as_deref(), Some("new"));
    assert_eq!(client.kv().get("library").await.expect("a read").expect("the key").value, "new");
    machine.watch(WatchOptions::default().after(0)).await.expect("a watch");
    machine.query(get).await.expect("a query");
}
