//! Takes over the fields of a restored object that came from the resource.
//!
//! The program that restored an object manages all its fields. Server-side apply could then never remove one, so a
//! limit or a source range would stay in the object after it was removed from the resource.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{FieldsV1, ManagedFieldsEntry, ObjectMeta};
use serde_json::Value;

use crate::model::object::{APPLIED_ANNOTATIONS, APPLIED_LABELS, Kind, MANAGER, Object, annotation};

/// The optional settings in the spec of the client Service. `nodePort` and `loadBalancerClass` are left out, because
/// the API server keeps the first and does not allow removing the second.
const SERVICE_SETTINGS: [&str; 3] = ["externalTrafficPolicy", "ipFamilyPolicy", "loadBalancerSourceRanges"];

/// Returns managed fields in which the operator has applied the settings of the resource with this name, or `None` if
/// nothing needs to change.
pub(super) fn take_over_settings(object: &Object, resource: &str) -> Option<Vec<ManagedFieldsEntry>> {
    let key = object.key();
    let metadata = object.metadata();
    match key.kind {
        Kind::StatefulSet => take_over(metadata, &[vec!["spec"]]),
        _ if key.is_client_service_of(resource) => take_over(metadata, &service_settings(metadata)),
        _ => None,
    }
}

/// Returns the paths of the settings in a client Service. Its addresses, and the labels and annotations that others
/// have added, must stay.
fn service_settings(metadata: &ObjectMeta) -> Vec<Vec<&str>> {
    let mut paths: Vec<_> = SERVICE_SETTINGS.iter().map(|name| vec!["spec", name]).collect();
    for (record, map) in [(APPLIED_LABELS, "labels"), (APPLIED_ANNOTATIONS, "annotations")] {
        let Some(keys) = annotation(metadata, record) else { continue };
        paths.push(vec!["metadata", "annotations", record]);
        paths.extend(keys.split(',').map(|key| vec!["metadata", map, key]));
    }
    paths
}

/// Moves `paths` from the object's creator to the operator, unless the operator has applied the object already.
fn take_over(metadata: &ObjectMeta, paths: &[Vec<&str>]) -> Option<Vec<ManagedFieldsEntry>> {
    let mut entries = metadata.managed_fields.clone()?;
    let is_ours = |entry: &ManagedFieldsEntry| {
        entry.manager.as_deref() == Some(MANAGER) && entry.operation.as_deref() == Some("Apply")
    };
    if entries.iter().any(is_ours) {
        return None;
    }

    // The creator is the manager with the most fields in the spec.
    let spec_size = |entry: &ManagedFieldsEntry| Some(entry.fields_v1.as_ref()?.0.get("f:spec")?.to_string().len());
    let creator = entries.iter_mut().max_by_key(|entry| spec_size(entry))?;
    let mut taken = None;
    for path in paths {
        let path: Vec<String> = path.iter().map(|name| format!("f:{name}")).collect();
        if let Some(fields) = remove(&mut creator.fields_v1.as_mut()?.0, &path) {
            // Indexing creates the missing objects along the path.
            let mut slot = taken.get_or_insert(Value::Null);
            for name in &path {
                slot = &mut slot[name];
            }
            *slot = fields;
        }
    }

    let ours = ManagedFieldsEntry {
        manager: Some(MANAGER.to_owned()),
        operation: Some("Apply".to_owned()),
        fields_v1: Some(FieldsV1(taken?)),
        ..creator.clone()
    };
    entries.push(ours);
    Some(entries)
}

/// Removes and returns the value at `path`.
fn remove(fields: &mut Value, path: &[String]) -> Option<Value> {
    let (last, parents) = path.split_last()?;
    let mut parent = fields;
    for name in parents {
        parent = parent.get_mut(name)?;
    }
    parent.as_object_mut()?.remove(last)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::build::tests::objects;
    use crate::model::validate::tests::example;

    #[test]
    fn client_service_gives_up_only_what_came_from_the_resource() {
        let mut service = example();
        service.network = serde_json::from_value(json!({"annotations": {"a": "1"}, "labels": {"l": "1"}})).unwrap();
        let built = objects(&service).into_iter().find(|object| object.key().is_client_service_of("kv"));
        let mut restored = built.expect("the client Service").to_json();
        let (annotations, labels) = (format!("f:{APPLIED_ANNOTATIONS}"), format!("f:{APPLIED_LABELS}"));
        let entry = |manager: &str, operation: &str, [annotations, labels, spec]: [Value; 3]| {
            let fields = json!({"f:metadata": {"f:annotations": annotations, "f:labels": labels}, "f:spec": spec});
            json!({"manager": manager, "operation": operation, "fieldsV1": fields})
        };
        let all = [
            json!({"f:a": {}, "f:cloud": {}, &annotations: {}, &labels: {}}),
            json!({"f:l": {}, "f:backup": {}}),
            json!({"f:clusterIP": {}, "f:loadBalancerSourceRanges": {}}),
        ];
        restored["metadata"]["managedFields"] = json!([entry("backup", "Update", all)]);

        let managers = take_over_settings(&Object::Service(serde_json::from_value(restored).unwrap()), "kv");
        let theirs = [json!({"f:cloud": {}}), json!({"f:backup": {}}), json!({"f:clusterIP": {}})];
        let ours = [
            json!({"f:a": {}, &annotations: {}, &labels: {}}),
            json!({"f:l": {}}),
            json!({"f:loadBalancerSourceRanges": {}}),
        ];
        assert_eq!(json!(managers), json!([entry("backup", "Update", theirs), entry(MANAGER, "Apply", ours)]));
    }
}
