//! Tests for reconciles in which the API server rejects pods, or pods and claims are pending.

use lockstep_api::reason::Reason;

use super::*;
use crate::decide::Removal;

const PODS: &str = "/api/v1/namespaces/apps/pods";
const CLAIMS: &str = "/api/v1/namespaces/apps/persistentvolumeclaims";
const NO_LIMITS: &str = "pods \"kv-0\" is forbidden: failed quota: team: must specify limits.cpu for: replica";

fn forbidden(message: &str) -> Reply {
    Reply::Failure(403, "Forbidden", message.to_owned())
}

fn list(items: &[Value]) -> Reply {
    Reply::Ok(json!({"metadata": {}, "items": items}))
}

/// Serves a service whose StatefulSet is up to date. `other` overrides the reply to "METHOD path".
fn cluster(other: impl Fn(&str) -> Option<Reply> + Clone + Send + 'static) -> FakeApi {
    let mut store = built_service();
    let set = store.get_mut(STATEFUL_SET).expect("the StatefulSet");
    (set["metadata"]["uid"], set["status"]) = (json!("set"), json!({"updateRevision": "new", "observedGeneration": 1}));
    FakeApi::new(move |method: &str, path: &str| {
        let bare = path.split('?').next().unwrap_or_default();
        let stored = store.get(bare.trim_end_matches("/status")).cloned();
        other(&format!("{method} {path}")).unwrap_or_else(|| match method {
            "GET" if [PODS, CLAIMS].contains(&bare) || bare.ends_with("/events") => list(&[]),
            "GET" => stored.map_or(Reply::NotFound, Reply::Ok),
            _ => Reply::Ok(stored.unwrap_or_else(|| json!({"metadata": {}}))),
        })
    })
}

fn replying(start: String, reply: Reply) -> FakeApi {
    cluster(move |line: &str| line.starts_with(&start).then(|| reply.clone()))
}

/// Reconciles as if the pods had been missing for 20 seconds, and returns the status.
async fn status_after_grace(api: &FakeApi) -> Value {
    let mut state = ServiceState::default();
    state.record_missing(true, Instant::now() - Duration::from_secs(20));
    run(api, &mut state).await.expect("the reconcile succeeds");
    writes(api).into_iter().find(|(path, _)| path.ends_with("/status")).expect("a status").1["status"].clone()
}

fn degraded(status: &Value) -> String {
    let conditions = status["conditions"].as_array().expect("conditions");
    let found = conditions.iter().find(|condition| condition["type"] == "Degraded").expect("a condition");
    ["status", "reason", "message"].map(|field| found[field].as_str().unwrap_or_default()).join(" ")
}

#[tokio::test]
async fn rejected_pod_or_claim_is_reported_with_its_remedy() {
    let too_large = "persistentvolumeclaims \"data-kv-0\" is forbidden: exceeded quota: team, requested: 1Ti";
    let webhook = "Internal error occurred: failed calling webhook \"policy\"";
    for (path, reply, expected) in [
        (PODS, forbidden(NO_LIMITS), format!("{NO_LIMITS}; set spec.pod.resources to fit the ResourceQuota")),
        (CLAIMS, forbidden(too_large), format!("{too_large}; set spec.storage to fit the ResourceQuota")),
        (PODS, Reply::Failure(422, "Invalid", "ids\nare assigned".into()), "ids are assigned; change the".to_owned()),
        (PODS, Reply::Failure(500, "InternalError", webhook.into()), format!("{webhook}; repair that")),
    ] {
        let api = replying(format!("POST {path}?"), reply);
        let status = status_after_grace(&api).await;
        let found = degraded(&status);
        assert!(found.starts_with("True PodsRejected ") && found.contains(&expected), "{found}");
        assert_eq!(status["unprovisioned"], true);
        let mut created = api.requests().into_iter().filter(|(line, _)| line.starts_with("POST /api/"));
        assert!(created.all(|(line, _)| line.contains("dryRun=All")));
    }
}

#[tokio::test]
async fn stateful_set_event_is_quoted_if_the_dry_run_is_not_permitted() {
    let api = cluster(|line: &str| match line {
        _ if line.starts_with("POST /api/") => Some(forbidden("User \"operator\" cannot create resource \"pods\"")),
        _ if line.ends_with("involvedObject.uid%3Dset") => {
            Some(list(&[json!({"metadata": {}, "involvedObject": {}, "type": "Warning", "message": NO_LIMITS})]))
        }
        _ => None,
    });
    let found = degraded(&status_after_grace(&api).await);
    assert!(found.starts_with("True PodsRejected ") && found.contains(NO_LIMITS), "{found}");
}

#[tokio::test]
async fn missing_pod_is_retried_once_it_would_be_admitted() {
    let api = cluster(|_: &str| None);
    run(&api, &mut ServiceState::default()).await.expect("the reconcile succeeds");
    assert_eq!(writes(&api).len(), 1, "only the status is written within the grace period");
    assert!(degraded(&status_after_grace(&api).await).starts_with("False"));
    let (path, body) = writes(&api).pop().expect("a write");
    assert!(path == STATEFUL_SET && body["metadata"]["annotations"]["lockstep.dev/retried-at"].is_string(), "{body}");
}

#[tokio::test]
async fn pending_pod_is_reported_with_its_cause() {
    let message = "0/3 nodes are available: 3 Insufficient cpu.";
    let unscheduled = json!({"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": message});
    let unscheduled = json!({"phase": "Pending", "conditions": [unscheduled]});
    let killed = json!({"phase": "Running", "containerStatuses": [{
        "name": "replica", "restartCount": 2, "state": {"terminated": {"exitCode": 137, "reason": "OOMKilled"}},
    }]});
    for (status, (about, type_, reason), expected) in [
        (unscheduled.clone(), ("claim", "Normal", "WaitForFirstConsumer"), "3 Insufficient cpu; provide a node"),
        (
            unscheduled.clone(),
            ("claim", "Warning", "ProvisioningFailed"),
            "has no volume: the event; correct spec.storage",
        ),
        (unscheduled, ("claim", "Normal", "ExternalProvisioning"), "has no volume: the event"),
        (json!({"phase": "Pending"}), ("pod", "Warning", "FailedMount"), "kv-0: the pod does not start: the event"),
        (killed, ("none", "", ""), "kv-0: container replica exceeds its memory limit"),
    ] {
        let owner = json!({"kind": "StatefulSet", "name": "kv", "uid": "set", "controller": true});
        let pod = json!({"status": status, "metadata": {
            "name": "kv-0", "uid": "pod", "ownerReferences": [owner], "creationTimestamp": "2020-01-01T00:00:00Z",
            "labels": {"controller-revision-hash": "new"},
        }});
        let claim = json!({"metadata": {"name": "data-kv-0", "uid": "claim"}, "status": {"phase": "Pending"}});
        let event =
            json!({"metadata": {}, "involvedObject": {}, "type": type_, "reason": reason, "message": "the event"});
        let api = cluster(move |line: &str| match line {
            _ if line.starts_with(&format!("GET {PODS}?")) => Some(list(std::slice::from_ref(&pod))),
            _ if line.starts_with(&format!("GET {CLAIMS}?")) => Some(list(std::slice::from_ref(&claim))),
            _ if line.ends_with(&format!("uid%3D{about}")) => Some(list(std::slice::from_ref(&event))),
            _ => None,
        });
        let found = degraded(&status_after_grace(&api).await);
        assert!(found.starts_with("True PodsStuck ") && found.contains(expected), "{found}");
    }
}

#[test]
fn wait_for_kubernetes_becomes_a_problem() {
    let stalled = |wait: &Wait, seconds| obstacles::stalled(&example(), wait, Duration::from_secs(seconds));
    assert_eq!((stalled(&Wait::Kubernetes, 299), stalled(&Wait::RolloutLimit, 9999)), (None, None));
    assert_eq!(stalled(&Wait::EvictionBlocked(2), 300).map(|problem| problem.reason), Some(Reason::Stalled));
}

#[tokio::test]
async fn healthy_pod_is_kept_if_its_replacement_would_be_rejected() {
    let (service, resource) = (example(), resource(include_str!("../../../../../examples/kv.yaml")));
    let mut observed = crate::conditions::tests::observed(3);
    observed.objects = build::tests::objects(&service).into_iter().map(|object| (object.key(), object)).collect();
    observed.details.pods.insert(2, Default::default());
    let full = "exceeded quota: team, requested: pods=1, used: pods=3, limited: pods=3";
    for (reply, is_evicted) in [
        (forbidden(NO_LIMITS), false),
        (Reply::Failure(409, "AlreadyExists", r#"pods "webhook-2" already exists"#.into()), true),
        (forbidden(full), true),
    ] {
        let api = replying(format!("POST {PODS}?"), reply);
        let (context, mut state) = (api.context(), ServiceState::default());
        let evict = Action::ReplacePod { ordinal: 2, uid: "uid-2".into(), by: Removal::Eviction, why: "outdated" };
        let executor = Executor { context: &context, service: &service, observed: &observed };
        let result = executor.apply(&evict, &[], &mut state).await;
        conclude(&executor, "uid", &resource, evict.clone(), result, &mut state).await.expect("no error");

        let requests = api.requests();
        assert_eq!(requests[0].1["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"], "data-kv-2");
        assert_eq!(requests.iter().any(|(line, _)| line.contains("/eviction")), is_evicted);
        let visible = Decision::Act(evict).visible(&state.history(&observed, false, Instant::now()));
        let found = degraded(&json!(conditions::status(&service, &observed, &visible, None, &[], &report::now())));
        assert_eq!(found.starts_with("True PodsRejected pod kv-2 is kept"), !is_evicted, "{found}");
    }
}
