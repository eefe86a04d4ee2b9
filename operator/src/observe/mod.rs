//! Observes a service: reads its objects from the API server and asks its replicas for their status.
//!
//! All reads bypass the watch cache, so that a decision never rests on state older than its own reconcile. Only
//! the Secrets with certificates are cached, by [`tls`].

pub mod byzantine;
mod canary;
mod links;
mod nodes;
pub mod obstacles;
mod sites;

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod as KubernetesPod, Secret};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::api::{Api, ListParams};
use lockstep_api::quantity::Amount;
use lockstep_types::{FaultModel, ReplicaId, ServiceId};

use crate::build;
use crate::cluster::context::Context;
use crate::cluster::error::Error;
use crate::cluster::read::{get, secret};
use crate::cluster::{link, replicas};
use crate::features::tls;
use crate::model::admin_key::AdminKey;
use crate::model::object::{
    MADE_FOR, NO_PRUNING, Object, REPLACING, REPLICA_ID, RESTORE, SERVICE_ID, STRANDED, annotation,
};
use crate::model::observed::{Claim, Details, Observed, Owner, Pod, Revision, Token, set_uid};
use crate::model::stranded::Outage;
use crate::model::validate::Service;
use crate::state::ServiceState;

/// Observes everything that belongs to `service`. `state` holds what earlier observations have read and verified.
pub async fn observe(context: &Context, service: &Service, state: &mut ServiceState) -> Result<Observed, Error> {
    let mut observed = as_reported(context, service, &mut state.features.tls).await?;
    canary::observe(context, service, &mut observed).await?;
    sites::observe(service, &mut observed).await;

    if service.fault_model == FaultModel::Byzantine {
        let secret = secret(context, service, &service.admin_key_name()).await?;
        observed.admin_key = AdminKey::read(service, secret.as_deref());
        byzantine::examine(service, &mut observed, &mut state.epochs).await;
    }
    observed.missing_links = links::observe(service, &observed, &mut state.links).await;
    Ok(observed)
}

/// Reads the objects, and takes the replicas at their word.
async fn as_reported(context: &Context, service: &Service, secrets: &mut tls::Store) -> Result<Observed, Error> {
    let ((token, objects), labelled, raw_claims) =
        tokio::try_join!(objects(context, service), pods(context, service), claims(context, service))?;
    let lookalikes = lookalikes(service, &labelled);
    let names = service.ordinals().map(|ordinal| (service.pod_name(ordinal), ordinal)).collect();
    let claims: BTreeMap<usize, Claim> =
        raw_claims.iter().map(|(ordinal, claim)| (*ordinal, read_claim(claim))).collect();

    let set = objects.iter().find_map(Object::as_stateful_set);
    let set_uid = set.and_then(|set| set_uid(set, &service.owner.uid));
    let now = Timestamp::now();
    let named = by_ordinal(labelled, &names);
    let owner = |pod: &KubernetesPod| Owner::read(&pod.metadata, (&service.name, set_uid), now);

    // The StatefulSet will adopt an orphaned pod, so that pod's TLS mode counts too.
    let ours_or_orphaned = named.iter().filter(|(_, pod)| matches!(owner(pod), Owner::Set | Owner::Orphan));
    let mut tls = link::modes(set, ours_or_orphaned.map(|(ordinal, pod)| (*ordinal, pod)));
    if tls::is_enabled(service, &tls) {
        tls.admin = secrets.refresh(context, service).await?;
    }

    let mut own_pods = BTreeMap::new();
    let mut foreign_pods = BTreeMap::new();
    for (ordinal, pod) in named {
        let owner = owner(&pod);
        if owner == Owner::Set {
            own_pods.insert(ordinal, pod);
        } else {
            foreign_pods.insert(ordinal, owner);
        }
    }

    // Terminating pods are asked too, because a pod must not be deleted by force while its replica responds.
    let address = |pod: &KubernetesPod| Some(replicas::address(pod.status.as_ref()?.pod_ip.as_ref()?));
    let addresses = own_pods.iter().filter_map(|(ordinal, pod)| Some((*ordinal, address(pod)?))).collect();
    let reports = link::contact_pods(service, &addresses, &mut tls).await;

    let mut pods = BTreeMap::new();
    for (ordinal, pod) in &own_pods {
        let replica = reports.get(ordinal).cloned().map(replicas::replica);
        let stranded = if replica.is_none() {
            let volume = raw_claims.get(ordinal).and_then(volume_name);
            nodes::stranded(context, pod, claims.get(ordinal), volume).await?
        } else {
            None
        };
        pods.insert(*ordinal, Pod::read(pod, replica, stranded, now));
    }

    Ok(Observed {
        token,
        revision: set.and_then(Revision::read),
        size: objects.iter().find_map(Object::replicas),
        budget: objects.iter().find_map(Object::min_available),
        objects: objects.into_iter().map(|object| (object.key(), object)).collect(),
        pods,
        foreign_pods,
        claims,
        addresses,
        lookalikes,
        details: Details { pods: own_pods, claims: raw_claims, reports, ..Details::default() },
        admin_key: AdminKey::Missing,
        byzantine: None,
        canary: Default::default(),
        sites: Default::default(),
        missing_links: Default::default(),
        tls,
    })
}

/// Reads the admin token and the objects that have the service's names. The returned Secret has only its metadata.
async fn objects(context: &Context, service: &Service) -> Result<(Token, Vec<Object>), Error> {
    let name = &service.name;
    let token_name = service.token_name();
    let peers_name = service.peers_name();
    let (secret, account, peers, clients, budget, set) = tokio::try_join!(
        secret(context, service, &token_name),
        get(context, service, name),
        get(context, service, &peers_name),
        get(context, service, name),
        get(context, service, name),
        get(context, service, name),
    )?;
    let token = secret.as_deref().map_or(Token::Missing, read_token);
    let objects = [
        secret.map(|secret| Object::Secret(Box::new(Secret { metadata: secret.metadata, ..Default::default() }))),
        account.map(Object::ServiceAccount),
        peers.map(Object::Service),
        clients.map(Object::Service),
        budget.map(Object::PodDisruptionBudget),
        set.map(Object::StatefulSet),
    ];
    Ok((token, objects.into_iter().flatten().collect()))
}

fn read_token(secret: &Secret) -> Token {
    let bytes = secret.data.as_ref().and_then(|data| data.get(build::TOKEN_KEY));
    let text = bytes.and_then(|bytes| String::from_utf8(bytes.0.clone()).ok());
    match text {
        Some(token) if !token.trim().is_empty() => Token::Present(token),
        Some(_) | None => Token::Malformed,
    }
}

async fn pods(context: &Context, service: &Service) -> Result<Vec<KubernetesPod>, Error> {
    let api: Api<KubernetesPod> = Api::namespaced(context.client.clone(), &service.namespace);
    let list = ListParams::default().labels(&build::selector_text(&service.name));
    Ok(api.list(&list).await.map_err(Error::kube("failed to list pods"))?.items)
}

/// Finds the running or pending pods that have the replicas' labels but not a replica's name. The flag is true if the
/// disruption budget counts the pod as healthy.
fn lookalikes(service: &Service, labelled: &[KubernetesPod]) -> BTreeMap<String, bool> {
    let mut lookalikes = BTreeMap::new();
    for pod in labelled {
        let is_replica = service.ordinal(&pod.name_any()).is_some();
        if is_replica || pod.metadata.deletion_timestamp.is_some() {
            continue;
        }
        let status = pod.status.clone().unwrap_or_default();
        let has_ended = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
        if has_ended {
            continue;
        }

        let mut conditions = status.conditions.iter().flatten();
        let is_ready = conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True");
        // A copy of a replica's pod can have even this label.
        let is_selected = pod.labels().get(build::POD_NAME_LABEL).is_some_and(|name| service.ordinal(name).is_some());
        lookalikes.insert(pod.name_any(), is_ready && is_selected);
    }
    lookalikes
}

/// Reads the claims of all possible ordinals, because the claims of removed replicas outlive their pods.
async fn claims(context: &Context, service: &Service) -> Result<BTreeMap<usize, PersistentVolumeClaim>, Error> {
    let api: Api<PersistentVolumeClaim> = Api::namespaced(context.client.clone(), &service.namespace);
    let list = ListParams::default().labels(&build::selector_text(&service.name));
    let claims = api.list(&list).await.map_err(Error::kube("failed to list volume claims"))?;
    let names = service.ordinals().map(|ordinal| (service.claim_name(ordinal), ordinal)).collect();
    let mut claims = by_ordinal(claims.items, &names);
    // A claim that was created by hand, to rebind a volume, may lack the labels. The pod uses it anyway.
    for (name, ordinal) in names.iter().filter(|(_, ordinal)| service.is_stopped() || **ordinal < service.replicas) {
        if !claims.contains_key(ordinal)
            && let Some(claim) = api.get_opt(name).await.map_err(Error::kube("failed to read a volume claim"))?
        {
            claims.insert(*ordinal, claim);
        }
    }
    Ok(claims)
}

fn volume_name(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())
}

fn read_claim(claim: &PersistentVolumeClaim) -> Claim {
    let metadata = &claim.metadata;
    let requests = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
    let capacity = claim.status.as_ref().and_then(|status| status.capacity.as_ref());
    let storage = |amounts: &BTreeMap<String, Quantity>| Amount::parse(&amounts.get("storage")?.0);
    let owners = metadata.owner_references.iter().flatten();
    Claim {
        uid: metadata.uid.clone().unwrap_or_default(),
        owners: owners.map(|owner| (owner.uid.clone(), owner.kind.clone())).collect(),
        request: requests.and_then(storage),
        capacity: capacity.and_then(storage),
        terminating: metadata.deletion_timestamp.is_some(),
        made_for: annotation(metadata, MADE_FOR).map(str::to_owned),
        service: annotation(metadata, SERVICE_ID).and_then(ServiceId::parse),
        restore: annotation(metadata, RESTORE).map(str::to_owned),
        replica: annotation(metadata, REPLICA_ID).and_then(ReplicaId::parse),
        outage: annotation(metadata, STRANDED).and_then(Outage::read),
        replacing: annotation(metadata, REPLACING).map(str::to_owned),
        vacant: if is_vacant(claim) { metadata.resource_version.clone() } else { None },
        prunable: annotation(metadata, NO_PRUNING[0].0).is_none(),
    }
}

/// Returns true if the claim certainly holds no data. See [`Claim::vacant`].
fn is_vacant(claim: &PersistentVolumeClaim) -> bool {
    let has = |name| annotation(&claim.metadata, name).is_some();
    let is_pending = claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Pending");
    let is_plain = claim
        .spec
        .as_ref()
        .is_some_and(|spec| spec.data_source.is_none() && spec.data_source_ref.is_none() && spec.selector.is_none());
    has(MADE_FOR) && !has(SERVICE_ID) && is_pending && is_plain && volume_name(claim).is_none()
}

/// Keys the objects by the ordinals that `names` gives them, and drops those with other names.
fn by_ordinal<K: kube::Resource>(objects: Vec<K>, names: &BTreeMap<String, usize>) -> BTreeMap<usize, K> {
    let ordinal = |object: &K| names.get(object.meta().name.as_deref()?).copied();
    objects.into_iter().filter_map(|object| Some((ordinal(&object)?, object))).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn claim_is_vacant_only_if_nothing_suggests_data() {
        let vacant = |edit: &dyn Fn(&mut serde_json::Value)| {
            let mut claim = json!({
                "metadata": {"resourceVersion": "7", "annotations": {MADE_FOR: "resource"}},
                "spec": {}, "status": {"phase": "Pending"},
            });
            edit(&mut claim);
            read_claim(&serde_json::from_value(claim).expect("a claim")).vacant
        };
        assert_eq!(vacant(&|_| {}).as_deref(), Some("7"));
        let source = json!({"kind": "VolumeSnapshot", "name": "backup"});
        for (part, field, value) in [
            ("metadata", "annotations", json!({})),
            ("metadata", "annotations", json!({MADE_FOR: "resource", SERVICE_ID: "09".repeat(16)})),
            ("spec", "volumeName", json!("pv-2")),
            ("spec", "dataSource", source.clone()),
            ("spec", "dataSourceRef", source),
            ("spec", "selector", json!({})),
            ("status", "phase", json!("Bound")),
            ("status", "phase", json!("Lost")),
            ("status", "phase", json!(null)),
        ] {
            assert_eq!(vacant(&|claim| claim[part][field] = value.clone()), None, "{part}.{field}");
        }
    }

    #[test]
    fn only_a_ready_copy_counts_for_the_budget() {
        let pod = |name: &str, label: Option<&str>, phase: &str, ready: &str| {
            let labels = label.map(|label| json!({build::POD_NAME_LABEL: label}));
            let status = json!({"phase": phase, "conditions": [{"type": "Ready", "status": ready}]});
            serde_json::from_value(json!({"metadata": {"name": name, "labels": labels}, "status": status}))
                .expect("a pod")
        };
        let pods = [
            pod("kv-0", Some("kv-0"), "Running", "True"),
            pod("copy", Some("kv-0"), "Running", "True"),
            pod("labelled", None, "Running", "True"),
            pod("starting", Some("kv-0"), "Pending", "False"),
            pod("ended", Some("kv-0"), "Succeeded", "False"),
        ];
        let expected = [("copy", true), ("labelled", false), ("starting", false)].map(|(name, it)| (name.into(), it));
        assert_eq!(lookalikes(&crate::model::validate::tests::example(), &pods), expected.into());
    }

    #[test]
    fn claim_is_read_with_its_annotations_and_volume() {
        let outage = r#"{"pod":"uid-2","hosts":["n3"],"since":"2027-01-15T08:00:00Z"}"#;
        let id = "09".repeat(16);
        let claim: PersistentVolumeClaim = serde_json::from_value(json!({
            "metadata": {"uid": "claim-2", "deletionTimestamp": "2027-01-15T09:00:00Z", "annotations": {
                "lockstep.dev/service-id": id, "lockstep.dev/made-for": "resource", "lockstep.dev/replica-id": id,
                "lockstep.dev/stranded": outage, "lockstep.dev/replacing": "uid-2", "lockstep.dev/restore": "mark",
            }, "ownerReferences": [{"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "kv", "uid": "set"}]},
            "spec": {"volumeName": "pv-2", "resources": {"requests": {"storage": "2Gi"}}},
            "status": {"capacity": {"storage": "1Gi"}},
        }))
        .expect("a claim");
        assert_eq!(volume_name(&claim), Some("pv-2"));
        let expected = Claim {
            uid: "claim-2".into(),
            owners: [("set".to_owned(), "StatefulSet".to_owned())].into(),
            request: Amount::parse("2Gi"),
            capacity: Amount::parse("1Gi"),
            terminating: true,
            made_for: Some("resource".to_owned()),
            service: ServiceId::parse(&id),
            restore: Some("mark".into()),
            replica: ReplicaId::parse(&id),
            outage: Outage::read(outage),
            replacing: Some("uid-2".into()),
            vacant: None,
            prunable: true,
        };
        assert!(expected.outage.is_some());
        assert_eq!(read_claim(&claim), expected);
        let fresh: PersistentVolumeClaim =
            serde_json::from_value(json!({"metadata": {}, "spec": {"volumeName": ""}})).expect("a claim");
        assert_eq!(volume_name(&fresh), None);
        assert_eq!((read_claim(&fresh).outage, read_claim(&fresh).replacing), (None, None));
    }
}
