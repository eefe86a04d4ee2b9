//! Tests of the condition SecurityWarning.

use lockstep_api::resource::{Status, TlsLevel};
use lockstep_types::FaultModel;
use serde_json::{Value, json};

use super::with;
use crate::cluster::fake_api::{FakeApi, Reply};
use crate::cluster::namespace::Cluster;
use crate::conditions::tests::{at, observed};
use crate::conditions::{self, SECURITY_WARNING};
use crate::decide::Decision;
use crate::features::{security, tls};
use crate::model::validate::Service;

/// Returns the status of a service whose pods have the TLS `level`, and whose Secrets have these labels.
async fn status(service: &Service, level: TlsLevel, labels: Value) -> Status {
    let api = FakeApi::new(move |_: &str, _: &str| Reply::Ok(json!({"metadata": {"labels": labels}})));
    let findings = security::step(&Cluster { context: &api.context(), service }).await;
    let mut tls = tls::Step::default();
    tls.status.get_or_insert_default().clients = level;
    let status = conditions::status(service, &observed(3), &Decision::Converged, None, &[&tls, &findings], &at(1));
    assert_eq!(status.conditions.iter().filter(|it| it.type_ != SECURITY_WARNING && it.status == "True").count(), 3);
    status
}

fn reason(status: &Status) -> Option<&str> {
    status.condition(SECURITY_WARNING).map(|warning| warning.reason.as_str())
}

#[tokio::test]
async fn exposed_service_without_authentication_gets_only_a_warning() {
    let required = with("service: {type: LoadBalancer}\n  tls: {clients: Required}");
    let mut guests = required.clone();
    guests.etcd.client_certificate_optional = Some(true);
    for (service, level, warns) in [
        (with(""), TlsLevel::Plaintext, false),
        (with("service: {type: ClusterIP}"), TlsLevel::Optional, false),
        (with("service: {type: NodePort}"), TlsLevel::Optional, true),
        (with("service: {type: LoadBalancer}"), TlsLevel::Plaintext, true),
        (
            Service { fault_model: FaultModel::Byzantine, ..with("service: {type: NodePort}") },
            TlsLevel::Optional,
            false,
        ),
        (required.clone(), TlsLevel::Optional, true),
        (required, TlsLevel::Required, false),
        (guests, TlsLevel::Required, true),
    ] {
        let status = status(&service, level, json!({})).await;
        assert_eq!(reason(&status), warns.then_some("ExposedWithoutAuthentication"), "{:?} {level:?}", service.network);
    }
}

#[tokio::test]
async fn only_what_an_earlier_release_used_is_exempt_until_it_is_labelled() {
    let using = |secret: &str| with(&format!("backup: {{store: {{s3: {{bucket: b, credentialsSecret: {secret}}}}}}}"));
    let exempt = |status: &Status| status.consent.clone().expect("a record").exempt;
    let new = status(&using("keys"), TlsLevel::Optional, json!({})).await;
    let later = status(&Service { status: new, ..using("keys") }, TlsLevel::Optional, json!({})).await;
    assert_eq!((exempt(&later), reason(&later)), (vec![], None));

    let mut previous = later;
    previous.consent = None;
    let label = json!({"allow.lockstep.dev/kv": "true"});
    for (secret, labels, expected, warning) in [
        ("keys", json!({}), &["secret/keys"][..], Some("ConsentMissing")),
        ("theirs", json!({}), &["secret/keys"], None),
        ("keys", label, &[], None),
        ("keys", json!({}), &[], None),
    ] {
        previous = status(&Service { status: previous, ..using(secret) }, TlsLevel::Optional, labels).await;
        assert!(exempt(&previous) == expected && reason(&previous) == warning, "{secret}: {previous:?}");
    }
}
