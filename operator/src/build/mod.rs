//! Builds the desired objects of a service. The same inputs always give the same objects.
//!
//! A service has a ServiceAccount, two Services, a PodDisruptionBudget and a StatefulSet, plus a Secret that is
//! created once. All are named after the resource and owned by it. The StatefulSet creates the pods and volume claims.
//! A Byzantine service also has a Secret for its admin key, which no pod mounts. The Secrets with certificates, the
//! NetworkPolicy and the objects of the [`web`] port are written by [features](crate::features).
//!
//! Changing the pod template restarts the replicas of every service when the operator is upgraded. A test pins the
//! hashes of the objects, so that this cannot happen by accident.

pub mod canary;
pub mod command_pod;
mod metadata;
mod network;
mod pod;
mod policy;
pub mod restore;
mod set;
pub mod site;
mod tls;
pub mod trial;
pub mod web;
mod zones;

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use k8s_openapi::{ByteString, Metadata};
use lockstep_api::resource::ADMIN_KEY_ENTRY;
use serde::Serialize;

use crate::build::restore::await_restore;
use crate::model::drift;
use crate::model::object::{HASH, NO_PRUNING, Object};
use crate::model::observed::tls::TlsMode;
use crate::model::validate::Service;

pub use metadata::{POD_NAME_LABEL, meta, selector_text};
use metadata::{int, replica_selector};
pub use pod::template as pod_template;
pub use pod::{CLIENT_PORT, METRICS_PORT, PEER_PORT, TOKEN_KEY};
pub use policy::network_policy;
pub use set::{ClaimTemplate, claim_of, has_class};
pub use tls::certificate_secret;

/// The values in the objects that depend on the service's current membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizing {
    /// The StatefulSet's `spec.replicas`.
    pub pods: usize,
    /// The disruption budget's `spec.minAvailable`.
    pub min_available: usize,
}

/// Builds the objects, in the order in which they are applied. `existing` is the StatefulSet in the cluster, whose
/// claim template cannot be changed. `tls` is `None` for pods without certificates.
pub fn build(service: &Service, sizing: Sizing, existing: Option<&StatefulSet>, tls: Option<&TlsMode>) -> Vec<Object> {
    let template = existing.and_then(ClaimTemplate::read).unwrap_or_else(|| ClaimTemplate::new(service));
    let set = await_restore(set::stateful_set(service, sizing.pods, template), service, existing);
    let mut set = zones::spread(set, service, existing);
    if let Some(tls) = tls
        && let Some(pod) = set.spec.as_mut().and_then(|spec| spec.template.spec.as_mut())
    {
        tls.add_to(pod, service);
    }
    vec![
        Object::ServiceAccount(with_hash(account(service))),
        Object::Service(with_hash(network::peers(service))),
        Object::Service(with_hash(network::clients(service))),
        Object::PodDisruptionBudget(with_hash(budget(service, sizing.min_available))),
        // The StatefulSet comes last, because its pods need the account and their DNS names when they start.
        Object::StatefulSet(with_hash(set)),
    ]
}

/// Builds the Secret that holds the admin token.
pub fn token_secret(service: &Service, token: &str) -> Secret {
    Secret {
        metadata: meta(service, service.token_name()),
        data: Some(BTreeMap::from([(TOKEN_KEY.to_owned(), ByteString(token.as_bytes().to_vec()))])),
        type_: Some("Opaque".to_owned()),
        ..Default::default()
    }
}

/// Builds the Secret that holds an admin key. Like a claim, it has no owner at first, and Argo CD must not prune it.
pub fn admin_key_secret(service: &Service, pem: &str) -> Secret {
    let annotations = Some(NO_PRUNING.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
    Secret {
        metadata: ObjectMeta { owner_references: None, annotations, ..meta(service, service.admin_key_name()) },
        data: Some(BTreeMap::from([(ADMIN_KEY_ENTRY.to_owned(), ByteString(pem.as_bytes().to_vec()))])),
        type_: Some("Opaque".to_owned()),
        ..Default::default()
    }
}

/// Builds the pods' ServiceAccount. It has no permissions and only keeps the pods off the namespace's default account.
fn account(service: &Service) -> ServiceAccount {
    ServiceAccount {
        metadata: meta(service, service.name.clone()),
        automount_service_account_token: Some(false),
        ..Default::default()
    }
}

fn budget(service: &Service, min_available: usize) -> PodDisruptionBudget {
    // A fenced or lagging replica is not ready but still votes, so it may go only while a quorum is ready without it.
    // Kubernetes never considers a budget of zero healthy, so that policy would pin a single replica to its node.
    let policy = if min_available == 0 { "AlwaysAllow" } else { "IfHealthyBudget" };
    PodDisruptionBudget {
        metadata: meta(service, service.name.clone()),
        spec: Some(PodDisruptionBudgetSpec {
            min_available: Some(IntOrString::Int(int(min_available))),
            unhealthy_pod_eviction_policy: Some(policy.to_owned()),
            selector: Some(replica_selector(service)),
            ..Default::default()
        }),
        status: None,
    }
}

/// Annotates an object with its own hash, for drift detection.
fn with_hash<K: Metadata<Ty = ObjectMeta> + Serialize>(mut object: K) -> Box<K> {
    let hash = drift::hash(&serde_json::to_value(&object).expect("a Kubernetes object serializes"));
    object.metadata_mut().annotations.get_or_insert_default().insert(HASH.to_owned(), hash);
    Box::new(object)
}

#[cfg(test)]
pub mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::decide;
    use crate::model::object::{self, Kind, ObjectKey};
    use crate::model::observed::Observed;
    use crate::model::validate::tests::{example, service};

    /// Returns the sizing of a service that is not bootstrapped yet, which follows its spec.
    pub fn initial_sizing(service: &Service) -> Sizing {
        decide::sizing(&Service { recorded: None, ..service.clone() }, &Observed::default())
    }

    /// Returns the objects of a new service with the default TLS settings.
    pub fn new_objects(service: &Service) -> Vec<Object> {
        let tls = TlsMode {
            secret: "kv.lockstep-replica".to_owned(),
            trust_bundle: None,
            clients_required: false,
            peers_required: true,
        };
        build(service, initial_sizing(service), None, Some(&tls))
    }

    /// Returns the objects of a service without certificates.
    pub fn objects(service: &Service) -> Vec<Object> {
        build(service, initial_sizing(service), None, None)
    }

    fn with_replicas(replicas: usize) -> Service {
        service(&include_str!("../../../examples/kv.yaml").replace("replicas: 3", &format!("replicas: {replicas}")))
    }

    #[test]
    fn objects_are_deterministic() {
        assert_eq!(objects(&example()), objects(&example()));
    }

    /// The hashes cover the whole JSON that is applied, including the hash annotation.
    #[test]
    fn objects_match_their_pinned_hashes() {
        let hashes = |objects: Vec<Object>| objects.iter().map(|it| drift::hash(&it.to_json())).collect::<Vec<_>>();
        // The tests of `zones` pin what a new StatefulSet has in addition.
        assert_eq!(
            hashes(build(&example(), initial_sizing(&example()), Some(&StatefulSet::default()), None)),
            ["ff273fe6e40a1968", "207908c2dd16b139", "6545b095eb370d72", "50792a7f977fee9e", "9b4365854e194f8f"]
        );
        let template = json!({"spec": {"resources": {"requests": {"storage": "512Mi"}}}});
        let existing = serde_json::from_value(json!({"spec": {"volumeClaimTemplates": [template]}})).expect("a set");
        assert_eq!(
            hashes(build(&example(), Sizing { pods: 4, min_available: 3 }, Some(&existing), None))[4],
            "154caca6abb0caf2"
        );
    }

    #[test]
    fn objects_are_owned_by_the_resource_and_labelled() {
        for object in objects(&example()) {
            let (key, object) = (object.key(), object.to_json());
            assert_eq!(object["metadata"]["namespace"], "apps", "{key}");
            let owner = &object["metadata"]["ownerReferences"][0];
            assert_eq!(owner["kind"], "ReplicatedService", "{key}");
            assert_eq!(owner["controller"], true, "{key}");
            assert_eq!(object["metadata"]["labels"]["app.kubernetes.io/instance"], "kv", "{key}");
            assert!(object["metadata"]["annotations"][HASH].is_string(), "{key}");
        }
    }

    #[test]
    fn stateful_set_is_applied_last() {
        let keys: Vec<_> = objects(&example()).iter().map(Object::key).collect();
        let expected = [
            (Kind::ServiceAccount, "kv"),
            (Kind::Service, "kv-peers"),
            (Kind::Service, "kv"),
            (Kind::PodDisruptionBudget, "kv"),
            (Kind::StatefulSet, "kv"),
        ];
        assert_eq!(keys, expected.map(|(kind, name)| ObjectKey { kind, name: name.to_owned() }));
    }

    #[test]
    fn budget_of_three_replicas_keeps_two() {
        let budget = budget(&example(), initial_sizing(&example()).min_available).spec.expect("a spec");
        assert_eq!(budget.min_available, Some(IntOrString::Int(2)));
        assert_eq!(budget.unhealthy_pod_eviction_policy.as_deref(), Some("IfHealthyBudget"));
        let selector = budget.selector.expect("a selector");
        assert_eq!(selector.match_labels, Some(object::selector("kv")));
        let names: Vec<String> = (0..7).map(|ordinal| format!("kv-{ordinal}")).collect();
        let expected = json!([{"key": "statefulset.kubernetes.io/pod-name", "operator": "In", "values": names}]);
        assert_eq!(json!(selector.match_expressions), expected);
    }

    #[test]
    fn sizing_overrides_the_spec() {
        let objects = build(&example(), Sizing { pods: 4, min_available: 3 }, None, None);
        assert_eq!(objects.iter().find_map(Object::min_available), Some(3));
        assert_eq!(objects.iter().find_map(Object::replicas), Some(4));
    }

    #[test]
    fn budget_of_a_single_replica_allows_eviction() {
        assert_eq!(objects(&with_replicas(1)).iter().find_map(Object::min_available), Some(0));
        assert_eq!(json!(budget(&with_replicas(1), 0))["spec"]["unhealthyPodEvictionPolicy"], "AlwaysAllow");
    }

    #[test]
    fn pod_template_does_not_depend_on_the_number_of_replicas() {
        let template = |replicas: usize| {
            let objects = objects(&with_replicas(replicas));
            let set = objects.iter().find_map(Object::as_stateful_set).expect("the StatefulSet");
            set.spec.clone().expect("a spec").template
        };
        assert_eq!(template(5), template(3));
    }

    #[test]
    fn service_account_mounts_no_token() {
        assert_eq!(account(&example()).automount_service_account_token, Some(false));
    }

    #[test]
    fn chart_grants_the_resource_of_the_api_crate() {
        let rules = include_str!("../../../charts/lockstep/templates/_helpers.tpl");
        let granted = format!("- apiGroups: [{}]\n  resources: [replicatedservices]", lockstep_api::GROUP);
        assert!(rules.contains(&granted), "charts/lockstep/templates/_helpers.tpl does not grant {granted:?}");
        // `replaceAfter` needs these cluster-scoped permissions, which an operator for one namespace does not get.
        let (_, more) = rules.split_once("{{- if not .Values.watchNamespace }}").expect("rules beyond a namespace");
        let (more, _) = more.split_once("{{- end }}").expect("their end");
        for granted in ["[nodes]\n  verbs: [get, list]", "[persistentvolumes]\n  verbs: [get]"] {
            assert!(more.contains(granted), "charts/lockstep/templates/_helpers.tpl does not grant {granted:?}");
        }
        let notes = include_str!("../../../charts/lockstep/templates/NOTES.txt");
        let asked = format!("{}/{}/{}", lockstep_api::GROUP, lockstep_api::VERSION, lockstep_api::KIND);
        assert!(notes.contains(&asked), "NOTES.txt does not ask for {asked:?}");
    }

    #[test]
    fn chart_values_are_all_in_its_schema() {
        let values: Value = serde_saphyr::from_str(include_str!("../../../charts/lockstep/values.yaml")).expect("YAML");
        let schema = include_str!("../../../charts/lockstep/values.schema.json");
        let schema: Value = serde_json::from_str(schema).expect("JSON");
        for key in values.as_object().expect("values").keys() {
            assert!(schema["properties"][key].is_object(), "charts/lockstep/values.schema.json lacks {key}");
        }
    }
}
