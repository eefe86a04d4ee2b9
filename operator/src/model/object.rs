//! The Kubernetes objects that belong to a service, and the labels and annotations that the operator puts on them.

use std::collections::BTreeMap;
use std::fmt;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Secret, Service, ServiceAccount};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use k8s_openapi::{Metadata, Resource};
use kube::core::ApiResource;
use serde_json::Value;

use crate::model::validate;

/// The name of the container that runs a replica.
pub const REPLICA_CONTAINER: &str = "replica";
/// The operator's field manager name, and the value of the label `app.kubernetes.io/managed-by`.
pub const MANAGER: &str = "lockstep-operator";

/// The annotation that holds the hash of an object as it was built. See [`drift`](crate::model::drift).
pub const HASH: &str = "lockstep.dev/built-hash";
/// The claim annotation that names the service whose data the volume holds.
pub const SERVICE_ID: &str = "lockstep.dev/service-id";
/// The claim annotation that holds the [`mark`](crate::model::restore::mark) of the last resource that used the volume.
pub const RESTORE: &str = "lockstep.dev/restore";
/// The claim annotation that names the replica on the volume, in a Byzantine service. It is written once.
pub const REPLICA_ID: &str = "lockstep.dev/replica-id";
/// The claim annotation that holds the UID of the resource that the claim was created for, and so started empty.
pub const MADE_FOR: &str = "lockstep.dev/made-for";
/// The claim annotation that holds an [`Outage`](crate::model::stranded::Outage).
pub const STRANDED: &str = "lockstep.dev/stranded";
/// The claim annotation that holds the UID of a pod that is being replaced together with the claim. It is written
/// before the claim is deleted, so that an interrupted replacement can be completed.
pub const REPLACING: &str = "lockstep.dev/replacing";
/// The claim annotation that holds the storage class and size that the spec had when the StatefulSet was created.
pub const STORAGE: &str = "lockstep.dev/storage";
/// The StatefulSet annotation that the operator changes to make Kubernetes retry a missing pod.
pub const RETRIED_AT: &str = "lockstep.dev/retried-at";
/// The annotation that lists the keys of the user's labels, separated by commas: those of `spec.service.labels` on the
/// client Service, and those of `spec.labels` on a claim.
pub const APPLIED_LABELS: &str = "lockstep.dev/applied-labels";
/// The same for `spec.service.annotations`. A restored Service has no other record of what came from the resource.
pub const APPLIED_ANNOTATIONS: &str = "lockstep.dev/applied-annotations";
/// The annotation of a Secret in which the operator keeps a certificate. It overwrites no other Secret.
pub const CERTIFICATE: &str = "lockstep.dev/certificate";
/// The claim annotations that keep Argo CD from pruning it. With label tracking, Argo CD takes a claim for its own if
/// the application has the resource's name, because both use the label `app.kubernetes.io/instance`.
pub const NO_PRUNING: [(&str, &str); 2] = [
    ("argocd.argoproj.io/sync-options", "Prune=false,Delete=false"),
    ("argocd.argoproj.io/compare-options", "IgnoreExtraneous"),
];

/// A kind of object that the operator writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    NetworkPolicy,
    PersistentVolumeClaim,
    Pod,
    PodDisruptionBudget,
    ReplicatedService,
    Secret,
    Service,
    ServiceAccount,
    StatefulSet,
}

impl Kind {
    /// Returns the name of the kind in the Kubernetes API.
    pub fn as_str(self) -> &'static str {
        match self {
            Kind::NetworkPolicy => NetworkPolicy::KIND,
            Kind::PersistentVolumeClaim => PersistentVolumeClaim::KIND,
            Kind::Pod => Pod::KIND,
            Kind::PodDisruptionBudget => PodDisruptionBudget::KIND,
            Kind::ReplicatedService => lockstep_api::KIND,
            Kind::Secret => Secret::KIND,
            Kind::Service => Service::KIND,
            Kind::ServiceAccount => ServiceAccount::KIND,
            Kind::StatefulSet => StatefulSet::KIND,
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The identity of an object within a namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectKey {
    /// The object's kind.
    pub kind: Kind,
    /// The object's name.
    pub name: String,
}

impl ObjectKey {
    /// Returns true for the Service through which clients reach the resource with this name.
    pub fn is_client_service_of(&self, resource: &str) -> bool {
        self.kind == Kind::Service && self.name == resource
    }
}

impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind, self.name)
    }
}

/// An object that a resource owns directly, either as desired or as found in the cluster.
#[derive(Clone, Debug, PartialEq)]
pub enum Object {
    PodDisruptionBudget(Box<PodDisruptionBudget>),
    Secret(Box<Secret>),
    Service(Box<Service>),
    ServiceAccount(Box<ServiceAccount>),
    StatefulSet(Box<StatefulSet>),
}

impl Object {
    /// Returns the object's kind and name.
    pub fn key(&self) -> ObjectKey {
        let kind = match self {
            Object::PodDisruptionBudget(_) => Kind::PodDisruptionBudget,
            Object::Secret(_) => Kind::Secret,
            Object::Service(_) => Kind::Service,
            Object::ServiceAccount(_) => Kind::ServiceAccount,
            Object::StatefulSet(_) => Kind::StatefulSet,
        };
        ObjectKey { kind, name: self.metadata().name.clone().unwrap_or_default() }
    }

    /// Returns the API endpoint for the object's kind.
    pub fn api_resource(&self) -> ApiResource {
        match self {
            Object::PodDisruptionBudget(_) => ApiResource::erase::<PodDisruptionBudget>(&()),
            Object::Secret(_) => ApiResource::erase::<Secret>(&()),
            Object::Service(_) => ApiResource::erase::<Service>(&()),
            Object::ServiceAccount(_) => ApiResource::erase::<ServiceAccount>(&()),
            Object::StatefulSet(_) => ApiResource::erase::<StatefulSet>(&()),
        }
    }

    /// Returns the object's metadata.
    pub fn metadata(&self) -> &ObjectMeta {
        match self {
            Object::PodDisruptionBudget(object) => object.metadata(),
            Object::Secret(object) => object.metadata(),
            Object::Service(object) => object.metadata(),
            Object::ServiceAccount(object) => object.metadata(),
            Object::StatefulSet(object) => object.metadata(),
        }
    }

    /// Returns the object as JSON, for drift detection and server-side apply.
    pub fn to_json(&self) -> Value {
        let json = match self {
            Object::PodDisruptionBudget(object) => serde_json::to_value(object),
            Object::Secret(object) => serde_json::to_value(object),
            Object::Service(object) => serde_json::to_value(object),
            Object::ServiceAccount(object) => serde_json::to_value(object),
            Object::StatefulSet(object) => serde_json::to_value(object),
        };
        json.expect("a Kubernetes object serializes")
    }

    /// Returns the object if it is a StatefulSet.
    pub fn as_stateful_set(&self) -> Option<&StatefulSet> {
        if let Object::StatefulSet(set) = self { Some(set) } else { None }
    }

    /// Returns `spec.replicas` if the object is a StatefulSet.
    pub fn replicas(&self) -> Option<usize> {
        usize::try_from(self.as_stateful_set()?.spec.as_ref()?.replicas?).ok()
    }

    /// Returns `spec.minAvailable` if the object is a disruption budget and the value is not a percentage.
    pub fn min_available(&self) -> Option<usize> {
        let Object::PodDisruptionBudget(budget) = self else { return None };
        match budget.spec.as_ref()?.min_available.as_ref()? {
            IntOrString::Int(pods) => usize::try_from(*pods).ok(),
            IntOrString::String(_) => None,
        }
    }
}

/// The relation between a resource and an object that has the name of one of its objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ownership {
    /// The resource controls the object.
    Ours,
    /// The object has no controller and has the resource's labels, so the resource may adopt it.
    Orphan,
    /// The object is being deleted, or will be because it belongs to an earlier resource of this name.
    Former,
    /// The object belongs to someone else.
    Foreign,
}

impl Ownership {
    /// Classifies an object.
    pub fn of(service: &validate::Service, metadata: &ObjectMeta) -> Self {
        if metadata.deletion_timestamp.is_some() {
            return Ownership::Former;
        }
        match controller(metadata) {
            Some(owner) if owner.uid == service.owner.uid => Ownership::Ours,
            Some(owner) if owner.kind == lockstep_api::KIND && owner.name == service.name => Ownership::Former,
            None if has_labels(service, metadata) => Ownership::Orphan,
            Some(_) | None => Ownership::Foreign,
        }
    }
}

/// Returns the value of an annotation.
pub fn annotation<'a>(metadata: &'a ObjectMeta, name: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(name).map(String::as_str)
}

/// Returns the owner reference of an object's controller.
pub fn controller(metadata: &ObjectMeta) -> Option<&OwnerReference> {
    metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))
}

/// Returns the labels of every object of the service.
pub fn labels(service: &validate::Service) -> BTreeMap<String, String> {
    let mut labels = selector(&service.name);
    labels.insert("app.kubernetes.io/managed-by".to_owned(), MANAGER.to_owned());
    labels
}

/// Returns the operator's `own` labels of an object together with `spec.labels`.
pub fn with_user_labels(service: &validate::Service, own: BTreeMap<String, String>) -> BTreeMap<String, String> {
    service.labels.clone().into_iter().chain(own).collect()
}

/// Returns true if `labels` include those of `spec.labels`.
pub fn has_user_labels(service: &validate::Service, labels: Option<&BTreeMap<String, String>>) -> bool {
    service.labels.iter().all(|(key, value)| labels.and_then(|found| found.get(key)) == Some(value))
}

/// Returns the value of [`APPLIED_LABELS`] for a claim.
pub fn user_label_keys(service: &validate::Service) -> Option<String> {
    if service.labels.is_empty() {
        return None;
    }
    let keys: Vec<&str> = service.labels.keys().map(String::as_str).collect();
    Some(keys.join(","))
}

/// Returns true if an object has all of [`labels`].
fn has_labels(service: &validate::Service, metadata: &ObjectMeta) -> bool {
    labels(service).iter().all(|(key, value)| metadata.labels.as_ref().and_then(|found| found.get(key)) == Some(value))
}

/// Returns the labels that select the service's pods and claims. They must not change between releases, because a
/// StatefulSet's selector is immutable.
pub fn selector(name: &str) -> BTreeMap<String, String> {
    BTreeMap::from([
        ("app.kubernetes.io/name".to_owned(), "lockstep".to_owned()),
        ("app.kubernetes.io/instance".to_owned(), name.to_owned()),
        ("app.kubernetes.io/component".to_owned(), "replica".to_owned()),
    ])
}
