//! The labels, selectors and metadata that all objects of a service share.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement, ObjectMeta};

use crate::object::MANAGER;
use crate::validate::Service;

/// The label in which a StatefulSet puts each pod's name.
pub const POD_NAME_LABEL: &str = "statefulset.kubernetes.io/pod-name";

/// Returns the labels of every object of the service.
pub fn labels(service: &Service) -> BTreeMap<String, String> {
    let mut labels = selector(&service.name);
    labels.insert("app.kubernetes.io/managed-by".to_owned(), MANAGER.to_owned());
    labels
}

/// Returns true if an object has all of [`labels`].
pub fn has_labels(service: &Service, metadata: &ObjectMeta) -> bool {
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

/// Returns [`selector`] in the syntax of list requests.
pub fn selector_text(name: &str) -> String {
    selector(name).iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",")
}

/// Returns [`selector`] as a field of an object.
pub fn label_selector(service: &Service) -> LabelSelector {
    LabelSelector { match_labels: Some(selector(&service.name)), match_expressions: None }
}

/// Returns [`label_selector`], narrowed to the pods that the StatefulSet names.
pub fn replica_selector(service: &Service) -> LabelSelector {
    let names = service.ordinals().map(|ordinal| service.pod_name(ordinal)).collect();
    let named =
        LabelSelectorRequirement { key: POD_NAME_LABEL.to_owned(), operator: "In".to_owned(), values: Some(names) };
    LabelSelector { match_expressions: Some(vec![named]), ..label_selector(service) }
}

/// Returns the metadata of an object that the resource owns.
pub fn meta(service: &Service, name: String) -> ObjectMeta {
    ObjectMeta {
        name: Some(name),
        namespace: Some(service.namespace.clone()),
        labels: Some(labels(service)),
        owner_references: Some(vec![service.owner.clone()]),
        ..Default::default()
    }
}

/// Converts a number of pods to the API's integer type.
pub fn int(pods: usize) -> i32 {
    i32::try_from(pods).expect("a service has few pods")
}
