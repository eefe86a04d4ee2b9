//! Tests for services that are stopped, or whose pods are rejected or pending.

use super::*;

#[track_caller]
fn assert_no_waiting(diagnosis: &Diagnosis) {
    assert!(diagnosis.findings.iter().all(|finding| !finding.next.starts_with("wait")), "{}", diagnosis.text());
}

fn reasons(diagnosis: &Diagnosis) -> Vec<Reason> {
    diagnosis.findings.iter().map(|finding| finding.reason).collect()
}

/// Returns a service that has no members and no pods.
fn without_pods(conditions: &[Value]) -> ClusterState {
    let mut state = state(&[], conditions);
    state.pods = Some(vec![]);
    state.resource.status.as_mut().expect("a status").members.clear();
    state
}

#[test]
fn rejected_pods_of_a_new_service_name_the_quota() {
    let starting = condition("Progressing", "True", "ReplicasStarting", "waiting for a first response from kv-0");
    let rejected = condition("Degraded", "True", "PodsRejected", "pod kv-0 is rejected: failed quota: team");
    // The event alone is enough until the operator has reported the rejection.
    for (conditions, reason) in
        [(vec![starting.clone(), rejected], Reason::PodRejected), (vec![starting], Reason::PodMissing)]
    {
        let mut state = without_pods(&conditions);
        state.events.push(warning("StatefulSet", "kv", "FailedCreate", "failed quota: team"));
        let diagnosis = on_cluster(&state, &[]);
        assert_eq!(reasons(&diagnosis), [Reason::NoAnswer, reason, Reason::Progressing]);
        assert!(diagnosis.findings[1].message.contains("failed quota: team"), "{}", diagnosis.text());
        assert_no_waiting(&diagnosis);
    }
}

#[test]
fn no_advice_to_wait_beside_advice_to_act() {
    let failed = "failed to apply StatefulSet kv: must be less than or equal to memory limit";
    let conditions = ["Degraded", "Progressing"].map(|type_| condition(type_, "True", "ActionFailed", failed));
    assert_eq!(reasons(&on_cluster(&state(&[], &conditions), &healthy())), [Reason::ActionFailed]);

    let refused = [condition("Degraded", "True", "NothingToAdopt", "no volume holds it")];
    let empty = [1, 2, 3].map(|slot| with(slot, |status| (status.service, status.membership) = (None, None)));
    let diagnosis = on_cluster(&state(&[], &refused), &empty);
    assert!(reasons(&diagnosis).starts_with(&[Reason::NoGenesis, Reason::Refused]), "{}", diagnosis.text());
    assert_no_waiting(&diagnosis);
}

#[test]
fn wait_that_needs_the_user_is_not_said_to_need_no_action() {
    let advice = |reason, message| {
        let diagnosis = on_cluster(&state(&[], &[condition("Progressing", "True", reason, message)]), &healthy());
        first(&diagnosis, Severity::Note, Reason::Progressing).next.clone()
    };
    for (reason, message) in [
        ("WaitingForSites", "the sites ask for 6 voters together; set spec.site.leaving at the site that hands over"),
        ("WaitingForSites", "waiting until site b shows at b0 that it has no data"),
        ("SiteLeft", "this site has left; delete its resource"),
        ("EvictionHeldBack", "a disruption budget blocks the eviction of kv-1"),
        ("GrowingVolumes", "waiting until the storage has grown data-kv-0"),
        ("Rolling", "waiting until kv-2 (if the node will not return, set spec.storage.replaceAfter) is ready"),
    ] {
        assert!(advice(reason, message).starts_with("follow the message"), "{reason}: {message}");
    }
    assert_eq!(advice("Rolling", "waiting until kv-2 is ready"), "wait; no action is needed");
}

#[test]
fn pod_that_waits_for_its_claim_is_not_blamed_on_the_nodes() {
    let unscheduled = json!({"conditions": [{"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}]});
    let mut state = state(&[pod("kv-2", unscheduled)], &[]);
    let claim = json!({"metadata": {"name": "data-kv-2"}, "status": {"phase": "Pending"}});
    state.claims = Some(vec![serde_json::from_value(claim).expect("a claim")]);
    // Kubernetes does not warn of a provisioner that is missing.
    let mut waits =
        warning("PersistentVolumeClaim", "data-kv-2", "ExternalProvisioning", "waiting for example.com/csi");
    waits.type_ = Some("Normal".to_owned());
    state.events.push(waits);
    let diagnosis = on_cluster(&state, &[replica(1), replica(2), unreachable(3)]);
    assert!(first(&diagnosis, Severity::Wrong, Reason::ClaimPending).message.contains("example.com/csi"));
    assert!(!diagnosis.text().contains("provide a node"), "{}", diagnosis.text());
}

#[test]
fn volume_that_cannot_be_mounted_is_reported() {
    let mut creating = waiting("kv-2", "ContainerCreating", "");
    creating["status"]["phase"] = json!("Pending");
    let mut state = state(&[creating], &[]);
    state.events.push(warning("Pod", "kv-2", "FailedAttachVolume", "Multi-Attach error"));
    let diagnosis = on_cluster(&state, &[replica(1), replica(2), unreachable(3)]);
    assert!(first(&diagnosis, Severity::Wrong, Reason::ContainerNotCreated).message.contains("Multi-Attach error"));
}

#[test]
fn operators_own_warning_is_shown_beside_problems_of_the_replicas() {
    let state = state(&[], &[condition("Degraded", "True", "ForeignPods", "pod copy is not a replica")]);
    let diagnosis = on_cluster(&state, &[replica(1), replica(2), unreachable(3)]);
    assert_eq!(reasons(&diagnosis), [Reason::ReplicaSilent, Reason::Warned]);
}

#[test]
fn stopped_service_has_one_finding_that_says_how_to_start_it() {
    let mut state = state(&[], &[condition("Available", "False", "Stopped", "the service is stopped")]);
    (state.resource.spec.replicas, state.pods) = (0, Some(vec![]));
    let diagnosis = on_cluster(&state, &[unreachable(1), unreachable(2), unreachable(3)]);
    assert_eq!(reasons(&diagnosis), [Reason::Stopped]);
    assert_eq!(commands(&diagnosis), ["kubectl scale replicatedservice kv -n apps --replicas=3"]);
}

#[test]
fn failed_backup_is_a_problem_but_waiting_for_the_first_is_not() {
    let with = |reason| on_cluster(&state(&[], &[condition("BackedUp", "False", reason, "why")]), &healthy());
    assert_eq!((reasons(&with("BackupFailed")), reasons(&with("NoBackup"))), (vec![Reason::Warned], vec![]));
}

#[test]
fn stale_archive_is_named_with_the_archivers_log() {
    let stale = condition("BackedUp", "False", "ArchiveStale", "the archive is stale");
    let diagnosis = on_cluster(&state(&[], &[stale]), &healthy());
    assert_eq!(first(&diagnosis, Severity::Wrong, Reason::Warned).message, "the archive is stale");
    assert_eq!(commands(&diagnosis), ["kubectl logs -n apps deployment/kv-archiver"]);
}

#[test]
fn poor_placement_is_a_note() {
    let spread = condition("Spread", "False", "VotersShareZone", "zone a holds two voters");
    let leader = condition("LeaderInPreferredZone", "False", "WaitingToMoveLeader", "soon");
    let diagnosis = on_cluster(&state(&[], &[spread, leader]), &healthy());
    assert_eq!(reasons(&diagnosis), [Reason::Warned]);
    assert_eq!(first(&diagnosis, Severity::Note, Reason::Warned).message, "zone a holds two voters");
}

#[test]
fn missing_link_and_unusable_destination_are_each_reported_once() {
    let link = "b/kv-0 is not connected to c/kv-0 at c.example:7401";
    let secret = "the messages to pay wait";
    let state = without_pods(&[
        condition("Degraded", "True", "ReplicasNotConnected", link),
        condition("SitesConnected", "False", "ReplicasNotConnected", link),
        condition("Delivering", "False", "DestinationSecretUnusable", secret),
    ]);
    let text = on_cluster(&state, &[]).text();
    assert_eq!([link, secret].map(|message| text.matches(message).count()), [1, 1], "{text}");
}

#[test]
fn stopped_site_is_started_with_its_own_replicas_only() {
    let mut state = state(&[], &[]);
    state.pods = Some(vec![]);
    state.resource.spec.replicas = 0;
    let site = json!({"name": "a", "sites": [{"name": "a", "addresses": ["a.example"]}]});
    state.resource.spec.site = Some(serde_json::from_value(site).expect("a site"));
    let members = &mut state.resource.status.as_mut().expect("a status").members;
    members[1].pod = Some("b/kv-0".to_owned());
    members[2].pod = Some("c/kv-0".to_owned());
    assert_eq!(commands(&on_cluster(&state, &[])), ["kubectl scale replicatedservice kv -n apps --replicas=1"]);
}

#[test]
fn worker_at_another_site_is_no_finding() {
    let elsewhere = condition("Delivering", "Unknown", "DeliveredElsewhere", "site a runs the worker");
    assert_eq!(reasons(&on_cluster(&state(&[], &[elsewhere]), &healthy())), []);
}

#[test]
fn hold_is_named_beside_the_problem_of_a_held_pod() {
    let held = "waiting until kv-0 (cannot pull image a; remove spec.upgrade.canaryReplicas) is ready";
    let state =
        state(&[waiting("kv-0", "ErrImagePull", "")], &[condition("Degraded", "True", "ReplicasNotReady", held)]);
    let text = on_cluster(&state, &[unreachable(1), replica(2), replica(3)]).text();
    assert!(text.contains("cannot be pulled") && text.contains(held), "{text}");
}
