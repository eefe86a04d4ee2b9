//! Compatibility tests for a v1alpha1 resource with every field set. Such a resource may stay in a cluster for years,
//! so every later release must read it without loss.

use std::fs;

use kube::CustomResourceExt;
use lockstep_api::{ReplicatedService, resource, validate};
use lockstep_fixtures::Fixtures;
use serde_json::Value;

fn frozen() -> Value {
    let path = Fixtures::of("v1", "resource").folder().join("replicatedservice.yaml");
    let yaml = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    serde_saphyr::from_str(&yaml).expect("YAML")
}

/// Lists the paths at which `after` lacks or changes a value of `before`. Added fields are ignored.
fn lost(path: &str, before: &Value, after: &Value) -> Vec<String> {
    match (before, after) {
        (Value::Object(fields), Value::Object(_)) => {
            let field = |(name, value)| lost(&format!("{path}.{name}"), value, &after[name]);
            fields.iter().flat_map(field).collect()
        }
        (Value::Array(elements), Value::Array(others)) if elements.len() == others.len() => {
            let pairs = elements.iter().zip(others).enumerate();
            pairs.flat_map(|(at, (element, other))| lost(&format!("{path}[{at}]"), element, other)).collect()
        }
        _ if before == after => Vec::new(),
        _ => vec![format!("{path}: {before} became {after}")],
    }
}

#[test]
fn v1alpha1_resource_round_trips() {
    let frozen = frozen();
    let resource: ReplicatedService = serde_json::from_value(frozen.clone()).expect("a ReplicatedService");
    let written = serde_json::to_value(&resource).expect("JSON");
    assert_eq!(lost("", &frozen, &written), Vec::<String>::new());
}

#[test]
fn v1alpha1_resource_is_valid() {
    let resource: ReplicatedService = serde_json::from_value(frozen()).expect("a ReplicatedService");
    assert_eq!(validate(&resource), Ok(()));
}

#[test]
fn fields_of_a_later_release_are_ignored() {
    let mut later = frozen();
    later["spec"]["later"] = "field".into();
    later["status"]["later"] = "field".into();
    let resource: ReplicatedService = serde_json::from_value(later).expect("a ReplicatedService");
    let known: ReplicatedService = serde_json::from_value(frozen()).expect("a ReplicatedService");
    assert_eq!((resource.spec, resource.status), (known.spec, known.status));
}

#[test]
fn released_types_are_a_subset_of_the_current_ones() {
    let released: ReplicatedService = serde_json::from_value(frozen()).expect("a ReplicatedService");
    let current: resource::ReplicatedService = serde_json::from_value(frozen()).expect("a ReplicatedService");
    assert_eq!(serde_json::to_value(released).expect("JSON"), serde_json::to_value(current).expect("JSON"));
}

#[test]
fn released_type_generates_the_current_crd() {
    assert_eq!(ReplicatedService::crd(), resource::ReplicatedService::crd());
}

#[test]
fn released_type_decodes_a_stored_wasm_resource() {
    let current = resource::parse(include_str!("../../../../examples/bank.yaml")).expect("the example");
    let stored = serde_json::to_value(current).expect("JSON");
    let released: ReplicatedService = serde_json::from_value(stored).expect("a ReplicatedService");
    assert_eq!(released.spec.state_machine.builtin, resource::WASM);
    // Writing it back would drop the code, so the rules refuse that.
    assert_eq!(validate(&released), Err(vec![format!("spec.stateMachine: {}", lockstep_api::rules::MACHINE_CHOSEN.1)]));
}
