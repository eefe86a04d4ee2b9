//! The metadata that all objects of a service share, and the forms of its selector.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement, ObjectMeta};

use crate::model::object::{labels, selector, with_user_labels};
use crate::model::validate::Service;

/// The label in which a StatefulSet puts each pod's name.
pub const POD_NAME_LABEL: &str = "statefulset.kubernetes.io/pod-name";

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
        labels: Some(with_user_labels(service, labels(service))),
        owner_references: Some(vec![service.owner.clone()]),
        ..Default::default()
    }
}

/// Converts a number of pods to the API's integer type.
pub fn int(pods: usize) -> i32 {
    i32::try_from(pods).expect("a service has few pods")
}
