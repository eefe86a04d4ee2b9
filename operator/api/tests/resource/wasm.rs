//! Tests of the rules for `spec.stateMachine.wasm`.

use lockstep_api::resource::{self, ReplicatedService};
use lockstep_api::rules::{self, Rule};

const HASH: &str = "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08";

fn yaml(machine: &str) -> String {
    format!(
        "apiVersion: lockstep.dev/v1alpha1\nkind: ReplicatedService\nmetadata: {{name: bank}}\n\
         spec:\n  replicas: 3\n  storage: {{size: 1Gi}}\n  stateMachine: {machine}\n"
    )
}

fn with(fields: &str) -> Result<ReplicatedService, Vec<String>> {
    resource::parse(&yaml(&format!("{{wasm: {{sha256: {HASH}, {fields}}}}}")))
}

fn violates(path: &str, rule: Rule) -> Result<ReplicatedService, Vec<String>> {
    Err(vec![format!("spec.stateMachine{path}: {}", rule.1)])
}

#[test]
fn hash_alone_is_enough() {
    let machine = with("").expect("valid").spec.state_machine;
    let wasm = machine.wasm.expect("set");
    assert_eq!((machine.builtin.as_str(), wasm.sha256.as_str()), (resource::WASM, HASH));
    assert_eq!((wasm.limits.step_count(), wasm.limits.memory_bytes()), (Ok(10_000_000), Ok(64 << 20)));
}

#[test]
fn exactly_one_machine_is_required() {
    assert_eq!(resource::parse(&yaml("{}")), violates("", rules::MACHINE_CHOSEN));
    let both = format!("{{builtin: KeyValue, wasm: {{sha256: {HASH}}}}}");
    assert_eq!(resource::parse(&yaml(&both)), violates("", rules::MACHINE_SINGLE));
}

#[test]
fn malformed_hash_is_rejected() {
    for hash in ["", &HASH[1..], &HASH.to_uppercase(), &format!("sha256:{HASH}")] {
        let parsed = resource::parse(&yaml(&format!("{{wasm: {{sha256: '{hash}'}}}}")));
        assert_eq!(parsed, violates(".wasm.sha256", rules::WASM_SHA256), "{hash}");
    }
}

#[test]
fn two_sources_are_rejected() {
    let both = "configMap: {name: a, key: b}, oci: {reference: example.com/a}";
    assert_eq!(with(both), violates(".wasm", rules::WASM_ONE_SOURCE));
}

#[test]
fn malformed_object_references_are_rejected() {
    assert_eq!(with("configMap: {name: other/a, key: b}"), violates(".wasm.configMap.name", rules::OBJECT_NAME));
    assert_eq!(with("configMap: {name: a, key: dir/b}"), violates(".wasm.configMap.key", rules::CONFIG_MAP_KEY));
    let secret = "oci: {reference: example.com/a, pullSecret: ../a}";
    assert_eq!(with(secret), violates(".wasm.oci.pullSecret", rules::OBJECT_NAME));
}

#[test]
fn reference_must_name_a_registry() {
    let pulling = |reference: &str| with(&format!("oci: {{reference: '{reference}'}}"));
    for good in ["localhost/a", "registry:5000/a/b:v1.2", "10.0.0.1:80/a", &format!("example.com/a@sha256:{HASH}")] {
        pulling(good).expect(good);
    }
    for bad in ["", "bank:v1", "team/bank", "oci://example.com/a", "example.com/A", "example.com/a?b", "example.com"] {
        assert_eq!(pulling(bad), violates(".wasm.oci.reference", rules::OCI_REFERENCE), "{bad}");
    }
}

#[test]
fn limits_out_of_range_are_rejected() {
    for steps in ["-1", "999", "250000001"] {
        assert_eq!(with(&format!("limits: {{steps: {steps}}}")), violates(".wasm.limits.steps", rules::WASM_STEPS));
    }
    for memory in ["lots", "1023Ki", "1025Mi"] {
        assert_eq!(with(&format!("limits: {{memory: {memory}}}")), violates(".wasm.limits.memory", rules::WASM_MEMORY));
    }
}

#[test]
fn code_can_change_but_the_kind_of_machine_cannot() {
    let old = with("").expect("valid");
    let mut new = with("configMap: {name: a, key: b}, limits: {steps: 1000, memory: 1Gi}").expect("valid");
    new.spec.state_machine.wasm.as_mut().expect("set").sha256 = "a".repeat(64);
    assert_eq!(resource::validate_update(&new, &old), Ok(()));
    let builtin = resource::parse(&yaml("{builtin: KeyValue}")).expect("valid");
    let fixed = Err(vec![format!("spec.stateMachine: {}", rules::MACHINE_FIXED.1)]);
    assert_eq!(resource::validate_update(&builtin, &old), fixed);
    assert_eq!(resource::validate_update(&old, &builtin), fixed);
}

#[test]
fn parser_of_the_released_type_does_not_drop_the_code() {
    let errors = lockstep_api::parse(include_str!("../../../../examples/bank.yaml")).expect_err("it has no such field");
    assert_eq!(errors, ["this program does not support spec.stateMachine.wasm"]);
}
