//! Tests for reconciles that issue certificates, keep a NetworkPolicy, or may not read Secrets.

use std::time::SystemTime;

use super::*;
use crate::features::tls::fixtures::issued;

const SECRETS: &str = "/api/v1/namespaces/apps/secrets";
const POLICY: &str = "/apis/networking.k8s.io/v1/namespaces/apps/networkpolicies/kv";

fn with_spec(mut store: Store, field: &str, value: Value) -> Store {
    store.get_mut(RESOURCE).expect("the resource")["spec"][field] = value;
    store
}

fn written(api: &FakeApi, path: &str) -> Option<Value> {
    writes(api).into_iter().find(|(found, _)| found == path).map(|(_, body)| body)
}

/// Returns the reason and the message of the condition Degraded.
fn degraded(api: &FakeApi) -> String {
    let resource: ReplicatedService =
        serde_json::from_value(written(api, &format!("{RESOURCE}/status")).expect("a status")).expect("a resource");
    let condition = resource.status.and_then(|status| status.condition("Degraded").cloned()).expect("the condition");
    format!("{}: {}", condition.reason, condition.message)
}

#[tokio::test]
async fn new_service_gets_its_certificates_before_its_pods_and_only_mounts_its_own() {
    let api = server(new_service(), |_| None);
    run(&api, &mut ServiceState::default()).await.expect("the reconcile succeeds");
    let names: Vec<_> = writes(&api).into_iter().take(3).map(|(_, body)| body["metadata"]["name"].clone()).collect();
    assert_eq!(names, ["kv.lockstep-ca", "kv.lockstep-replica", "kv.lockstep-admin"]);
    let pod = written(&api, STATEFUL_SET).expect("the StatefulSet")["spec"]["template"]["spec"].clone();
    let volumes = pod["volumes"].as_array().expect("volumes");
    assert_eq!(
        Vec::from_iter(volumes.iter().map(|volume| &volume["secret"]["secretName"])),
        ["kv-admin", "kv.lockstep-replica"]
    );
    assert_eq!(pod["containers"][0]["env"][3], json!({"name": "LOCKSTEP_TLS_PEERS", "value": "required"}));
}

#[tokio::test]
async fn steady_service_neither_writes_nor_reads_its_certificates() {
    let (mut store, mut state) = (new_service(), ServiceState::default());
    store.extend(build::tests::new_objects(&example()).iter().map(|object| (path(object), object.to_json())));
    let secrets = issued(&example(), SystemTime::now());
    store.extend(secrets.into_iter().map(|(name, secret)| (format!("{SECRETS}/{name}"), json!(secret))));
    let api = server(store.clone(), |_| None);
    run(&api, &mut state).await.expect("the reconcile succeeds");
    let [(_, status)] = &writes(&api)[..] else { panic!("only the status is written: {:?}", writes(&api)) };
    store.insert(RESOURCE.to_owned(), status.clone());
    let api = server(store.clone(), |_| None);
    run(&api, &mut state).await.expect("the reconcile succeeds");
    assert_eq!(writes(&api), []);
    let lines = api.requests().into_iter().map(|(line, _)| line);
    let reads: Vec<_> = lines.filter(|line| line.contains(SECRETS) || line.contains(POLICY)).collect();
    assert_eq!(reads, [format!("GET {SECRET}")]);

    // A new generation causes a read, which finds that a verified Secret is gone.
    store.remove(&format!("{SECRETS}/kv.lockstep-replica"));
    store.get_mut(RESOURCE).expect("the resource")["metadata"]["generation"] = json!(99);
    let api = server(store, |_| None);
    run(&api, &mut state).await.expect("the reconcile succeeds");
    assert_eq!(written(&api, SECRETS).expect("a new Secret")["metadata"]["name"], "kv.lockstep-replica");
}

#[tokio::test]
async fn certificates_are_renewed_while_another_object_is_foreign() {
    let mut store = with_spec(new_service(), "tls", json!({}));
    store.extend(build::tests::new_objects(&example()).iter().map(|object| (path(object), object.to_json())));
    let budget = store.iter_mut().find(|(path, _)| path.contains("poddisruptionbudgets")).expect("a budget").1;
    budget["metadata"] = json!({"name": "kv", "namespace": "apps", "uid": "other", "resourceVersion": "1"});
    let api = server(store, |_| None);
    assert_eq!(run(&api, &mut ServiceState::default()).await.expect("no error"), Outcome::Refused);
    assert!(writes(&api).iter().any(|(_, body)| body["metadata"]["name"] == "kv.lockstep-replica"));
}

#[tokio::test]
async fn no_pod_is_created_without_usable_certificates() {
    let own = with_spec(new_service(), "tls", json!({"secrets": {"replica": "own", "admin": "own-admin"}}));
    let mut taken = new_service();
    taken.insert(format!("{SECRETS}/kv.lockstep-replica"), json!({"metadata": {"name": "kv.lockstep-replica"}}));
    for (api, expected) in [
        (server(own, |_| None), "CertificateInvalid: Secret own is not usable: it does not exist"),
        (server(taken, |_| None), "NameTaken: Secret kv.lockstep-replica exists and does not belong"),
        (
            server(new_service(), |path| (path == SECRETS).then_some(Reply::Forbidden)),
            "failed to write Secret kv.lockstep-ca",
        ),
    ] {
        assert_eq!(run(&api, &mut ServiceState::default()).await.expect("no error"), Outcome::Refused);
        assert_eq!(written(&api, STATEFUL_SET), None);
        assert_eq!(degraded(&api).matches(expected).count(), 1, "{}", degraded(&api));
    }
}

#[tokio::test]
async fn namespace_without_access_to_secrets_gets_a_condition() {
    let resource = new_service().remove(RESOURCE).expect("the resource");
    let api = FakeApi::new(move |_: &str, path: &str| match path {
        _ if path.starts_with(RESOURCE) => Reply::Ok(resource.clone()),
        _ if path.starts_with(SECRETS) => Reply::Forbidden,
        _ if path.contains("labelSelector") => Reply::Ok(json!({"metadata": {}, "items": []})),
        _ => Reply::NotFound,
    });
    run(&api, &mut ServiceState::default()).await.expect_err("it is retried");
    let found = degraded(&api);
    assert!(found.starts_with("SecretsForbidden: ") && found.contains("secretNamespaces"), "{found}");
}

#[tokio::test]
async fn network_policy_follows_the_field() {
    let app = json!({"podSelector": {"matchLabels": {"app": "shop"}}});
    let mut store = with_spec(built_service(), "networkPolicy", json!({"clients": [app]}));
    let (api, mut state) = (server(store.clone(), |_| None), ServiceState::default());
    run(&api, &mut state).await.expect("the reconcile succeeds");
    let policy = written(&api, POLICY).expect("a policy");
    let [peers, clients] = &policy["spec"]["ingress"].as_array().expect("rules")[..] else { panic!("{policy}") };
    assert_eq!([&peers["ports"][0]["port"], &clients["ports"][0]["port"]], [7401, 7400]);
    assert_eq!(peers["from"], json!([{"podSelector": policy["spec"]["podSelector"]}]));
    assert_eq!(clients["from"][0]["namespaceSelector"]["matchLabels"]["kubernetes.io/metadata.name"], "apps");
    assert_eq!(clients["from"][2]["podSelector"]["matchLabels"], json!({"lockstep.dev/backup-of": "kv"}));
    assert_eq!(clients["from"][3], app);

    let foreign = json!({"metadata": {"name": "kv"}});
    for (existing, field, method) in [
        (&policy, json!({"clients": [app]}), None),
        (&policy, json!({}), Some("PATCH")),
        (&foreign, json!({}), None),
        (&policy, Value::Null, Some("DELETE")),
        (&foreign, Value::Null, None),
    ] {
        store.insert(POLICY.to_owned(), existing.clone());
        let api = server(with_spec(store.clone(), "networkPolicy", field.clone()), |_| None);
        run(&api, &mut ServiceState::default()).await.expect("the reconcile succeeds");
        let lines = api.requests().into_iter().map(|(line, _)| line);
        let changes: Vec<_> = lines.filter(|line| line.contains(POLICY) && !line.starts_with("GET")).collect();
        assert_eq!(changes.first().and_then(|line| line.split(' ').next()), method, "{field}");
        assert_eq!(degraded(&api).starts_with("NameTaken"), *existing == foreign && !field.is_null());
    }
}
