//! Tests for the conditions of a service whose replicas are ready but report a problem.

use lockstep_client::{ConnectionsStatus, ReplicaStatus, Warning};
use lockstep_types::ReplicaId;

use super::*;
use crate::conditions::tests::{at, observed};
use crate::conditions::{AVAILABLE, DEGRADED, is_ready, status};
use crate::decide::Decision;
use crate::model::validate::tests::{example, genesis, service};

/// Returns a converged observation in which kv-1 has sent a report after `edit`.
fn reporting(edit: impl FnOnce(&mut StatusReport)) -> Observed {
    let status = ReplicaStatus::unborn(ReplicaId::from_bytes([2; 16]), 1);
    let mut report = StatusReport::new(ReplicaStatus { service: Some(genesis(3).service), ..status }, None);
    edit(&mut report);
    let mut observed = observed(3);
    observed.details.reports.insert(1, report);
    observed
}

/// Returns the Degraded condition as "status reason: message".
fn degraded(service: Service, observed: &Observed) -> String {
    let service = Service { recorded: Some(genesis(3)), ..service };
    let status = status(&service, observed, &Decision::Converged, None, &[], &at(1));
    assert!(is_ready(&status) && !status.unprovisioned);
    let found = status.condition(DEGRADED).expect("a condition");
    format!("{} {}: {}", found.status, found.reason, found.message)
}

fn after(edit: impl FnOnce(&mut StatusReport)) -> String {
    degraded(example(), &reporting(edit))
}

#[track_caller]
fn assert_starts(text: &str, start: &str) {
    assert!(text.starts_with(start), "{text}");
}

#[test]
fn exhausted_resources_degrade_the_service() {
    assert_eq!(after(|_| {}), "False AsExpected: nothing is wrong");
    let low_disk = |report: &mut StatusReport| report.usage.get_or_insert_default().disk_low = true;
    assert_starts(&after(low_disk), "True DiskNearlyFull: the disk of kv-1 is nearly full");
    let limited = |report: &mut StatusReport| {
        let mut connections = ConnectionsStatus::default();
        (connections.open, connections.limit) = (800, 800);
        report.connections = Some(connections);
    };
    assert_starts(&after(limited), "True ConnectionLimitReached: kv-1 reached the limit of 800");
    assert_starts(&after(|it| it.status.snapshots.trouble = Some("no space".into())), "True SnapshotsFailing: kv-1");
    assert_starts(&after(|it| it.timer_failure = Some(Default::default())), "True TimersFailing");
    let both = after(|report| {
        low_disk(report);
        limited(report);
    });
    assert!(both.contains("spec.storage.size; kv-1 reached the limit"), "{both}");
}

#[test]
fn quota_message_does_not_change_with_the_size_of_the_state() {
    let with = |mebibytes: u64| {
        after(|report| {
            let usage = report.usage.get_or_insert_default();
            (usage.state_bytes, usage.quota_bytes) = (mebibytes << 20, Some(100 << 20));
        })
    };
    assert_starts(&with(89), "False AsExpected");
    assert_starts(&with(90), "True QuotaNearlyFull: the state has reached 90% of its quota of 100 MiB");
    assert_eq!(with(90), with(99));
}

#[test]
fn full_etcd_service_is_advised_to_compact() {
    let observed = reporting(|report| {
        let usage = report.usage.get_or_insert_default();
        (usage.state_bytes, usage.quota_bytes) = (95 << 20, Some(100 << 20));
    });
    let text = degraded(service(include_str!("../../../../examples/etcd.yaml")), &observed);
    assert!(text.contains("compact the history") && !text.contains("delete data"), "{text}");
}

#[test]
fn corruption_is_reported_for_an_hour() {
    let found = |seconds| {
        after(|report| {
            let found = report.corruption.get_or_insert_default();
            (found.last, found.last_found) = ("chunk-7 is damaged".into(), Duration::from_secs(seconds));
        })
    };
    assert_starts(&found(1), "False CorruptionRepaired: kv-1 found corrupt data and repairs it by itself: chunk-7");
    assert_starts(&found(3600), "False AsExpected");
}

#[test]
fn memory_limit_must_exceed_the_guest_memory_and_its_stack() {
    let wasm = |pod: &str| service(&format!("{}\n  pod: {pod}\n", crate::features::code::fixtures::yaml("")));
    let limited =
        |memory: &str| degraded(wasm(&format!("{{resources: {{limits: {{memory: {memory}}}}}}}")), &observed(3));
    assert_starts(&limited("128Mi"), "True MemoryLimitTooLow: a replica has 128 MiB of memory, but needs 239 MiB");
    assert_starts(&limited("256Mi"), "False AsExpected");

    let mut defaulted = observed(3);
    let container = serde_json::json!({"name": "replica", "resources": {"limits": {"memory": "100Mi"}}});
    let pod = serde_json::from_value(serde_json::json!({"spec": {"containers": [container]}})).expect("a pod");
    defaulted.details.pods.insert(0, pod);
    assert_starts(&degraded(wasm("{}"), &defaulted), "True MemoryLimitTooLow");
    assert_starts(&degraded(example(), &defaulted), "False AsExpected");
}

#[test]
fn lookalike_pod_is_named() {
    let observed = Observed { lookalikes: [("copy".to_owned(), false)].into(), ..observed(3) };
    assert_starts(&degraded(example(), &observed), "True ForeignPods: pod copy is not a replica");
}

#[test]
fn warnings_degrade_the_service_without_their_figures() {
    let with = |kind| after(|report| report.warnings = vec![Warning::new(kind, false, "17 are left".to_owned())]);
    assert_starts(&with(WarningKind::Inodes), "True ReplicaWarning: kv-1 is running out of inodes; remove");
    assert_starts(&with(WarningKind::Sessions), "False AsExpected");
}

#[test]
fn ready_replicas_that_commit_nothing_are_not_available() {
    let service = Service { recorded: Some(genesis(3)), ..example() };
    let reason = |observed: &Observed| {
        let status = status(&service, observed, &Decision::Converged, None, &[], &at(1));
        status.condition(AVAILABLE).expect("a condition").reason.clone()
    };
    for (kind, of_leader) in [(WarningKind::Progress, "NoProgress"), (WarningKind::DiskStalled, "QuorumReady")] {
        let mut observed = reporting(|it| it.warnings = vec![Warning::new(kind, true, String::new())]);
        let report = observed.details.reports[&1].clone();
        let leader = observed.leader(&genesis(3)).and_then(Place::local).expect("a leader");
        for (offsets, expected) in [(&[1][..], "QuorumReady"), (&[1, 2], "NoProgress"), (&[0], of_leader)] {
            observed.details.reports = offsets.iter().map(|offset| ((leader + offset) % 3, report.clone())).collect();
            assert_eq!(reason(&observed), expected);
        }
    }
}

#[test]
fn level_above_that_of_the_compatible_release_is_reported() {
    let at_level = |release: Option<&str>, level| {
        let observed = reporting(|report| report.machine.get_or_insert_default().feature_level = level);
        degraded(Service { compatible_with: release.map(str::to_owned), ..example() }, &observed)
    };
    let passed = at_level(Some("0.1.3"), FeatureLevel::NEWCOMERS);
    assert_starts(&passed, "True RollbackBarrierPassed: the service is already above feature level 6");
    assert_starts(&at_level(Some("0.1.3"), FeatureLevel::DEADLINES), "False");
    assert_starts(&at_level(Some("0.1.4"), FeatureLevel::NEWCOMERS), "False");
    assert_starts(&at_level(None, FeatureLevel::NEWCOMERS), "False");
}
