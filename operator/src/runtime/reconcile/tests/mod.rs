//! Tests for whole reconciles against a fake API server.

mod blocked;
mod tls;

use std::collections::BTreeMap;
use std::time::Duration;

use lockstep_client::proof::{AdminPin, SecretKey, Signer};
use serde_json::{Value, json};

use super::*;
use crate::cluster::fake_api::{FakeApi, Reply};
use crate::model::object::Object;
use crate::model::validate::tests::{example, resource};

const RESOURCE: &str = "/apis/lockstep.dev/v1alpha1/namespaces/apps/replicatedservices/kv";
const SECRET: &str = "/api/v1/namespaces/apps/secrets/kv-admin";
const STATEFUL_SET: &str = "/apis/apps/v1/namespaces/apps/statefulsets/kv";

/// The objects that the fake server holds, by path.
type Store = BTreeMap<String, Value>;

fn path(object: &Object) -> String {
    let resource = object.api_resource();
    let root = if resource.group.is_empty() { "api" } else { "apis" };
    format!("/{root}/{}/namespaces/apps/{}/{}", resource.api_version, resource.plural, object.key().name)
}

/// Returns a store with the example resource and its Secret.
fn new_service() -> Store {
    let resource = resource(include_str!("../../../../../examples/kv.yaml"));
    let secret = build::token_secret(&example(), "token");
    [(RESOURCE.to_owned(), json!(resource)), (SECRET.to_owned(), json!(secret))].into()
}

/// Returns a store that also holds the service's objects.
fn built_service() -> Store {
    let mut store = new_service();
    store.extend(build::tests::objects(&example()).iter().map(|object| (path(object), object.to_json())));
    store
}

/// Serves reads from `store`, with no pods or claims. Writes change nothing, and `write` can override their reply.
fn server(store: Store, write: fn(&str) -> Option<Reply>) -> FakeApi {
    FakeApi::new(move |method: &str, path: &str| {
        let path = path.split('?').next().unwrap_or_default();
        let stored = store.get(path.trim_end_matches("/status")).cloned();
        match method {
            "GET" if path.ends_with("/pods") || path.ends_with("/persistentvolumeclaims") => {
                Reply::Ok(json!({"metadata": {}, "items": []}))
            }
            "GET" => stored.map_or(Reply::NotFound, Reply::Ok),
            _ => write(path).unwrap_or_else(|| Reply::Ok(stored.unwrap_or_else(|| json!({"metadata": {}})))),
        }
    })
}

async fn run(api: &FakeApi, state: &mut ServiceState) -> Result<Outcome, Error> {
    let target = Target { namespace: "apps".into(), name: "kv".into(), uid: example().owner.uid };
    reconcile(&api.context(), &target, state).await
}

/// Returns the paths and bodies of all writes except events.
fn writes(api: &FakeApi) -> Vec<(String, Value)> {
    let writes = api.requests().into_iter().filter(|(line, _)| !line.starts_with("GET ") && !line.contains("/events"));
    writes.map(|(line, body)| (line.split([' ', '?']).nth(1).expect("a path").to_owned(), body)).collect()
}

#[tokio::test]
async fn status_is_written_before_the_objects_are_applied() {
    let api = server(new_service(), |_| None);
    let outcome = run(&api, &mut ServiceState::default()).await.expect("the reconcile succeeds");
    assert!(matches!(outcome, Outcome::Acted(Action::Apply(_))), "{outcome:?}");
    let writes = Vec::from_iter(writes(&api).into_iter().filter(|(path, _)| !path.ends_with("/secrets")));
    assert_eq!(writes[0].0, format!("{RESOURCE}/status"));
    assert_eq!(writes[0].1["metadata"]["resourceVersion"], "7");
    let objects = build::tests::new_objects(&example());
    assert_eq!(writes[1..], objects.iter().map(|object| (path(object), object.to_json())).collect::<Vec<_>>());
}

#[tokio::test]
async fn rejected_client_service_does_not_stop_the_other_objects() {
    let taken = |path: &str| path.ends_with("/services/kv").then(|| Reply::Failure(422, "Invalid", "port".into()));
    let (api, mut state) = (server(new_service(), taken), ServiceState::default());
    run(&api, &mut state).await.expect_err("the Service is rejected");
    assert!(writes(&api).iter().any(|(path, _)| path == STATEFUL_SET) && state.client_service_failed);
}

#[tokio::test]
async fn stopped_service_reads_claims_without_labels() {
    let mut store = built_service();
    store.get_mut(RESOURCE).expect("the resource")["spec"]["replicas"] = json!(0);
    let api = server(store, |_| None);
    run(&api, &mut ServiceState::default()).await.expect("the reconcile succeeds");
    assert!(api.requests().iter().any(|(line, _)| line.starts_with("GET ") && line.contains("/data-kv-2")));
}

#[tokio::test]
async fn conflict_on_the_status_prevents_the_action() {
    let api = server(new_service(), |path| path.ends_with("/status").then_some(Reply::Conflict));
    let error = run(&api, &mut ServiceState::default()).await.expect_err("a conflict");
    assert!(error.is_conflict(), "{error}");
    assert_eq!(writes(&api).last().map(|(path, _)| path), Some(&format!("{RESOURCE}/status")));
}

#[tokio::test]
async fn unchanged_service_causes_no_write() {
    let (mut store, mut state) = (built_service(), ServiceState::default());
    let api = server(store.clone(), |_| None);
    assert_eq!(run(&api, &mut state).await.expect("the reconcile succeeds"), Outcome::Waiting(Wait::Kubernetes));
    let [(_, written)] = &writes(&api)[..] else { panic!("only the status is written: {:?}", writes(&api)) };
    store.insert(RESOURCE.to_owned(), written.clone());
    let api = server(store, |_| None);
    run(&api, &mut state).await.expect("the reconcile succeeds");
    assert_eq!(writes(&api), []);
}

#[tokio::test]
async fn object_mutated_by_a_webhook_is_remembered_between_reconciles() {
    let (mut store, mut state) = (built_service(), ServiceState::default());
    let set = store.get_mut(STATEFUL_SET).expect("the StatefulSet");
    set["spec"]["template"]["spec"]["containers"][0]["image"] = json!("mirror/lockstep");
    set["metadata"]["generation"] = json!(2);
    let api = server(store, |_| None);
    let first = run(&api, &mut state).await.expect("the reconcile succeeds");
    assert!(matches!(first, Outcome::Acted(Action::Apply(_))), "{first:?}");
    assert_eq!(run(&api, &mut state).await.expect("the reconcile succeeds"), Outcome::Waiting(Wait::Kubernetes));
}

#[tokio::test]
async fn restored_objects_are_adopted_in_their_observed_versions() {
    let mut store = built_service();
    for (_, object) in store.iter_mut().filter(|(path, _)| *path != RESOURCE) {
        let fields = json!({"f:metadata": {}, "f:spec": {"f:template": {}}});
        object["metadata"]["managedFields"] = json!([{"manager": "backup", "operation": "Update", "fieldsV1": fields}]);
        (object["metadata"]["ownerReferences"], object["metadata"]["resourceVersion"]) = (Value::Null, json!("5"));
    }
    let api = server(store, |_| None);
    run(&api, &mut ServiceState::default()).await.expect("the reconcile succeeds");
    let patches: BTreeMap<_, _> = writes(&api).into_iter().skip(1).collect();
    assert_eq!(patches.len(), 6);
    let owned = json!({"metadata": {"resourceVersion": "5", "ownerReferences": [example().owner]}});
    assert!(patches.iter().all(|(path, patch)| path == STATEFUL_SET || *patch == owned), "{patches:?}");
    let managers = json!([
        {"manager": "backup", "operation": "Update", "fieldsV1": {"f:metadata": {}}},
        {"manager": "lockstep-operator", "operation": "Apply", "fieldsV1": {"f:spec": {"f:template": {}}}},
    ]);
    assert_eq!(patches[STATEFUL_SET]["metadata"]["managedFields"], managers);
}

#[tokio::test]
async fn admin_key_gets_its_genesis_and_owner_and_is_never_written_again() {
    const KEY_SECRET: &str = "/api/v1/namespaces/apps/secrets/kv-admin-key";
    let (service, key) = (crate::model::validate::tests::byzantine(4), SecretKey::from_seed([1; 32]));
    let genesis = AdminPin::seal(crate::model::validate::tests::genesis(4), &key.public_key());
    let mut store = new_service();
    store.extend(build::tests::objects(&service).iter().map(|object| (path(object), object.to_json())));
    let resource = store.get_mut(RESOURCE).expect("the resource");
    (resource["spec"]["replicas"], resource["spec"]["faultModel"]) = (json!(4), json!("Byzantine"));
    resource["spec"]["storage"]["onDelete"] = json!("Delete");
    resource["status"] = json!({"genesis": crate::model::validate::write_genesis(&genesis)});
    let secret = json!(build::admin_key_secret(&service, &key.to_pem()));
    assert_eq!(secret["metadata"]["ownerReferences"], Value::Null);
    store.insert(KEY_SECRET.to_owned(), secret.clone());

    let api = server(store, |_| None);
    run(&api, &mut ServiceState::default()).await.expect("the reconcile succeeds");
    let (_, patch) = writes(&api).into_iter().find(|(path, _)| path == KEY_SECRET).expect("a patch");
    assert_eq!(patch["metadata"]["ownerReferences"][0]["uid"], service.owner.uid);
    let stored: k8s_openapi::ByteString = serde_json::from_value(patch["data"]["genesis.json"].clone()).expect("bytes");
    assert_eq!(lockstep_client::genesis_from_json(stored.0).expect("a genesis"), genesis);
    let (sent, pem) = (json!(api.requests()).to_string(), key.to_pem());
    assert!(!sent.contains(secret["data"]["key.pem"].as_str().expect("the key")));
    assert!(!sent.contains(pem.lines().nth(1).expect("the key")));
}

#[tokio::test]
async fn stopped_service_is_not_degraded_and_has_no_readiness_metric() {
    let mut store = new_service();
    store.get_mut(RESOURCE).expect("the resource")["spec"]["replicas"] = json!(0);
    let objects = build::tests::objects(&Service { replicas: 0, ..example() });
    store.extend(objects.iter().map(|object| (path(object), object.to_json())));
    let api = server(store, |_| None);
    let (context, target) = (api.context(), Target { namespace: "apps".into(), name: "kv".into(), uid: "1".into() });
    context.metrics.set_ready("apps", "kv", false);
    let outcome = reconcile(&context, &target, &mut ServiceState::default()).await.expect("the reconcile succeeds");
    assert_eq!(outcome, Outcome::Waiting(Wait::Stopped));
    let status = &writes(&api)[0].1["status"];
    let conditions = status["conditions"].as_array().expect("conditions");
    assert!(conditions.iter().all(|it| it["status"] == "False" && it["reason"] == "Stopped"), "{status}");
    assert_eq!(status["operation"], Value::Null);
    let mut page = String::new();
    prometheus_client::encoding::text::encode(&mut page, &context.metrics.registry()).expect("a page");
    assert!(!page.contains("resource=\"kv\""), "{page}");
}

#[tokio::test]
async fn failed_action_appears_in_the_next_status() {
    let mut state = ServiceState::default();
    let api = server(new_service(), |path| (path == STATEFUL_SET).then_some(Reply::Forbidden));
    for _ in 0..2 {
        run(&api, &mut state).await.expect_err("the StatefulSet is forbidden");
    }
    let statuses = writes(&api).into_iter().filter(|(path, _)| path.ends_with("/status"));
    let messages: Vec<_> = statuses.map(|(_, body)| body["status"]["conditions"][0]["message"].clone()).collect();
    assert_eq!(messages, ["creating and updating the objects", "failed to apply StatefulSet kv: Forbidden"]);
}

#[tokio::test]
async fn failed_observation_restarts_the_failure_detector() {
    let (start, mut state) = (Instant::now(), ServiceState::default());
    let down =
        |state: &ServiceState| state.history(&Observed::default(), false, start + Duration::from_secs(60)).down_pods;
    for _ in 0..3 {
        state.record_unreachable(["uid-0".to_owned()].into(), start);
    }
    assert_eq!(down(&state).len(), 1);
    let resource = new_service().remove(RESOURCE).expect("the resource");
    let api = FakeApi::new(move |_: &str, path: &str| match path {
        RESOURCE => Reply::Ok(resource.clone()),
        _ => Reply::Forbidden,
    });
    run(&api, &mut state).await.expect_err("the objects cannot be read");
    assert!(down(&state).is_empty());
}

#[tokio::test]
async fn service_that_cannot_be_observed_for_long_is_not_ready() {
    let (resource, mut state) = (new_service().remove(RESOURCE).expect("the resource"), ServiceState::default());
    let api = FakeApi::new(move |_: &str, path: &str| match path {
        _ if path.starts_with(RESOURCE) => Reply::Ok(resource.clone()),
        _ if path.contains("/pods") => Reply::Forbidden,
        _ if path.contains("/persistentvolumeclaims?") => Reply::Ok(json!({"metadata": {}, "items": []})),
        _ => Reply::NotFound,
    });
    for failures in 0..=5 {
        run(&api, &mut state).await.expect_err("the pods cannot be listed");
        assert_eq!(writes(&api).len(), usize::from(failures == 5), "after {failures} failures");
        state.reconcile_failed();
    }
    let ready = &writes(&api)[0].1["status"]["conditions"][0];
    assert_eq!([&ready["type"], &ready["status"]], ["Ready", "False"]);
    assert!(ready["message"].as_str().is_some_and(|it| it.contains("failed to list pods")), "{ready}");
}

#[tokio::test]
async fn deleted_invalid_or_unreadable_resource_is_not_acted_on() {
    let edited = |pointer: &str, field: &str, value: Value| {
        let mut store = new_service();
        let resource = store.get_mut(RESOURCE).expect("the resource");
        resource.pointer_mut(pointer).expect("a parent")[field] = value;
        store
    };
    for (store, expected, status_writes) in [
        (Store::new(), Outcome::Gone, 0),
        (edited("/metadata", "deletionTimestamp", json!("2026-01-01T00:00:00Z")), Outcome::Gone, 0),
        (edited("/spec", "replicas", json!(4)), Outcome::Invalid, 1),
        (edited("/spec", "replicas", json!("three")), Outcome::Unreadable, 1),
    ] {
        let api = server(store, |_| None);
        assert_eq!(run(&api, &mut ServiceState::default()).await.expect("the reconcile succeeds"), expected);
        let paths: Vec<_> = writes(&api).into_iter().map(|(path, _)| path).collect();
        assert_eq!(paths, vec![format!("{RESOURCE}/status"); status_writes], "{expected:?}");
    }
}

#[tokio::test]
async fn blocked_eviction_is_a_wait_until_an_action_completes() {
    let (service, observed, mut state) = (example(), Observed::default(), ServiceState::default());
    let resource = resource(include_str!("../../../../../examples/kv.yaml"));
    let evict = Action::ReplacePod { ordinal: 2, uid: "uid-2".into(), by: decide::Removal::Eviction, why: "outdated" };
    for (reply, expected, blocked) in [
        (Reply::TooManyRequests, Outcome::Waiting(Wait::EvictionBlocked(2)), Some("uid-2")),
        (Reply::NotFound, Outcome::Acted(evict.clone()), None),
    ] {
        let context = FakeApi::new(move |_: &str, _: &str| reply.clone()).context();
        let executor = Executor { context: &context, service: &service, observed: &observed };
        let result = executor.apply(&evict, &[], &mut state).await;
        let outcome = conclude(&executor, "uid", &resource, evict.clone(), result, &mut state).await;
        assert_eq!(outcome.expect("no error"), expected);
        assert_eq!(state.history(&observed, false, Instant::now()).blocked_eviction.as_deref(), blocked);
    }
}

#[tokio::test]
async fn rollout_step_is_admitted_only_below_the_limit() {
    let context = server(Store::new(), |_| None).context();
    let evict = Action::ReplacePod { ordinal: 2, uid: "uid-2".into(), by: decide::Removal::Eviction, why: "outdated" };
    let (evict, other) = (Decision::Act(evict), Decision::Act(Action::CreateToken));
    let admit = |uid: &str, decision: &Decision| admit(&context, uid, &example(), &Observed::default(), decision);
    assert!(["a", "b", "c", "d"].iter().all(|uid| admit(uid, &evict)));
    assert!(!admit("e", &evict) && admit("e", &other));
    assert!(admit("a", &Decision::Converged) && admit("e", &evict));
}
