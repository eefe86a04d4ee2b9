//! Tests of the declaration's plan, and of the worker against a fake API server.

use std::collections::BTreeMap;
use std::time::SystemTime;

use lockstep_api::resource::{Status, TlsLevel, parse_destinations};
use lockstep_client::outbox::Declaration;
use lockstep_client::proof::{AdminPin, SecretKey, Signer};
use lockstep_types::{FaultModel, Genesis};
use serde_json::{Value, json};

use super::declaration::{Call, Worker, destinations, plan};
use super::key::KeySecret;
use super::*;
use crate::cluster::fake_api::{FakeApi, Reply};
use crate::conditions::tests::{at, observed};
use crate::decide::Decision;
use crate::features::code::fixtures::{NEW, OLD, wasm_service, yaml};
use crate::features::tls::fixtures::issued;
use crate::model::proven;
use crate::model::validate::tests::{genesis, resource};
use crate::model::validate::{Defaults, validate};
use crate::{build, conditions};

const PAYMENTS: &str = "{name: payments, url: 'https://payments'}";

fn sender(destinations: &str) -> Service {
    let mut service = wasm_service(&format!("destinations: [{destinations}]"));
    service.status.tls.get_or_insert_default().clients = TlsLevel::Optional;
    service
}

fn byzantine(destinations: &str) -> Service {
    let fault_model = FaultModel::Byzantine;
    let genesis = AdminPin::seal(Genesis { fault_model, ..genesis(4) }, &SecretKey::generate().public_key());
    Service { fault_model, recorded: Some(genesis), ..sender(destinations) }
}

/// Returns a server that has these objects, no pods, and accepts every write.
fn serving(objects: &[Value]) -> FakeApi {
    let named = |it: &Value| (it["metadata"]["name"].as_str().expect("a name").to_owned(), it.clone());
    let objects: BTreeMap<_, _> = objects.iter().map(named).collect();
    FakeApi::new(move |method: &str, path: &str| match method == "GET" && !path.contains("/pods") {
        true => objects.get(path.rsplit('/').next().expect("a name")).cloned().map_or(Reply::NotFound, Reply::Ok),
        false => Reply::Ok(json!({"metadata": {}, "items": []})),
    })
}

fn sent(api: &FakeApi, method: &str) -> Option<Value> {
    api.requests().into_iter().find(|(line, _)| line.starts_with(method)).map(|(_, body)| body)
}

/// Takes one step while no replica responds. Returns the server and the first obstacle.
async fn step(service: &Service, objects: &[Value]) -> (FakeApi, Option<Problem>) {
    let (api, certificates) = (serving(objects), issued(&sender(PAYMENTS), SystemTime::now()));
    let (cluster, observed) = (Cluster { context: &api.context(), service }, Observed::default());
    let progress = Delivery::default().step(&cluster, &observed, &certificates, false, Instant::now()).await;
    (api, progress.map(|mut progress| progress.obstacles.remove(0)))
}

async fn deployment(service: &Service, objects: &[Value]) -> Value {
    sent(&step(service, objects).await.0, "PATCH").expect("a Deployment")
}

async fn key_secret(service: &Service) -> Value {
    let api = serving(&[]);
    let cluster = Cluster { context: &api.context(), service };
    let secret = KeySecret::read(&cluster).await.expect("it is missing");
    secret.store(&cluster, &Observed::default(), &SecretKey::generate()).await.expect("it is accepted");
    sent(&api, "PATCH").expect("a Secret")
}

fn mounted(deployment: &Value) -> Vec<&str> {
    let volumes = deployment["spec"]["template"]["spec"]["volumes"].as_array().expect("volumes");
    volumes.iter().filter_map(|volume| volume["secret"]["secretName"].as_str()).collect()
}

fn status(obstacles: Vec<Problem>, is_declared: bool) -> Status {
    let progress = Progress { obstacles, is_declared, worker: WorkerState::Known };
    conditions::status(&sender(PAYMENTS), &observed(3), &Decision::Converged, None, &[&progress], &at(1))
}

#[tokio::test]
async fn service_without_destinations_is_left_alone() {
    let (api, obstacle) = step(&sender(""), &[]).await;
    assert_eq!((api.requests(), obstacle), (vec![], None));
    assert_eq!(plan(&sender(""), &Declaration::default(), Worker::Absent), []);
    assert!(Delivery::default().is_declared(&sender("")) && !Delivery::default().is_declared(&sender(PAYMENTS)));
}

#[test]
fn destinations_change_only_the_network_policy() {
    assert_eq!(build::tests::new_objects(&sender(PAYMENTS)), build::tests::new_objects(&sender("")));
    for (destinations, expected) in [("", Value::Null), (PAYMENTS, json!({"lockstep.dev/delivery-of": "kv"}))] {
        let service = Service { network_policy: Some(Default::default()), ..sender(destinations) };
        let policy = json!(build::network_policy(&service, "system"));
        assert_eq!(policy["spec"]["ingress"][1]["from"][3]["podSelector"]["matchLabels"], expected);
    }
}

#[test]
fn declaration_is_sent_only_if_it_differs() {
    let service = sender(&format!("{PAYMENTS}, {{name: bank, url: 'http://bank/v1/call'}}"));
    let names = vec![Destination::new("bank", true), Destination::new("payments", false)];
    let declared = Declaration::new(names, vec!["lockstep-delivery".to_owned()]);
    assert_eq!(plan(&service, &Declaration::default(), Worker::Named), [Call::Declare(declared.clone())]);
    assert_eq!(plan(&service, &declared, Worker::Named), []);
    assert_eq!(plan(&sender(""), &declared, Worker::Absent), [Call::Declare(Declaration::default())]);
}

#[test]
fn only_a_new_key_is_authorized_and_it_revokes_the_last_one() {
    let (with, without) = (byzantine(PAYMENTS), byzantine(""));
    let [old, new] = [(); 2].map(|()| SecretKey::generate().public_key());
    let [first, removed, second] = [(&with, old), (&without, old), (&with, new)]
        .map(|(service, key)| Declaration::new(destinations(service), vec![key.to_string()]));
    assert_eq!(plan(&without, &first, Worker::Absent), [Call::Declare(removed.clone())]);
    for found in [&removed, &Declaration::default()] {
        assert_eq!(plan(&with, found, Worker::StoredKey(old)), [Call::Declare(first.clone())]);
    }
    let replacement = [Call::Revoke(old), Call::Declare(second), Call::Authorize(new)];
    assert_eq!(plan(&with, &removed, Worker::NewKey(new)), replacement);
}

#[tokio::test]
async fn worker_is_as_restricted_as_a_replica_but_is_not_selected_as_one() {
    let service = sender(PAYMENTS);
    let (pod, replica) = (&deployment(&service, &[]).await["spec"]["template"], json!(build::pod_template(&service)));
    for field in ["/spec/securityContext", "/spec/containers/0/securityContext", "/spec/automountServiceAccountToken"] {
        assert!(pod.pointer(field).is_some() && pod.pointer(field) == replica.pointer(field), "{field}");
    }
    let labels = &pod["metadata"]["labels"];
    assert!(labels["app.kubernetes.io/component"] == "delivery" && labels["app.kubernetes.io/instance"].is_null());
    let file = pod["metadata"]["annotations"]["lockstep.dev/destinations"].as_str().expect("the destinations");
    assert_eq!(parse_destinations(file), Ok(service.destinations));
}

#[tokio::test]
async fn worker_gets_the_admin_token_only_if_it_can_have_no_identity() {
    let (certificate, key) = ("kv.lockstep-delivery", "kv.lockstep-delivery-key");
    for (mut service, level, expected) in [
        (sender(PAYMENTS), TlsLevel::Optional, &[certificate][..]),
        (sender(PAYMENTS), TlsLevel::Plaintext, &["kv-admin"]),
        (byzantine(PAYMENTS), TlsLevel::Required, &[certificate, key]),
        (byzantine(PAYMENTS), TlsLevel::Plaintext, &[key]),
    ] {
        service.status.tls.get_or_insert_default().clients = level;
        assert_eq!(mounted(&deployment(&service, &[key_secret(&service).await]).await), expected);
    }
}

#[tokio::test]
async fn credentials_of_somebody_else_are_not_mounted() {
    for name in [None, Some("database"), Some("kv.lockstep-admin")] {
        let mut service = sender(PAYMENTS);
        service.tls.delivery_secret = name.map(str::to_owned);
        let (api, obstacle) = step(&service, &[]).await;
        assert_eq!((sent(&api, "PATCH"), obstacle.expect("one").reason), (None, Reason::CertificateInvalid));
    }
    let (api, _) = step(&byzantine(PAYMENTS), &[key_secret(&byzantine(PAYMENTS)).await]).await;
    assert_eq!(sent(&api, "PATCH"), None, "the key is that of another genesis");
}

#[tokio::test]
async fn only_secrets_that_name_the_service_are_mounted() {
    let fields = ["headersSecret: own", "headersSecret: missing", "headersSecret: plain", "tlsSecret: other"];
    let list = fields.iter().zip('a'..).map(|(field, name)| format!("{{name: {name}, url: 'https://a', {field}}},"));
    let label = "lockstep.dev/delivery-for";
    let secrets = [("own", json!({label: "kv"})), ("plain", json!({})), ("other", json!({label: "shop"}))]
        .map(|(name, labels)| json!({"metadata": {"name": name, "labels": labels}, "data": {"a": "YQ=="}}));
    let (api, obstacle) = step(&sender(&list.collect::<String>()), &secrets).await;
    assert_eq!(mounted(&sent(&api, "PATCH").expect("a Deployment")), ["kv.lockstep-delivery", "own"]);
    let Problem { reason, message } = obstacle.expect("one");
    assert!(reason == Reason::DestinationSecretUnusable && message.contains("to b, c, d wait"), "{message}");
    assert!(message.ends_with("label secret missing other plain lockstep.dev/delivery-for=kv -n apps"), "{message}");
}

#[tokio::test]
async fn worker_is_applied_once_and_removed_with_its_destinations() {
    let mut existing = [deployment(&sender(PAYMENTS), &[]).await];
    existing[0]["status"] = json!({"conditions": [{"type": "ReplicaFailure", "status": "True", "message": "quota"}]});
    let (api, obstacle) = step(&sender(PAYMENTS), &existing).await;
    assert_eq!((sent(&api, "PATCH"), obstacle.expect("one").reason), (None, Reason::WorkerDown));

    for service in [Service { status: status(vec![], true), ..sender("") }, Service { replicas: 0, ..sender(PAYMENTS) }]
    {
        let (api, obstacle) = step(&service, &existing).await;
        assert!(sent(&api, "DELETE").is_some());
        assert_eq!(obstacle, Some(waiting("the service is not available")), "the condition must stay");
    }
}

#[test]
fn only_undeclared_destinations_affect_readiness() {
    let holds = |status: Status| [READY, DELIVERING].map(|it| status.condition(it).expect(it).status == "True");
    assert_eq!(holds(status(vec![], true)), [true, true]);
    assert_eq!(holds(status(vec![worker::starting()], true)), [true, false]);
    assert_eq!(holds(status(vec![worker::starting()], false)), [false, false]);
}

/// Returns the service after a commit that names the code [`NEW`], while `active` runs with the `earlier` destinations.
fn committed(earlier: &str, destinations: &str, active: lockstep_types::CodeId) -> Service {
    let (before, mut resource) = (sender(earlier), resource(&yaml(&format!("destinations: [{destinations}]"))));
    let status = resource.status.insert(before.status.clone());
    (status.proven, status.code.get_or_insert_default().sha256) = (proven::record(&before, true), active.to_string());
    let service = validate(&resource, &Defaults { image: before.image, assigned_ids: false }).expect("valid");
    Service { recorded: before.recorded, ..service }
}

#[tokio::test]
async fn destinations_of_the_active_code_outlast_a_failed_upgrade() {
    let urls =
        |service: &Service| Vec::from_iter(service.destinations.iter().map(|it| format!("{}={}", it.name, it.url)));
    let (billing, moved) = ("{name: billing, url: 'https://b'}", "{name: payments, url: 'https://v2'}");
    for (commit, during, after) in [
        (billing, &["payments=https://payments", "billing=https://b"][..], &["billing=https://b"][..]),
        (moved, &["payments=https://payments"], &["payments=https://v2"]),
        ("", &["payments=https://payments"], &[]),
    ] {
        let failed = committed(PAYMENTS, commit, OLD);
        assert_eq!(urls(&failed), during);
        assert!(destinations(&failed).contains(&Destination::new("payments", false)));
        assert_eq!(mounted(&deployment(&failed, &[]).await), ["kv.lockstep-delivery"]);
        assert_eq!(withheld(&failed).is_some(), commit == moved);
        assert_eq!(proven::record(&failed, false), failed.status.proven, "a second bad commit keeps them too");
        assert_eq!(urls(&committed(PAYMENTS, commit, NEW)), after);
    }
}

#[test]
fn code_waits_if_its_destinations_do_not_fit_beside_those_of_the_active_code() {
    let many = |prefix: &str| String::from_iter((0..17).map(|it| format!("{{name: {prefix}{it}, url: 'http://a'}},")));
    let service = committed(&many("old"), &many("new"), OLD);
    assert!(service.destinations.len() == 17 && service.destinations[0].name == "old0");
    assert!(!Delivery { declared: destinations(&service), ..Delivery::default() }.is_declared(&service));
    assert_eq!(withheld(&service).map(|it| it.reason), Some(Reason::DestinationsNotDeclared));
}

#[tokio::test]
async fn worker_gets_pod_settings_only_after_a_replica_has_run_with_them() {
    let mut service = sender(PAYMENTS);
    let running = deployment(&service, &[]).await;
    service.status.proven = proven::record(&service, true);
    assert_eq!(deployment(&proven::with_proven_pods(&service), &[]).await, running);
    service.image = "typo".to_owned();
    service.pod.node_selector = Some([("disk".to_owned(), "typo".to_owned())].into());
    service.labels = [("team".to_owned(), "not valid".to_owned())].into();
    for has_run in [false, true] {
        service.status.proven = proven::record(&service, has_run);
        assert_eq!(deployment(&proven::with_proven_pods(&service), &[]).await == running, !has_run);
    }
}

#[tokio::test]
async fn misnamed_certificate_keeps_the_worker_unless_a_secret_has_lost_its_label() {
    let mut service = sender("{name: a, url: 'https://a', headersSecret: own}");
    let secret = |user: &str| {
        let labels = json!({format!("allow.lockstep.dev/{user}"): "true"});
        json!({"metadata": {"name": "own", "labels": labels}, "data": {"a": "YQ=="}})
    };
    let running = deployment(&service, &[secret("kv")]).await;
    service.tls.delivery_secret = Some("typo".to_owned());
    for (user, is_deleted) in [("kv", false), ("shop", true)] {
        let (api, _) = step(&service, &[running.clone(), secret(user)]).await;
        assert_eq!((sent(&api, "DELETE").is_some(), sent(&api, "PATCH")), (is_deleted, None));
    }
}

#[tokio::test]
async fn emptied_secret_does_not_restart_the_worker() {
    let service = sender("{name: a, url: 'https://a', headersSecret: own}");
    let secret = |data| json!({"metadata": {"name": "own", "labels": {"allow.lockstep.dev/kv": "true"}}, "data": data});
    let running = deployment(&service, &[secret(json!({"a": "YQ=="}))]).await;
    let (api, obstacle) = step(&service, &[running, secret(json!({}))]).await;
    assert_eq!((sent(&api, "PATCH"), obstacle.expect("one").reason), (None, Reason::DestinationSecretUnusable));
}

#[tokio::test]
async fn delivering_follows_the_report_of_a_ready_worker() {
    use crate::cluster::fake_server::{body, serve_with};
    let service = sender("{name: a, url: 'https://a', headersSecret: own}");
    let delivering = async |usable: Option<u8>, lacks_secret: &[&str]| {
        let page = |usable| format!("lockstep_delivery_destination_usable{{destination=\"a\"}} {usable}\n");
        let address = usable.map(page).map(|page| serve_with(None, move |_| body(page.clone())));
        let running = worker::Running {
            address: address.map(|address| address.parse().expect("an address")),
            lacks_secret: lacks_secret.iter().map(|name| (*name).to_owned()).collect(),
        };
        let mut obstacles = Vec::new();
        let worker = Delivery::default().ask(&service, &running, &mut obstacles, Instant::now()).await;
        let progress = Progress { obstacles, is_declared: true, worker };
        let status = conditions::status(&service, &observed(3), &Decision::Converged, None, &[&progress], &at(1));
        conditions::links::tests::shown(&status, DELIVERING)
    };
    assert!(delivering(Some(1), &[]).await.starts_with("True WorkerRunning"));
    let refused = delivering(Some(0), &[]).await;
    assert!(refused.starts_with("False DestinationSecretUnusable") && refused.contains("Secret own"), "{refused}");
    assert!(!delivering(Some(0), &["a"]).await.contains("Secret own"), "the operator has reported it");
    assert!(delivering(None, &[]).await.starts_with("Unknown"));
}

#[tokio::test]
async fn site_without_the_worker_reports_a_pause_and_never_claims_delivery() {
    use lockstep_client::{ReplicaStatus, StatusReport};
    // Without statements, this site may not apply settings, as if another were the primary.
    let service = Service { site: Some(Default::default()), recorded: Some(genesis(3)), ..sender(PAYMENTS) };
    let delivering = async |is_paused: bool| {
        let mut report = StatusReport::new(ReplicaStatus::unborn(genesis(3).voters[0], 1), None);
        let outbox = report.outbox.get_or_insert_default();
        outbox.declaration = Declaration::new(destinations(&service), vec![]);
        outbox.is_paused = is_paused;
        let mut seen = observed(3);
        seen.details.reports.insert(0, report);

        let api = serving(&[]);
        let cluster = Cluster { context: &api.context(), service: &service };
        let obstacles = Vec::from_iter(Delivery::default().declare(&cluster, &seen, false).await.err());
        let progress = Progress { obstacles, is_declared: true, worker: WorkerState::Elsewhere("a".into()) };
        conditions::status(&sender(PAYMENTS), &seen, &Decision::Converged, None, &[&progress], &at(1))
    };

    let running = delivering(false).await;
    assert!(conditions::links::tests::shown(&running, DELIVERING).starts_with("Unknown DeliveredElsewhere: site a"));
    assert!(conditions::is_ready(&running) && running.condition(conditions::RECONCILING).is_none());
    let paused = delivering(true).await;
    assert!(conditions::links::tests::shown(&paused, DELIVERING).starts_with("False DeliveryPaused"));
}
