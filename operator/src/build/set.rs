//! The StatefulSet, which creates the pods and volume claims.
//!
//! Its update strategy is `OnDelete`, because only the operator knows when a pod can be replaced safely. Its pod
//! management policy is `Parallel`, because a replica must never wait for another that cannot start.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::{
    StatefulSet, StatefulSetPersistentVolumeClaimRetentionPolicy, StatefulSetSpec, StatefulSetUpdateStrategy,
};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimSpec, VolumeResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use lockstep_api::quantity::Amount;

use super::metadata::{int, label_selector, meta};
use super::pod;
use crate::model::object::{
    APPLIED_LABELS, MADE_FOR, NO_PRUNING, STORAGE, annotation, has_user_labels, user_label_keys,
};
use crate::model::validate::{CLAIM, Service};

/// The variable parts of the volume claim template. Kubernetes forbids updating the template, so an existing
/// StatefulSet keeps its values and volumes are grown through their claims.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimTemplate {
    /// The size that a new claim requests.
    pub size: String,
    /// The storage class. `None` selects the cluster's default.
    pub storage_class: Option<String>,
    /// The annotations of each new claim. A StatefulSet of an earlier release has fewer.
    pub annotations: Option<BTreeMap<String, String>>,
    /// The user's labels of each new claim.
    pub labels: Option<BTreeMap<String, String>>,
}

impl ClaimTemplate {
    /// Returns the template for a new StatefulSet.
    pub fn new(service: &Service) -> Self {
        let storage = describe(service.storage_class.as_deref(), service.size_bytes);
        let own = [(MADE_FOR, service.owner.uid.as_str()), (STORAGE, &storage)];
        let mut annotations: BTreeMap<_, _> =
            own.into_iter().chain(NO_PRUNING).map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        if let Some(keys) = user_label_keys(service) {
            annotations.insert(APPLIED_LABELS.to_owned(), keys);
        }
        ClaimTemplate {
            size: service.size.clone(),
            storage_class: service.storage_class.clone(),
            annotations: Some(annotations),
            labels: if service.labels.is_empty() { None } else { Some(service.labels.clone()) },
        }
    }

    /// Reads the template of an existing StatefulSet.
    pub fn read(set: &StatefulSet) -> Option<Self> {
        let template = set.spec.as_ref()?.volume_claim_templates.as_ref()?.first()?;
        let spec = template.spec.as_ref()?;
        let size = spec.resources.as_ref()?.requests.as_ref()?.get("storage")?.0.clone();
        Some(ClaimTemplate {
            size,
            storage_class: spec.storage_class_name.clone(),
            annotations: template.metadata.annotations.clone(),
            labels: template.metadata.labels.clone(),
        })
    }

    /// Returns the UID of the resource that the StatefulSet was created for.
    pub fn made_for(&self) -> Option<&str> {
        self.annotation(MADE_FOR)
    }

    /// Returns true if the template was built for the service's current class, size and labels. The annotation is
    /// preferred, because a webhook may have changed the fields.
    pub fn was_built_for(&self, service: &Service) -> bool {
        let built_for = match self.annotation(STORAGE) {
            Some(storage) => Some(storage.to_owned()),
            None => Amount::parse(&self.size).map(|size| describe(self.storage_class.as_deref(), size)),
        };
        let wanted = describe(service.storage_class.as_deref(), service.size_bytes);
        built_for == Some(wanted) && has_user_labels(service, self.labels.as_ref())
    }

    fn annotation(&self, name: &str) -> Option<&str> {
        self.annotations.as_ref()?.get(name).map(String::as_str)
    }
}

/// Returns the value of the annotation [`STORAGE`].
fn describe(class: Option<&str>, size: Amount) -> String {
    format!("class={},size={size}", class.unwrap_or("(default)"))
}

/// Returns true if a claim or a template has this class, or asked for it before a webhook changed the field.
pub fn has_class(claim: &PersistentVolumeClaim, class: &str) -> bool {
    let asked =
        annotation(&claim.metadata, STORAGE).and_then(|storage| storage.strip_prefix("class=")?.split(',').next());
    let actual = claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());
    asked == Some(class) || actual.unwrap_or_default() == class
}

/// Builds the claim of this ordinal as the StatefulSet controller does.
pub fn claim_of(service: &Service, set: &StatefulSet, ordinal: usize) -> PersistentVolumeClaim {
    let spec = set.spec.clone().unwrap_or_default();
    let mut claim: PersistentVolumeClaim = spec.volume_claim_templates.into_iter().flatten().next().unwrap_or_default();
    claim.metadata.name = Some(service.claim_name(ordinal));
    claim.metadata.labels.get_or_insert_default().extend(spec.selector.match_labels.unwrap_or_default());
    claim
}

/// Builds a StatefulSet that runs `pods` pods.
pub fn stateful_set(service: &Service, pods: usize, template: ClaimTemplate) -> StatefulSet {
    StatefulSet {
        metadata: meta(service, service.name.clone()),
        spec: Some(StatefulSetSpec {
            service_name: Some(service.peers_name()),
            replicas: Some(int(pods)),
            selector: label_selector(service),
            pod_management_policy: Some("Parallel".to_owned()),
            update_strategy: Some(StatefulSetUpdateStrategy {
                type_: Some("OnDelete".to_owned()),
                rolling_update: None,
            }),
            // Deleting the StatefulSet must not delete data. Claims are deleted with the resource, if at all.
            persistent_volume_claim_retention_policy: Some(StatefulSetPersistentVolumeClaimRetentionPolicy {
                when_deleted: Some("Retain".to_owned()),
                when_scaled: Some("Retain".to_owned()),
            }),
            template: pod::template(service),
            volume_claim_templates: Some(vec![claim(template)]),
            ..Default::default()
        }),
        status: None,
    }
}

fn claim(ClaimTemplate { size, storage_class, annotations, labels }: ClaimTemplate) -> PersistentVolumeClaim {
    PersistentVolumeClaim {
        metadata: ObjectMeta { name: Some(CLAIM.to_owned()), annotations, labels, ..Default::default() },
        spec: Some(PersistentVolumeClaimSpec {
            access_modes: Some(vec!["ReadWriteOnce".to_owned()]),
            storage_class_name: storage_class,
            resources: Some(VolumeResourceRequirements {
                requests: Some(BTreeMap::from([("storage".to_owned(), Quantity(size))])),
                limits: None,
            }),
            ..Default::default()
        }),
        status: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::build::build;
    use crate::build::tests::initial_sizing;
    use crate::model::validate::tests::{example, service};

    #[test]
    fn stateful_set_never_replaces_pods_itself() {
        let spec = stateful_set(&example(), 3, ClaimTemplate::new(&example())).spec.expect("a spec");
        assert_eq!(spec.update_strategy.and_then(|strategy| strategy.type_).as_deref(), Some("OnDelete"));
        assert_eq!(spec.pod_management_policy.as_deref(), Some("Parallel"));
        assert_eq!(spec.service_name.as_deref(), Some("kv-peers"));
        assert_eq!(spec.replicas, Some(3));
    }

    #[test]
    fn claims_outlive_the_stateful_set() {
        let policy = |service: &Service| {
            let spec = stateful_set(service, 3, ClaimTemplate::new(service)).spec.expect("a spec");
            let policy = spec.persistent_volume_claim_retention_policy.expect("a policy");
            (policy.when_deleted.expect("deleted"), policy.when_scaled.expect("scaled"))
        };
        assert_eq!(policy(&example()), ("Retain".to_owned(), "Retain".to_owned()));
        let delete = include_str!("../../../examples/kv.yaml").replace("size: 1Gi", "size: 1Gi\n    onDelete: Delete");
        assert_eq!(policy(&service(&delete)), ("Retain".to_owned(), "Retain".to_owned()));
    }

    #[test]
    fn claim_template_of_an_existing_stateful_set_is_preserved() {
        let built = |service: &Service, existing: Option<&StatefulSet>| {
            let objects = build(service, initial_sizing(service), existing, None);
            objects.last().and_then(|set| set.as_stateful_set()).expect("the StatefulSet").clone()
        };
        let first = ClaimTemplate::new(&example());
        let mut existing = built(&example(), None);
        assert_eq!((first.size.as_str(), ClaimTemplate::read(&existing).as_ref()), ("1Gi", Some(&first)));
        let grown = service(&include_str!("../../../examples/kv.yaml").replace("1Gi", "2Gi\n    storageClassName: b"));
        let rebuilt = |existing: &StatefulSet| ClaimTemplate::read(&built(&grown, Some(existing)));
        assert_eq!(rebuilt(&existing).as_ref(), Some(&first));
        let templates = existing.spec.as_mut().and_then(|spec| spec.volume_claim_templates.as_mut());
        templates.expect("claim templates")[0].metadata.annotations = None;
        assert_eq!(rebuilt(&existing), Some(ClaimTemplate { annotations: None, ..first }));
    }
}
