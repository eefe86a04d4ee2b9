//! Tests that a resource file is read as kubectl and the API server read it.

use kube::CustomResourceExt;
use kube::core::cel::Validator;
use lockstep_api::resource::{self, ReplicatedService};
use lockstep_api::rules;
use serde_json::{Value, json};

const KV: &str = include_str!("../../../../examples/kv.yaml");
const OTHER: &str = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: other}\ndata: {size: .inf}\n";

fn with(fields: &str) -> String {
    KV.replace("spec:", &format!("spec:\n  {fields}"))
}

fn schema() -> Value {
    let crd = serde_json::to_value(ReplicatedService::crd()).expect("JSON");
    crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"].clone()
}

#[test]
fn service_is_found_among_other_documents() {
    let plain = resource::parse_file(KV, None).expect("the example");
    let json = serde_json::to_string(&plain.service).expect("JSON");
    for file in [
        format!("{KV}---\n"),
        format!("---\n# nothing\n---\n{KV}...\n"),
        format!("{OTHER}---\n{KV}---\n{OTHER}"),
        format!("\u{feff}{OTHER}---\n\u{feff}{KV}").replace('\n', "\r\n"),
        format!("apiVersion: v1\nkind: List\nitems:\n- {json}\n- {{kind: Namespace}}\n"),
    ] {
        assert_eq!(resource::parse_file(&file, None).as_ref(), Ok(&plain), "{file}");
    }
}

#[test]
fn one_of_several_services_is_selected_by_name() {
    let file = format!("{KV}---\n{}", KV.replace("name: kv", "name: small").replace("replicas: 3", "replicas: 1"));
    let replicas = |name| resource::parse_file(&file, name).map(|parsed| parsed.service.spec.replicas);
    assert_eq!((replicas(Some("kv")), replicas(Some("small"))), (Ok(3), Ok(1)));
    assert!(replicas(None).expect_err("two services")[0].contains("several ReplicatedServices: \"kv\", \"small\""));
    assert!(replicas(Some("big")).expect_err("no such service")[0].ends_with("the file has \"kv\", \"small\""));
}

#[test]
fn unknown_type_in_the_api_group_is_reported() {
    for (version, kind) in [("v1alpha1", "ReplicatedServce"), ("v2", "ReplicatedService")] {
        let file = format!("{OTHER}---\napiVersion: lockstep.dev/{version}\nkind: {kind}\n---\n{KV}");
        let warnings = resource::parse_file(&file, None).expect("one service").warnings;
        let start = format!("line 6: skipped an object with apiVersion \"lockstep.dev/{version}\" and kind {kind:?}");
        assert!(warnings.len() == 1 && warnings[0].starts_with(&start), "{warnings:?}");
        assert_eq!(resource::parse_file(&file, Some("other")).expect_err("no such service")[1..], warnings);
    }
}

#[test]
fn error_names_its_line_in_the_whole_file() {
    let errors = resource::parse(&format!("{OTHER}---\n{}", KV.replace("1Gi", "[1Gi]"))).expect_err("a list");
    assert_eq!(errors, ["line 17: spec.storage.size is a list, but a quantity is expected"]);
}

#[test]
fn forms_that_the_api_server_accepts_have_no_warning() {
    let spec = |file: &str| {
        let parsed = resource::parse_file(file, None).expect(file);
        assert_eq!(parsed.warnings, [""; 0], "{file}");
        parsed.service.spec
    };
    assert_eq!(spec(&KV.replace("1Gi", "1e9")).storage.size, "1000000000");
    assert_eq!(spec(&with("snapshots: {retainLogBytes: 0}")).snapshots.retain_log(), Ok(0));
    for same in [
        KV.replace("replicas: 3", "replicas: 3.0"),
        KV.replace("Crash", ""),
        with("snapshots:"),
        with("image: ''"),
        with("imagePullPolicy:"),
    ] {
        assert_eq!(spec(&same), spec(KV), "{same}");
    }
    let pod = spec(&with("pod: {resources: {limits: {cpu: 0.5}, requests: {cpu: 100m}}}")).pod;
    assert_eq!(json!(pod), json!({"resources": {"limits": {"cpu": "0.5"}, "requests": {"cpu": "100m"}}}));
}

#[test]
fn likely_mistakes_are_warnings() {
    for (file, warning) in [
        (
            KV.replace("1Gi", "100m"),
            "line 12: spec.storage.size is 100m, and m means thousandths of a byte; did you mean 100Mi?",
        ),
        (with("pod: {resources: {limits: {memory: 512m}}}"), "line 7: spec.pod.resources.limits.memory is 512m, "),
        (
            KV.replace("name: kv", "name: kv\n  lables: {}"),
            "line 6: unknown field metadata.lables, so the Kubernetes API server will reject this file; correct or \
             remove the field; did you mean labels?",
        ),
        (
            with("logLevel: off"),
            "line 7: spec.logLevel is not a string, so the Kubernetes API server will reject this file; write \"off\"",
        ),
        (
            with("pod: {labels: {é: 1.10}}"),
            "line 7: spec.pod.labels.é is not a string, so the Kubernetes API server will reject this file; write \
             \"1.10\"",
        ),
    ] {
        let warnings = resource::parse_file(&file, None).expect(&file).warnings;
        assert!(warnings.len() == 1 && warnings[0].starts_with(warning), "{warnings:?}");
    }
}

#[test]
fn bounds_of_the_schema_are_enforced() {
    let labels: Vec<String> = (0..33).map(|number| format!("l{number}: x")).collect();
    for (file, error) in [
        (with(&format!("image: {}", "x".repeat(513))), "line 7: spec.image has 513 characters, but the limit is 512"),
        (
            with(&format!("pod: {{labels: {{{}}}}}", labels.join(", "))),
            "line 7: spec.pod.labels has 33 entries, but the limit is 32",
        ),
        (
            KV.replace("replicas: 3", "replicas: 4294967299"),
            "line 7: spec.replicas is 4294967299, which is out of range",
        ),
    ] {
        assert_eq!(resource::parse(&file).expect_err(&file), [error]);
    }
}

#[test]
fn every_size_in_the_spec_may_be_a_number() {
    fn sizes<'a>(path: &str, schema: &'a Value) -> Vec<(String, &'a Value)> {
        let fields = schema["properties"].as_object().into_iter().flatten();
        let mut found: Vec<_> = fields.flat_map(|(name, field)| sizes(&format!("{path}.{name}"), field)).collect();
        if schema["x-kubernetes-validations"].to_string().contains("isQuantity(self)") {
            found.push((path.to_owned(), schema));
        }
        found
    }
    let schema = schema();
    let sizes = sizes("spec", &schema["properties"]["spec"]);
    assert!(sizes.len() >= 4, "{sizes:?}");
    for (path, field) in sizes {
        assert_eq!(field["x-kubernetes-int-or-string"], true, "{path}");
    }
}

#[test]
fn empty_value_of_an_enum_is_dropped_not_rejected() {
    fn check(path: &str, schema: &Value) {
        assert!(schema["enum"].is_null() || schema["nullable"].is_null(), "{path} is a nullable enum");
        schema["properties"]
            .as_object()
            .into_iter()
            .flatten()
            .for_each(|(name, field)| check(&format!("{path}.{name}"), field));
    }
    check("spec", &schema()["properties"]["spec"]);
}

/// The API server evaluates the rules on the number itself, whereas `validate` sees it as text.
#[test]
fn rules_compare_numbers_with_quantities() {
    let object = |size: Value, every: Value| {
        let mut object = json!(resource::parse(KV).expect("the example"));
        (object["spec"]["storage"]["size"], object["spec"]["snapshots"]["everyBytes"]) = (size, every);
        object
    };
    let (schema, old) = (schema(), object(json!("1Gi"), json!(4096)));
    let violated = |size: Value, every: Value| -> Vec<String> {
        let errors = Validator::new().validate(&schema, &object(size, every), Some(&old)).err();
        errors.into_iter().flat_map(|errors| errors.into_vec()).map(|error| error.message).collect()
    };
    assert_eq!(violated(json!(1 << 30), json!("4Ki")), [""; 0]);
    assert_eq!(violated(json!((1 << 30) - 1), json!(4096)), [rules::SIZE_GROWS.1]);
    assert_eq!(violated(json!("1Gi"), json!(4095)), [rules::EVERY_BYTES_QUANTITY.1, rules::EVERY_BYTES_FIXED.1]);
}
