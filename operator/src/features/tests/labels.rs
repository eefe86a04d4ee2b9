//! Tests of `spec.labels`.

use serde_json::{Value, json};

use super::with;
use crate::build::command_pod::{CommandPod, typed};
use crate::build::{self, tests::objects};
use crate::cluster::fake_api::{FakeApi, Reply};
use crate::cluster::namespace::Cluster;
use crate::features::labels;
use crate::model::observed::{Claim, Observed};
use crate::model::validate::Service;

const TEAM: &str = "labels: {team: shop}";

/// Returns the objects of `built`, and its first `claims`.
fn observed(built: &Service, claims: usize) -> Observed {
    let objects = objects(built).into_iter().map(|object| (object.key(), object)).collect();
    let mut observed = Observed { objects, size: Some(3), ..Observed::default() };
    for ordinal in 0..claims {
        let claim = build::claim_of(built, observed.stateful_set().expect("a StatefulSet"), ordinal);
        observed.details.claims.insert(ordinal, claim);
        observed
            .claims
            .insert(ordinal, Claim { service: built.recorded.as_ref().map(|it| it.service), ..Claim::default() });
    }
    observed
}

/// Returns the name in each write, and its labels. The service owns its token, and someone else has its other Secrets.
async fn writes(service: &Service, observed: &Observed) -> Vec<(String, Value)> {
    let token = json!(build::token_secret(service, "token"));
    let api = FakeApi::new(move |_: &str, path: &str| {
        Reply::Ok(if path.ends_with("/kv-admin") { token.clone() } else { json!({"metadata": {}}) })
    });
    assert_eq!(labels::step(&Cluster { context: &api.context(), service }, observed).await, None);
    let write = |(line, body): (String, Value)| {
        let name = body["metadata"]["name"].as_str().or_else(|| line.split('?').next()?.rsplit('/').next());
        (name.expect("a name").to_owned(), body["metadata"]["labels"].clone())
    };
    api.requests().into_iter().filter(|(line, _)| !line.starts_with("GET")).map(write).collect()
}

#[test]
fn every_new_object_has_the_labels() {
    let service = with(&format!("{TEAM}\n  networkPolicy: {{}}"));
    let mut all: Vec<Value> = objects(&service).iter().map(|object| object.to_json()).collect();
    let set = all.last().expect("the StatefulSet").clone();
    all.extend([set["spec"]["template"].clone(), json!(build::claim_of(&service, &typed(set), 0))]);
    all.extend([json!(build::token_secret(&service, "token")), json!(build::certificate_secret(&service, "tls"))]);
    all.push(json!(build::network_policy(&service, "system")));
    all.push(json!(CommandPod::new(&service, vec![]).finish(&service, Default::default())));
    for object in all {
        assert_eq!(object["metadata"]["labels"]["team"], "shop", "{object}");
    }
}

#[tokio::test]
async fn existing_claims_and_secrets_gain_and_lose_the_labels() {
    let (plain, labelled) = (with(""), with(TEAM));
    for service in [&plain, &labelled] {
        assert_eq!(writes(service, &observed(service, 2)).await, []);
    }
    for (before, after, patch) in
        [(&plain, &labelled, json!({"team": "shop"})), (&labelled, &plain, json!({"team": null}))]
    {
        let expected = ["kv-admin", "data-kv-0", "data-kv-1", "data-kv-2"].map(|name| (name.to_owned(), patch.clone()));
        assert_eq!(writes(after, &observed(before, 3)).await, expected);
    }
}

#[tokio::test]
async fn claim_is_created_if_the_template_would_give_it_no_labels() {
    let (name, labels) = writes(&with(TEAM), &observed(&with(""), 2)).await.pop().expect("a write");
    assert_eq!(
        (&*name, &labels["team"], &labels["app.kubernetes.io/instance"]),
        ("data-kv-2", &json!("shop"), &json!("kv"))
    );
}
