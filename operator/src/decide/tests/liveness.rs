//! Tests for replicas that are not ready or do not respond.
//!
//! Neither one missed response nor a partition between the operator and a replica may cause a pod to be deleted.

use std::time::{Duration, Instant};

use super::*;
use crate::state::failure_detector::FailureDetector;

#[test]
fn contact_with_the_leader_resets_the_failure_detector() {
    let service = with_genesis(example());
    let mut cluster = cluster(&service, &[(Leader, N), (Ready, N), (Missed, N)]);
    let (start, mut detector) = (Instant::now(), FailureDetector::default());
    let mut reconcile = |second: u64, connected_peers: &[usize]| -> Vec<String> {
        let leader = cluster.pods.get_mut(&0).and_then(|pod| pod.replica.as_mut()).expect("a replica");
        leader.connected_peers = connected_peers.iter().map(|ordinal| id(*ordinal)).collect();
        let now = start + Duration::from_secs(second);
        detector.record(unreachable_pods(&service, &cluster), now);
        detector.down(now).into_iter().collect()
    };
    let none: Vec<String> = vec![];
    assert_eq!(
        (reconcile(0, &[1]), reconcile(2, &[1]), reconcile(4, &[1])),
        (none.clone(), none.clone(), none.clone())
    );
    assert_eq!((reconcile(6, &[1]), reconcile(8, &[1])), (vec!["uid-2".to_owned()], vec!["uid-2".to_owned()]));
    assert_eq!(reconcile(10, &[1, 2]), none);
    assert_eq!(reconcile(16, &[1]), none, "the count has restarted");
}

#[test]
fn outdated_pod_that_missed_one_answer_is_not_replaced() {
    let service = with_genesis(example());
    table(
        &service,
        &[
            (&[(Leader, N), (Ready, N), (Missed, O)], "wait Rolling"),
            (&[(Leader, N), (Ready, N), (Down, O)], "delete 2"),
            (&[(Missed, O), (Ready, N), (Ready, N)], "wait Rolling"),
        ],
    );
    table(&example(), &[(&[(Fresh, N), (Fresh, N), (Missed, O)], "wait ReplicasStarting")]);
    let mut stuck = cluster(&service, &[(Leader, N), (Ready, N), (Stuck, O)]);
    assert_eq!(summary(&run(&service, &stuck)), "delete 2");
    stuck.set_down(2, false);
    assert_eq!(summary(&run(&service, &stuck)), "wait Rolling");
}

#[test]
fn outdated_pod_connected_to_the_leader_is_not_replaced() {
    let service = with_genesis(example());
    let mut cluster = cluster(&service, &[(Leader, N), (Ready, N), (Down, O)]);
    cluster.pods.get_mut(&0).and_then(|pod| pod.replica.as_mut()).expect("a replica").connected_peers = [id(2)].into();
    let Decision::Wait(wait) = run(&service, &cluster) else { panic!("a wait") };
    assert_eq!(
        wait.describe(&service),
        "replacing pods one by one; waiting until kv-2 (unreachable from the operator, but connected to the \
         leader) is ready"
    );
    cluster.pods.get_mut(&0).and_then(|pod| pod.replica.as_mut()).expect("a replica").connected_peers = [id(1)].into();
    assert_eq!(summary(&run(&service, &cluster)), "delete 2");
}

#[test]
fn not_ready_reason_is_described_from_its_code() {
    let service = with_genesis(example());
    let message = |code| {
        let mut cluster = cluster(&service, &[(Leader, N), (Ready, N), (NotReady, N)]);
        cluster.pods.get_mut(&2).and_then(|pod| pod.replica.as_mut()).expect("a replica").not_ready = Some(code);
        let Decision::Wait(wait) = run(&service, &cluster) else { panic!("a wait") };
        wait.describe(&service)
    };
    assert_eq!(message(NotReadyCode::Lagging), "waiting until kv-2 (lags behind the leader) is ready");
    assert_eq!(
        message(NotReadyCode::Unknown),
        "waiting until kv-2 (is not ready, see `kubectl lockstep status`) is ready"
    );
}
