//! Tests of state divergence. A diverged replica is fenced, reports the key and rebuilds its state. If it diverges
//! again, it stays fenced.

use futures::future::join_all;
use lockstep_wire::{Divergence, StateDoubt, WarningKind};
use tonic::Code;

use crate::admin::metrics;
use crate::service::{Replica, Service, eventually};

async fn faulty_service() -> Service {
    Service::bootstrapped_with(3, |genesis| genesis.machine = "KeyValueWithFaults".to_owned()).await
}

async fn until(service: &Service, index: usize, doubt: StateDoubt) -> Divergence {
    eventually(&format!("{doubt:?}"), || async {
        service.replicas[index].status().await?.divergence.filter(|divergence| divergence.doubt == doubt)
    })
    .await
}

/// Writes, via replica `through`, a key that replica `faulty` executes incorrectly. Returns the key.
async fn inject_fault(service: &Service, through: usize, faulty: usize, how: &str) -> String {
    let slot = service.replicas[faulty].up().await.slot.expect("the replica is a member");
    let key = format!("fault/{how}/{slot}");
    service.replicas[through].put(&key, "value").await.expect("a quorum is up");
    key
}

#[tokio::test]
async fn transient_divergence_is_reported_and_rebuilt() {
    for faulty_leads in [false, true] {
        let mut service = faulty_service().await;
        let leader = service.leader().await;
        let faulty = if faulty_leads { leader } else { (leader + 1) % 3 };
        let before = service.replicas[faulty].up().await;
        service.replicas[leader].put("key", "value").await.expect("a quorum is up");
        let key = inject_fault(&service, leader, faulty, "once").await;
        let divergence = until(&service, faulty, StateDoubt::Over).await;
        assert_eq!((divergence.exact, divergence.key.as_deref()), (true, Some(key.as_bytes())), "{}", divergence.text);
        let after = service.replicas[faulty].up().await;
        assert_eq!((after.replica, after.boot), (before.replica, before.boot));
        let page = metrics(&service.replicas[faulty]).await;
        assert!(page.contains("lockstep_fences_total 1") && page.contains("lockstep_fenced 0"), "{page}");
        eventually("the replica is ready again", || async {
            service.replicas[faulty].status().await?.is_ready().then_some(())
        })
        .await;
        let value = service.replicas[faulty].get(&key).await.expect("a quorum is up");
        assert_eq!(value.as_deref(), Some("value"), "the wrong value is gone");
        let log = service.replicas[faulty].log();
        assert!(log.contains(&format!("block {}", divergence.block)) && log.contains(&key), "{log}");
    }
}

#[tokio::test]
async fn repeated_divergence_stays_fenced_across_restart() {
    let mut service = faulty_service().await;
    let leader = service.leader().await;
    let faulty = (leader + 1) % 3;
    let key = inject_fault(&service, leader, faulty, "always").await;
    let divergence = until(&service, faulty, StateDoubt::FencedAgain).await;
    let named =
        eventually("the key is reported", || async { service.replicas[faulty].status().await?.divergence?.key }).await;
    assert_eq!(named, key.as_bytes());
    let refused = service.replicas[faulty].get(&key).await.expect_err("a fenced replica serves no reads");
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    service.replicas[faulty].put("through", "it").await.expect("a fenced replica forwards writes");
    let status = service.replicas[faulty].up().await;
    assert!(status.not_ready.is_some_and(|reason| reason.contains("not deterministic")));
    let page = metrics(&service.replicas[faulty]).await;
    assert!(page.contains("lockstep_fenced 1") && page.contains("lockstep_ready 0"), "{page}");

    service.replicas[faulty].kill();
    service.replicas[faulty].start();
    let again = until(&service, faulty, StateDoubt::FencedAgain).await;
    assert_eq!(again.block, divergence.block);
    assert!(service.replicas[faulty].is_running());
    assert_eq!(service.replicas[leader].get("through").await.expect("a quorum is up").as_deref(), Some("it"));
}

#[tokio::test]
async fn divergence_without_quorum_resolves_by_rebuilding() {
    let mut service = faulty_service().await;
    let leader = service.leader().await;
    let (faulty, away) = ((leader + 1) % 3, (leader + 2) % 3);
    service.replicas[away].kill();
    let key = inject_fault(&service, leader, faulty, "once").await;
    for index in [leader, faulty] {
        let divergence = until(&service, index, StateDoubt::Over).await;
        assert_eq!(divergence.key.as_deref(), Some(key.as_bytes()), "{}", divergence.text);
    }
    service.replicas[leader].put("key", "value").await.expect("a quorum is up");
    let page = metrics(&service.replicas[faulty]).await;
    assert!(page.contains("lockstep_fences_total 0") && page.contains("lockstep_divergences_total 1"), "{page}");
}

#[tokio::test]
async fn halted_leader_warns_that_nothing_commits() {
    let mut service = faulty_service().await;
    let leader = service.leader().await;
    service.replicas[(leader + 1) % 3].kill();
    inject_fault(&service, leader, leader, "always").await;
    // The other survivor halts too, and may become the leader.
    eventually("a replica warns of the stall", || async {
        let reports = join_all(service.replicas.iter().map(Replica::status_report)).await;
        reports.into_iter().flatten().flat_map(|it| it.warnings).find(|it| it.kind == WarningKind::Progress)
    })
    .await;
}
