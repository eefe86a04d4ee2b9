//! Brings `spec.labels` to the objects that are not applied as a whole: the claims and the Secrets.
//!
//! The claim template of a StatefulSet is immutable. If it lacks the labels, a policy that demands them would reject
//! the claim of every new replica, so the operator creates that claim.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Secret};
use kube::ResourceExt;
use serde_json::{Map, Value, json};

use crate::build::{self, ClaimTemplate};
use crate::cluster::error::Error;
use crate::cluster::namespace::Cluster;
use crate::model::object::{APPLIED_LABELS, Ownership, annotation, has_user_labels, user_label_keys};
use crate::model::observed::Observed;
use crate::model::problem::Problem;
use crate::model::validate::Service;

/// Updates the labels, and creates missing claims. A service whose claims have their labels causes no request.
pub async fn step(cluster: &Cluster<'_>, observed: &Observed) -> Option<Problem> {
    // Before that, the claims may be those of another service, and a template that nothing has used is replaced.
    cluster.service.recorded.as_ref()?;
    let result = async {
        relabel(cluster, observed).await?;
        for claim in missing_claims(cluster.service, observed) {
            cluster.create(&claim).await?;
        }
        Ok::<(), Error>(())
    };
    match result.await {
        Ok(()) => None,
        // The observation was outdated, and the next reconcile looks again.
        Err(error) if error.is_conflict() => None,
        Err(error) => Some(Problem::from(error)),
    }
}

/// The claims record which labels came from the spec, so they are patched last.
async fn relabel(cluster: &Cluster<'_>, observed: &Observed) -> Result<(), Error> {
    let service = cluster.service;
    let keys = user_label_keys(service);
    let id = service.recorded.as_ref().map(|genesis| genesis.service);
    let is_own =
        |ordinal: &usize| observed.claims.get(ordinal).is_some_and(|claim| claim.service == id && !claim.terminating);
    let is_current = |claim: &PersistentVolumeClaim| {
        has_user_labels(service, claim.metadata.labels.as_ref())
            && annotation(&claim.metadata, APPLIED_LABELS) == keys.as_deref()
    };
    let claims = observed.details.claims.iter().filter(|(ordinal, claim)| is_own(ordinal) && !is_current(claim));
    let claims: Vec<_> = claims.map(|(_, claim)| claim).collect();
    if claims.is_empty() {
        return Ok(());
    }

    // In a merge patch, null removes a label. Those that the spec still has get their values back.
    let former_lists = claims.iter().filter_map(|claim| annotation(&claim.metadata, APPLIED_LABELS));
    let former_keys = former_lists.flat_map(|keys| keys.split(','));
    let mut labels: Map<_, _> = former_keys.map(|key| (key.to_owned(), Value::Null)).collect();
    labels.extend(service.labels.iter().map(|(key, value)| (key.clone(), json!(value))));

    let fixed = [service.token_name(), service.admin_key_name(), service.delivery_key_name()];
    for name in fixed.iter().chain([&service.tls.ca_secret]).chain(service.tls.holder_secrets()) {
        let ownership = cluster.get::<Secret>(name).await?.map(|secret| Ownership::of(service, &secret.metadata));
        if matches!(ownership, Some(Ownership::Ours | Ownership::Orphan)) {
            cluster.patch_metadata::<Secret>(name, json!({"labels": labels})).await?;
        }
    }
    for claim in claims {
        let metadata = json!({"labels": labels, "annotations": {APPLIED_LABELS: keys}});
        cluster.patch_metadata::<PersistentVolumeClaim>(&claim.name_any(), metadata).await?;
    }
    Ok(())
}

/// Returns the claims that the StatefulSet is about to create without the labels, with the labels.
fn missing_claims(service: &Service, observed: &Observed) -> Vec<PersistentVolumeClaim> {
    let lacks_labels = |template: ClaimTemplate| !has_user_labels(service, template.labels.as_ref());
    let Some(set) = observed.stateful_set().filter(|set| ClaimTemplate::read(set).is_some_and(lacks_labels)) else {
        return vec![];
    };
    let ordinals = 0..observed.size.unwrap_or(0).min(service.replicas);
    let missing =
        ordinals.filter(|ordinal| !observed.claims.contains_key(ordinal) && !observed.pods.contains_key(ordinal));
    let labelled = |mut claim: PersistentVolumeClaim| {
        claim.labels_mut().extend(service.labels.clone());
        claim
    };
    missing.map(|ordinal| labelled(build::claim_of(service, set, ordinal))).collect()
}
