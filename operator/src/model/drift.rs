//! Drift detection: compares an object in the cluster with the desired one.
//!
//! An object has not drifted if it carries the hash of the desired object and still contains every desired field.
//! Fields that others added are ignored, and so are values that Kubernetes normalizes, such as quantities and empty
//! values. The hash is needed to notice a field that should be removed, which looks like a field added by someone else.

use lockstep_api::quantity::Amount;
use serde_json::Value;

use crate::model::object::{HASH, Object, annotation};

/// Returns the FNV-1a hash of an object's JSON, whose keys are sorted. The result must not change between releases.
pub fn hash(object: &Value) -> String {
    let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
    for byte in object.to_string().bytes() {
        hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    }
    format!("{hash:016x}")
}

/// Returns the path of the first field in which `found` differs from `desired`.
///
/// `unchanged` means that `found` has not changed since the operator last applied it. Then only the hashes are
/// compared: any other difference was made by an admission webhook, and applying the object again would not remove it.
pub fn difference(desired: &Object, found: &Object, unchanged: bool) -> Option<String> {
    if annotation(desired.metadata(), HASH) != annotation(found.metadata(), HASH) {
        return Some(format!("metadata.annotations.{HASH}"));
    }
    if unchanged { None } else { missing("", &desired.to_json(), &found.to_json()) }
}

/// Returns the first path in `desired` whose value `found` does not contain.
fn missing(path: &str, desired: &Value, found: &Value) -> Option<String> {
    match (desired, found) {
        (Value::Object(desired), Value::Object(found)) => desired.iter().find_map(|(key, value)| {
            let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
            missing(&path, value, found.get(key).unwrap_or(&Value::Null))
        }),
        (Value::Array(desired), Value::Array(found)) => {
            let has_name = |value: &Value| value.get("name").is_some();
            if desired.iter().all(has_name) && found.iter().all(has_name) {
                // Kubernetes merges such lists by name, so others may have added items.
                return desired.iter().find_map(|item| {
                    let path = format!("{path}[{}]", item["name"].as_str().unwrap_or_default());
                    let namesake = found.iter().find(|other| other["name"] == item["name"]).unwrap_or(&Value::Null);
                    missing(&path, item, namesake)
                });
            }
            if desired.len() != found.len() {
                return Some(path.to_owned());
            }
            (0..desired.len()).find_map(|index| missing(&format!("{path}[{index}]"), &desired[index], &found[index]))
        }
        (desired, found) if desired == found || (is_empty(desired) && is_empty(found)) => None,
        (Value::String(desired), Value::String(found)) => {
            // Kubernetes normalizes quantities, so 1Gi and 1024Mi count as equal.
            let desired_amount = Amount::parse(desired);
            let is_same_amount = desired_amount.is_some() && desired_amount == Amount::parse(found);
            if is_same_amount { None } else { Some(path.to_owned()) }
        }
        // Descend into an absent object, so that the path names the field that is missing.
        (Value::Object(_), Value::Null) => missing(path, desired, &Value::Object(Default::default())),
        _ => Some(path.to_owned()),
    }
}

/// Returns true for values that Kubernetes omits when it serializes an object.
fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(value) => value.as_i64() == Some(0),
        Value::String(value) => value.is_empty(),
        Value::Array(value) => value.is_empty(),
        Value::Object(value) => value.values().all(is_empty),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::build::tests::objects;
    use crate::model::validate::tests::example;

    fn set() -> Value {
        objects(&example()).pop().expect("the StatefulSet").to_json()
    }

    fn difference(desired: &Value, found: &Value, unchanged: bool) -> Option<String> {
        let typed = |set: &Value| Object::StatefulSet(serde_json::from_value(set.clone()).expect("a StatefulSet"));
        super::difference(&typed(desired), &typed(found), unchanged)
    }

    #[test]
    fn server_defaults_are_not_drift() {
        let desired = set();
        let mut found = desired.clone();
        found["metadata"]["uid"] = json!("x");
        found["metadata"]["annotations"]["kubectl.kubernetes.io/note"] = json!("by hand");
        found["spec"]["revisionHistoryLimit"] = json!(10);
        found["spec"]["template"]["spec"]["containers"][0]["terminationMessagePath"] = json!("/dev/termination-log");
        found["spec"]["template"]["metadata"]["annotations"] = json!({"kubectl.kubernetes.io/restartedAt": "now"});
        found["spec"]["volumeClaimTemplates"][0]["status"] = json!({"phase": "Pending"});
        found["spec"]["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]["storage"] = json!("1024Mi");
        assert_eq!(difference(&desired, &found, false), None);
    }

    #[test]
    fn injected_container_is_not_drift() {
        let desired = set();
        let mut found = desired.clone();
        let containers = found["spec"]["template"]["spec"]["containers"].as_array_mut().expect("containers");
        containers.insert(0, json!({"name": "mesh"}));
        assert_eq!(difference(&desired, &found, false), None);
    }

    #[test]
    fn manual_edit_is_reported_by_path() {
        let desired = set();
        let mut found = desired.clone();
        found["spec"]["template"]["spec"]["containers"][0]["image"] = json!("evil");
        let path = difference(&desired, &found, false);
        assert_eq!(path.as_deref(), Some("spec.template.spec.containers[replica].image"));
        found = desired.clone();
        found["spec"]["replicas"] = json!(2);
        assert_eq!(difference(&desired, &found, false).as_deref(), Some("spec.replicas"));
        found = desired.clone();
        found["spec"].as_object_mut().expect("a spec").remove("updateStrategy");
        assert_eq!(difference(&desired, &found, false).as_deref(), Some("spec.updateStrategy.type"));
    }

    #[test]
    fn different_hash_is_drift() {
        let desired = set();
        let mut found = desired.clone();
        found["metadata"]["annotations"][HASH] = json!("older");
        assert!(difference(&desired, &found, false).is_some());
        assert!(difference(&desired, &found, true).is_some(), "even if unchanged since the last apply");
    }

    #[test]
    fn omitted_empty_values_are_not_drift() {
        let desired = json!({"nodeSelector": {}, "key": "", "flag": false, "list": [], "affinity": {"node": {}}});
        assert_eq!(missing("", &desired, &json!({})), None);
        assert_eq!(missing("", &json!({"flag": true}), &json!({})).as_deref(), Some("flag"));
    }
}
