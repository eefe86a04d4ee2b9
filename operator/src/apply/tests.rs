//! Tests for the requests that actions send to the API server.

use serde_json::json;

use super::*;
use crate::cluster::fake_api::{FakeApi, Reply};
use crate::decide::Decision;
use crate::model::stranded::Cause;
use crate::model::validate::tests::example;

#[test]
fn eviction_has_a_uid_precondition() {
    let body = serde_json::to_value(eviction("kv-2", "uid-2")).expect("JSON");
    assert_eq!((&body["apiVersion"], &body["kind"]), (&json!("policy/v1"), &json!("Eviction")));
    assert_eq!(body["metadata"]["name"], "kv-2");
    assert_eq!(body["deleteOptions"]["preconditions"], json!({"uid": "uid-2"}));
}

#[test]
fn intent_carries_the_resource_version_and_the_pod() {
    let body = intent(Some("7".into()), "uid-2");
    assert_eq!(body, json!({"metadata": {"resourceVersion": "7", "annotations": {"lockstep.dev/replacing": "uid-2"}}}));
}

#[test]
fn different_uid_is_a_conflict() {
    let meta = |uid: &str| ObjectMeta { uid: Some(uid.into()), ..Default::default() };
    assert!(verify_uid("pod kv-2", Some(&meta("uid-2")), "uid-2").is_ok());
    for found in [None, Some(&meta("uid-3"))] {
        let error = verify_uid("pod kv-2", found, "uid-2").expect_err("a different object");
        assert!(error.is_conflict(), "{error}");
    }
}

/// Replaces data-kv-2 and kv-2, whose node is gone.
fn replace_volume() -> Action {
    let why = ReplaceReason::Stranded(Cause::Node { name: "n3".into(), gone: true });
    Action::ReplaceVolume { ordinal: 2, pod: "uid-2".into(), claim: Some("claim-2".into()), why }
}

async fn carry_out(api: &FakeApi, action: &Action) -> Result<Applied, Error> {
    let (context, service, observed) = (api.context(), example(), Observed::default());
    Executor { context: &context, service: &service, observed: &observed }
        .apply(action, &[], &mut ServiceState::default())
        .await
}

const PODS: &str = "/api/v1/namespaces/apps/pods";
const CLAIM: &str = "/api/v1/namespaces/apps/persistentvolumeclaims/data-kv-2";
const BY_US: &str = "?&fieldManager=lockstep-operator";

/// Returns a pod list that contains only kv-2.
fn listed(uid: &str, node: Option<&str>, ready: &str) -> Reply {
    let conditions = json!([{"type": "Ready", "status": ready}]);
    let pod = json!({
        "metadata": {"name": "kv-2", "uid": uid}, "spec": {"containers": [], "nodeName": node},
        "status": {"conditions": conditions},
    });
    Reply::Ok(json!({"metadata": {}, "items": [pod]}))
}

/// Responds with the objects that the decision was based on: pod uid-2 on node n3, and claim claim-2.
fn as_observed(method: &str, path: &str) -> Reply {
    let version = if method == "PATCH" { "8" } else { "7" };
    let claim = json!({"metadata": {"name": "data-kv-2", "uid": "claim-2", "resourceVersion": version}});
    match (method, path) {
        ("GET", path) if path.starts_with(PODS) => listed("uid-2", Some("n3"), "False"),
        ("GET" | "PATCH" | "DELETE", path) if path.starts_with(CLAIM) => Reply::Ok(claim),
        ("DELETE", _) => Reply::Ok(json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success"})),
        _ => panic!("{method} {path}"),
    }
}

#[tokio::test]
async fn volume_replacement_checks_the_pod_and_records_its_intent() {
    let api = FakeApi::new(as_observed);
    carry_out(&api, &replace_volume()).await.expect("the action succeeds");
    let requests = api.requests();
    let lines: Vec<_> = requests.iter().map(|(line, _)| line.as_str()).collect();
    let check = format!("GET {PODS}?&fieldSelector=metadata.name%3Dkv-2");
    let (read, patch, claim) = (format!("GET {CLAIM}"), format!("PATCH {CLAIM}{BY_US}"), format!("DELETE {CLAIM}"));
    assert_eq!(lines, [check.clone(), read, patch, check, claim, format!("DELETE {PODS}/kv-2")]);
    assert_eq!(requests[2].1, intent(Some("7".into()), "uid-2"));
    assert_eq!(requests[4].1["preconditions"], json!({"uid": "claim-2", "resourceVersion": "8"}));
    assert_eq!(
        (&requests[5].1["preconditions"], &requests[5].1["gracePeriodSeconds"]),
        (&json!({"uid": "uid-2"}), &json!(0))
    );
}

#[tokio::test]
async fn volume_is_kept_if_the_pod_or_claim_was_recreated() {
    let other_pod = |method: &str, path: &str| match path.starts_with(PODS) {
        true => listed("uid-3", Some("n3"), "False"),
        false => as_observed(method, path),
    };
    let other_claim = |method: &str, path: &str| match path {
        CLAIM => Reply::Ok(json!({"metadata": {"name": "data-kv-2", "uid": "claim-3"}})),
        _ => as_observed(method, path),
    };
    for (api, expected) in [(FakeApi::new(other_pod), 1), (FakeApi::new(other_claim), 2)] {
        let error = carry_out(&api, &replace_volume()).await.expect_err("a conflict");
        assert!(error.is_conflict(), "{error}");
        let requests = api.requests();
        assert_eq!(requests.len(), expected);
        assert!(requests.iter().all(|(line, _)| line.starts_with("GET ")), "{requests:?}");
    }
}

#[tokio::test]
async fn volume_is_kept_if_the_pod_recovered_or_moved() {
    for (node, ready) in [(Some("n3"), "True"), (Some("n4"), "False"), (None, "False")] {
        let now = move |method: &str, path: &str| match path.starts_with(PODS) {
            true => listed("uid-2", node, ready),
            false => as_observed(method, path),
        };
        let api = FakeApi::new(now);
        let error = carry_out(&api, &replace_volume()).await.expect_err("a conflict");
        assert!(error.is_conflict(), "{error}");
        let requests = api.requests();
        assert!(requests.iter().all(|(line, _)| line.starts_with("GET ")), "{requests:?}");
    }
}

#[tokio::test]
async fn conflict_on_the_claim_aborts_the_replacement() {
    for refused in ["PATCH", "DELETE"] {
        let api = FakeApi::new(move |method: &str, path: &str| match method == refused {
            true => Reply::Conflict,
            false => as_observed(method, path),
        });
        let error = carry_out(&api, &replace_volume()).await.expect_err("a conflict");
        assert!(error.is_conflict(), "{error}");
        let last = api.requests().pop().map(|(line, _)| line).unwrap_or_default();
        assert!(last.starts_with(&format!("{refused} {CLAIM}")), "the last request was {last}");
    }
}

#[tokio::test]
async fn interrupted_replacement_deletes_only_the_pod() {
    let api = FakeApi::new(as_observed);
    let end = Action::ReplaceVolume {
        ordinal: 2,
        pod: "uid-2".into(),
        claim: None,
        why: ReplaceReason::Interrupted { force: false },
    };
    carry_out(&api, &end).await.expect("the action succeeds");
    let requests = api.requests();
    assert_eq!(requests.len(), 2, "{requests:?}");
    assert_eq!(requests[1].0, format!("DELETE {PODS}/kv-2"));
    assert_eq!(requests[1].1.get("gracePeriodSeconds"), None, "the replica may shut down gracefully");
}

#[tokio::test]
async fn outage_update_clears_a_leftover_intent() {
    let outage = Outage::read(r#"{"pod":"uid-2","hosts":["n3"],"since":"2027-01-15T08:00:00Z"}"#).expect("an outage");
    for outage in [Some(outage), None] {
        let api = FakeApi::new(as_observed);
        let outages = vec![(2, outage.clone())];
        carry_out(&api, &Action::RecordOutages { outages, underlying: Box::new(Decision::Converged) })
            .await
            .expect("the action succeeds");
        let requests = api.requests();
        assert_eq!(requests.len(), 1);
        let annotations = json!({
            "lockstep.dev/stranded": outage.map(|outage| outage.write()), "lockstep.dev/replacing": null,
        });
        assert_eq!(requests[0], (format!("PATCH {CLAIM}{BY_US}"), json!({"metadata": {"annotations": annotations}})));
    }
}

#[tokio::test]
async fn owner_patch_merges_by_uid_and_sets_no_controller() {
    let service = example();
    let resource = json!({
        "apiVersion": "lockstep.dev/v1alpha1", "kind": "ReplicatedService", "name": "kv", "uid": service.owner.uid,
    });
    let gone = json!({"$patch": "delete", "uid": "set"});
    for (owned, expected) in [(true, json!([gone, resource])), (false, json!([gone]))] {
        let api = FakeApi::new(as_observed);
        let (claims, underlying) = (vec![(2, vec!["set".to_owned()])], Box::new(Decision::Converged));
        carry_out(&api, &Action::OwnVolumes { claims, owned, underlying }).await.expect("the action succeeds");
        let patch = json!({"metadata": {"ownerReferences": expected}});
        assert_eq!(api.requests(), [(format!("PATCH {CLAIM}{BY_US}"), patch)]);
    }
}
