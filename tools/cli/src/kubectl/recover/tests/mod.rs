//! Tests of `kubectl lockstep recover` against a fake API server.

mod sites;

use std::sync::{Arc, Mutex};

use clap::FromArgMatches;
use http::{Request, Response};
use k8s_openapi::ByteString;
use kube::Client;
use kube::client::Body;
use lockstep_client::genesis_to_json;
use lockstep_client::proof::SecretKey;
use lockstep_types::{Genesis, ReplicaId};
use serde_json::{Value, json};

use super::*;
use crate::fixtures;
use crate::output::tools::Tools;

/// The method, the last part of the path and the body of each write.
type Writes = Arc<Mutex<Vec<(String, Value)>>>;

fn arguments(line: &str) -> RecoverArgs {
    RecoverArgs::from_arg_matches(&command().get_matches_from(format!("recover {line}").split_whitespace())).unwrap()
}

/// Returns a service `kv` of five replicas, with these further fields.
fn service(fields: &str) -> ReplicatedService {
    let yaml = include_str!("../../../../../../examples/kv.yaml").replace("replicas: 3", "replicas: 5");
    serde_saphyr::from_str(&format!("{yaml}\n  {fields}\nstatus: {{serviceId: old}}")).unwrap()
}

/// Returns the termination message of the pod that inspects `claim`.
fn report(claim: &str) -> Value {
    let (service, height, block) = match claim {
        "data-kv-0" => ("old", 7, "a"),
        "data-kv-1" => ("old", 9, "b"),
        _ => ("other", 99, "c"),
    };
    json!({"volumes": [{"path": "/volume", "service": service, "height": height, "block": block.repeat(64)}]})
}

/// Serves three bound claims, a pending one, and `ready` ready pods. The new service ends in the phase `restore`.
fn respond(line: &str, body: &Value, writes: &[(String, Value)], ready: usize, restore: &str) -> Option<Value> {
    let list = |items: Vec<Value>| json!({"metadata": {}, "items": items});
    let written = |line: &'static str| writes.iter().filter(move |write| write.0 == line).map(|write| write.1.clone());
    let named = |mut pod: Value| {
        pod["metadata"]["name"] = pod["metadata"]["generateName"].clone();
        pod
    };
    Some(match line {
        "GET kv" => {
            let container = json!({"name": "replica", "image": "lockstep:1"});
            let spec = json!({"containers": [container], "securityContext": {"fsGroup": 7}});
            json!({"metadata": {}, "spec": {"selector": {}, "template": {"spec": spec}}})
        }
        "GET persistentvolumeclaims" => {
            let claims =
                [("kv-0", "Bound"), ("kv-1", "Bound"), ("kv-2", "Bound"), ("kv-3", "Pending"), ("kv-b-0", "Bound")];
            let claim =
                |(name, phase)| json!({"metadata": {"name": format!("data-{name}")}, "status": {"phase": phase}});
            list(claims.map(claim).into())
        }
        "GET pods of the inspection" => list(written("POST pods").map(named).collect()),
        "GET pods" => {
            let pod = |ordinal: usize| {
                let ready = json!({"type": "Ready", "status": if ordinal < ready { "True" } else { "False" }});
                let spec = json!({"containers": [], "nodeName": format!("node-{ordinal}")});
                json!({"metadata": {"name": format!("kv-{ordinal}")}, "spec": spec, "status": {"conditions": [ready]}})
            };
            list((0..5).map(pod).collect())
        }
        "POST pods" => {
            let message =
                report(body["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"].as_str()?).to_string();
            let state = json!({"terminated": {"exitCode": 0, "message": message}});
            json!({"metadata": {}, "status": {"containerStatuses": [{"name": "inspection", "state": state}]}})
        }
        "GET kv-admin-key" => {
            let voters = (1..=4).map(|number| ReplicaId::from_bytes([number; 16])).collect();
            let genesis = Genesis { fault_model: lockstep_types::FaultModel::Byzantine, voters, ..fixtures::genesis() };
            let [genesis, key] =
                [genesis_to_json(&genesis), SecretKey::generate().to_pem()].map(|text| ByteString(text.into()));
            json!({"metadata": {}, "data": {"genesis.json": genesis, "key.pem": key}})
        }
        "POST replicatedservices" => body.clone(),
        "GET kv-recovered" => {
            let mut created = written("POST replicatedservices").next()?;
            let ready = json!({"type": "Ready", "status": "True", "reason": "", "message": "",
                               "lastTransitionTime": "2027-01-15T08:00:00Z"});
            created["status"] = json!({"conditions": [ready], "restore": {"phase": restore, "message": "it failed"}});
            created
        }
        _ => json!({"metadata": {}}),
    })
}

fn server(ready: usize, restore: &'static str) -> (Access, Writes) {
    serve(move |_, line, body, writes| respond(line, body, writes, ready, restore))
}

/// Returns a client whose requests go to `respond`, with their path, their line, their body and the earlier writes. A
/// string is sent as plain text.
fn serve(
    respond: impl Fn(&str, &str, &Value, &[(String, Value)]) -> Option<Value> + Send + Sync + 'static,
) -> (Access, Writes) {
    let respond = Arc::new(respond);
    let writes = Writes::default();
    let shared = writes.clone();
    let service = tower::service_fn(move |request: Request<Body>| {
        let writes = shared.clone();
        let respond = respond.clone();
        async move {
            let (head, body) = request.into_parts();
            let body: Value = serde_json::from_slice(&body.collect_bytes().await?).unwrap_or_default();
            let of =
                if head.uri.query().is_some_and(|it| it.contains("inspection")) { " of the inspection" } else { "" };
            let line = format!("{} {}{of}", head.method, head.uri.path().rsplit('/').next().unwrap());
            let mut writes = writes.lock().unwrap();
            let reply = respond(head.uri.path(), &line, &body, &writes);
            writes.extend((head.method != "GET").then_some((line, body)));
            let missing = json!({"kind": "Status", "status": "Failure", "reason": "NotFound", "code": 404});
            let (code, reply) = reply.map_or((404, missing), |reply| (200, reply));
            let text = reply.as_str().map_or_else(|| reply.to_string(), str::to_owned);
            Ok::<_, kube::Error>(Response::builder().status(code).body(Body::from(text.into_bytes())).unwrap())
        }
    });
    (Access { client: Client::new(service, "apps"), namespace: "apps".into(), tools: Tools::new(None, None) }, writes)
}

#[tokio::test]
async fn most_advanced_volume_of_the_service_becomes_a_new_service() {
    let (access, writes) = server(2, "Completed");
    recover(&access, &service(""), &arguments("--yes --replicas 3")).await.unwrap();
    let writes = writes.lock().unwrap();
    let lines: Vec<&str> =
        writes.iter().map(|(line, _)| line.trim_end_matches(|it: char| "-012".contains(it))).collect();
    let creation = ["PATCH data-kv", "POST replicatedservices"];
    assert_eq!(lines, [&["POST pods"; 3][..], &["DELETE inspect-data-kv"; 3], &creation].concat());
    let consent = json!({"metadata": {"labels": {"allow.lockstep.dev/kv-recovered": "true"}}});
    assert_eq!(writes[6], ("PATCH data-kv-1".to_owned(), consent));

    let pod = writes.iter().map(|(_, pod)| &pod["spec"]).find(|pod| pod["nodeName"] == "node-1").unwrap();
    assert_eq!(pod["volumes"][0]["persistentVolumeClaim"], json!({"claimName": "data-kv-1", "readOnly": true}));
    assert_eq!(pod["securityContext"], json!({"supplementalGroups": [7]}));
    let spec = &writes[7].1["spec"];
    assert_eq!(spec["restore"], json!({"volume": {"claimName": "data-kv-1", "block": "b".repeat(64)}}));
    assert_eq!(spec["replicas"], 3);
}

#[tokio::test]
async fn byzantine_volume_must_have_the_genesis_of_the_admin() {
    let mut old = service("");
    (old.spec.fault_model, old.spec.replicas) = (FaultModel::Byzantine, 4);
    let error = recover(&server(0, "Completed").0, &old, &arguments("--yes")).await.unwrap_err().to_string();
    assert!(error.contains("data-kv-1: unusable: it contradicts genesis.json"), "{error}");
}

#[tokio::test]
async fn missing_pending_and_foreign_volumes_are_listed() {
    let volumes = inspect::volumes(&server(0, "").0, &service(""), &[], &arguments("")).await.unwrap();
    let errors: Vec<_> = volumes.iter().map(|volume| volume.error.as_deref().unwrap_or_default()).collect();
    let lost = ["lost; the claim has no volume", "lost; the claim does not exist"];
    assert_eq!(errors, ["", "", "it belongs to service other", lost[0], lost[1]]);
}

#[tokio::test]
async fn quorum_or_bad_option_stops_the_command_before_any_write() {
    for (ready, line, error) in [
        (3, "--yes", "has a quorum: 3 of 5 replicas are ready"),
        (0, "--yes --replicas 2", "replicas must be 1, 3, 5 or 7"),
        (0, "--yes --name Other", "must be a DNS label"),
    ] {
        let (access, writes) = server(ready, "Completed");
        let found = recover(&access, &service(""), &arguments(line)).await.unwrap_err().to_string();
        assert!(found.contains(error) && writes.lock().unwrap().is_empty(), "{found}");
    }
}

#[tokio::test]
async fn inspection_creates_no_service_and_a_failed_restore_is_an_error() {
    let (access, writes) = server(0, "Failed");
    recover(&access, &service(""), &arguments("--inspect")).await.unwrap();
    assert!(writes.lock().unwrap().iter().all(|(line, _)| !line.contains("replicatedservices")));
    assert_eq!(recover(&access, &service(""), &arguments("--yes")).await.unwrap_err().to_string(), "it failed");
}

#[test]
fn new_service_shares_no_identity_port_or_secret_with_the_old_one() {
    let old = service(&format!(
        "serviceId: {}\n  service: {{type: NodePort, nodePort: 30400}}\n  \
         tls: {{clientCertificates: [{{secretName: app, role: read}}]}}",
        "a".repeat(32)
    ));
    let successor = Successor::of(&old, &arguments("--name kv2")).unwrap();
    assert_eq!(successor.notes.len(), 2, "{:?}", successor.notes);
    let spec = json!(successor.restoring(&Default::default()).unwrap().spec);
    assert_eq!((&spec["serviceId"], &spec["service"]), (&Value::Null, &json!({"type": "NodePort"})));
    assert_eq!(spec["tls"]["clientCertificates"][0]["secretName"], "kv2-app");
}

#[test]
fn versions_are_raised_only_in_a_key_value_service() {
    let (mut old, args) = (service(""), arguments("--raise-versions 1000"));
    let new = Successor::of(&old, &args).unwrap().restoring(&Default::default()).unwrap();
    assert_eq!(new.spec.restore.unwrap().raise_versions, Some(1000));
    old.spec.state_machine.builtin = "Etcd".to_owned();
    assert!(Successor::of(&old, &args).unwrap_err().to_string().contains("only to a key-value service"));
}
