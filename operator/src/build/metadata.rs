//! The labels, selectors and metadata that all objects of a service share.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};

use crate::object::MANAGER;
use crate::validate::Service;

/// Returns the labels of every object of the service.
pub fn labels(service: &Service) -> BTreeMap<String, String> {
    let mut labels = selector(&service.name);
    labels.insert("app.kubernetes.io/managed-by".to_owned(), MANAGER.to_owned());
    labels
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
