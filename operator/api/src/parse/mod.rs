//! Parsing of a resource from YAML, with error messages that name the line, the field and what was expected.
//!
//! `yaml` reads the file, `structure` checks the resource against the CRD's schema, and
//! [`validate`](mod@crate::validate) checks its rules.

mod structure;
mod yaml;

use crate::validate::{destinations_schema, validate_destinations, validate_resource};
use crate::{GROUP, KIND, ReplicatedService, VERSION, resource};
use yaml::{Node, Yaml};

/// A valid resource from a file.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Parsed {
    /// The resource.
    pub service: resource::ReplicatedService,
    /// One message for each likely mistake that does not keep the service from running locally.
    pub warnings: Vec<String>,
}

/// Like [`resource::parse`], for the type of release 0.1.0.
///
/// # Errors
/// As for [`resource::parse`]. A WebAssembly state machine and the Byzantine fault model are also errors, because the
/// result could not hold them.
pub fn parse(yaml: &str) -> Result<ReplicatedService, Vec<String>> {
    let service = parse_resource(yaml)?;
    if service.spec.state_machine.wasm.is_some() {
        return Err(vec!["this program does not support spec.stateMachine.wasm".to_owned()]);
    }
    if service.spec.fault_model != resource::FaultModel::Crash {
        return Err(vec![format!("this program does not support faultModel {}", service.spec.fault_model)]);
    }
    serde_json::to_value(service).and_then(serde_json::from_value).map_err(|error| vec![error.to_string()])
}

/// Parses the only `ReplicatedService` in a YAML file and validates it.
///
/// # Errors
/// As for [`parse_file`].
pub fn parse_resource(yaml: &str) -> Result<resource::ReplicatedService, Vec<String>> {
    parse_file(yaml, None).map(|parsed| parsed.service)
}

/// Parses a `ReplicatedService` in a YAML file and validates it. The file may have several documents and lists, and
/// objects of other API groups are ignored. `name` selects a service, which is necessary if there are several.
///
/// # Errors
/// One message for each problem: invalid YAML, no single service, a field that is unknown, missing or of the wrong
/// type, or a violated rule.
pub fn parse_file(yaml: &str, name: Option<&str>) -> Result<Parsed, Vec<String>> {
    let yaml = without_marks(yaml);
    let objects = yaml::objects(&yaml).map_err(|error| vec![error])?;
    // For a single object, the error of `select` says the same.
    let skipped: Vec<String> =
        if objects.len() > 1 { objects.iter().filter_map(describe_unknown_type).collect() } else { Vec::new() };
    let object = select(&objects, name).map_err(|error| [vec![error], skipped.clone()].concat())?;
    let (value, findings) = structure::check(&yaml, object, structure::full_schema(), "");
    if !findings.errors.is_empty() {
        return Err(findings.errors);
    }
    if name_of(object).is_empty() {
        return Err(vec!["metadata.name is required: give the service a name, such as kv".to_owned()]);
    }
    let service = serde_json::from_value(value).map_err(|error| vec![format!("not a ReplicatedService: {error}")])?;
    validate_resource(&service)?;
    Ok(Parsed { service, warnings: [skipped, findings.warnings].concat() })
}

/// Parses and validates a list of destinations in YAML or JSON, or those of the only `ReplicatedService` in a file.
///
/// # Errors
/// As for [`parse_file`].
pub fn parse_destinations(yaml: &str) -> Result<Vec<resource::Destination>, Vec<String>> {
    let yaml = without_marks(yaml);
    let objects = yaml::objects(&yaml).map_err(|error| vec![error])?;
    let [list @ Node { value: Yaml::List(_), .. }] = &objects[..] else {
        return parse_resource(&yaml).map(|service| service.spec.destinations().to_vec());
    };
    let (value, findings) = structure::check(&yaml, list, destinations_schema(), "destinations");
    if !findings.errors.is_empty() {
        return Err(findings.errors);
    }
    let destinations: Vec<_> = serde_json::from_value(value).map_err(|error| vec![error.to_string()])?;
    validate_destinations(&destinations).map(|()| destinations)
}

/// Removes byte order marks. Files that were concatenated have them on later lines too.
fn without_marks(yaml: &str) -> String {
    yaml.trim_start_matches('\u{feff}').replace("\n\u{feff}", "\n")
}

/// Describes an object of Lockstep's API group whose kind or version does not exist.
fn describe_unknown_type(object: &Node) -> Option<String> {
    let api_version = object.value.text("apiVersion")?;
    let kind = object.value.text("kind").unwrap_or_default();
    let (group, version) = api_version.split_once('/').unwrap_or((api_version, ""));
    let is_known_type = version == VERSION && [KIND, crate::backup::KIND].contains(&kind);
    if group != GROUP || is_known_type {
        return None;
    }
    Some(format!(
        "line {}: skipped an object with apiVersion {api_version:?} and kind {kind:?}, which the API server rejects; \
         use apiVersion {GROUP}/{VERSION} and kind {KIND}",
        object.referenced.line()
    ))
}

/// Returns the service that has this name, or the only service.
fn select<'a>(objects: &'a [Node], name: Option<&str>) -> Result<&'a Node, String> {
    let api_version = format!("{GROUP}/{VERSION}");
    let is_service = |object: &&Node| {
        object.value.text("kind") == Some(KIND) && object.value.text("apiVersion") == Some(&api_version)
    };
    let services: Vec<&Node> = objects.iter().filter(is_service).collect();
    let names = services.iter().map(|service| format!("{:?}", name_of(service))).collect::<Vec<_>>().join(", ");
    let mut selected = services.iter().filter(|service| name.is_none_or(|name| name_of(service) == name));
    let first = selected.next();
    let second = selected.next();
    match (first, second, name) {
        (Some(service), None, _) => Ok(service),
        (None, _, Some(name)) if !services.is_empty() => {
            Err(format!("no ReplicatedService is named {name:?}; the file has {names}"))
        }
        (None, ..) if objects.is_empty() => Err("not a ReplicatedService: the input is empty".to_owned()),
        (None, ..) => Err(format!("not a ReplicatedService: use apiVersion {api_version} and kind {KIND}")),
        (Some(_), Some(_), Some(name)) => {
            Err(format!("several ReplicatedServices are named {name:?}; remove all but one"))
        }
        (Some(_), Some(_), None) => {
            Err(format!("the file has several ReplicatedServices: {names}; select one with `lockstep dev --name NAME`"))
        }
    }
}

fn name_of(object: &Node) -> &str {
    object.value.get("metadata").and_then(|metadata| metadata.text("name")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors_after(from: &str, to: &str) -> Vec<String> {
        let example = include_str!("../../../../examples/kv.yaml");
        assert!(example.contains(from), "the example has no {from:?}");
        parse(&example.replace(from, to)).expect_err("the resource is invalid")
    }

    #[test]
    fn wrong_type_names_the_line_and_expected_type() {
        for (from, to, message) in [
            ("replicas: 3", "replicas: three", "line 7: spec.replicas is \"three\", but a whole number is expected"),
            ("replicas: 3", "replicas: 2.5", "line 7: spec.replicas is 2.5, but a whole number is expected"),
            ("faultModel: Crash", "faultModel: [Crash]", "line 8: spec.faultModel is a list, but a string is expected"),
            (
                "stateMachine:\n    builtin: KeyValue",
                "stateMachine: KeyValue",
                "line 9: spec.stateMachine is \"KeyValue\", but a mapping of fields is expected",
            ),
        ] {
            assert_eq!(errors_after(from, to), [message], "{to}");
        }
    }

    #[test]
    fn unknown_field_names_the_line_and_a_suggestion() {
        for (to, suggestion) in [
            ("replica: 3", "replica; did you mean replicas? valid fields: "),
            ("FaultModel: Crash", "FaultModel; did you mean faultModel? valid fields: "),
            ("colour: 3", "colour; valid fields: "),
        ] {
            let errors = errors_after("replicas: 3", to);
            assert!(errors[0].starts_with(&format!("line 7: unknown field spec.{suggestion}")), "{errors:?}");
        }
    }

    #[test]
    fn missing_name_is_rejected() {
        for metadata in ["", "metadata:\n", "metadata: {}\n", "metadata:\n  name: 7\n"] {
            let errors = errors_after("metadata:\n  name: kv\n", metadata);
            assert_eq!(errors, ["metadata.name is required: give the service a name, such as kv"], "{metadata:?}");
        }
    }

    #[test]
    fn invalid_yaml_names_the_line() {
        let advice = ": check the indentation, colons, quotes and brackets on this line and the one above";
        for (from, to, start) in [
            ("  replicas: 3", "  replicas: [3", "line "),
            ("  replicas: 3", "   replicas: 3", "line 8: invalid YAML at `faultModel: Crash`"),
            ("  replicas: 3", "  replicas 3", "line "),
        ] {
            let errors = errors_after(from, to);
            assert!(errors[0].starts_with(start) && errors[0].ends_with(advice), "{to}: {errors:?}");
        }
    }

    #[test]
    fn wrong_kind_of_space_is_named_as_the_cause() {
        assert!(errors_after("kind: ", "kind:\u{a0}")[0].contains("no-break space"));
        assert_eq!(errors_after("  name: kv", "\tname: kv"), ["line 5: invalid YAML: indented with a tab; use spaces"]);
    }

    #[test]
    fn unknown_enum_value_lists_the_valid_ones() {
        assert_eq!(
            errors_after("faultModel: Crash", "faultModel: crash"),
            ["line 8: spec.faultModel must be Crash or Byzantine (case-sensitive), not \"crash\""]
        );
        assert_eq!(
            errors_after("size: 1Gi", "size: 1Gi\n    onDelete: Retain"),
            ["line 13: spec.storage.onDelete must be Keep or Delete (case-sensitive), not \"Retain\""]
        );
    }

    #[test]
    fn missing_required_field_is_named() {
        assert_eq!(errors_after("  replicas: 3\n", ""), ["spec.replicas is required; see examples/kv.yaml"]);
        assert_eq!(
            errors_after("size: 1Gi", "size:"),
            ["line 12: spec.storage.size is required; see examples/kv.yaml"]
        );
    }

    #[test]
    fn duplicate_field_is_rejected() {
        assert_eq!(
            errors_after("replicas: 3", "replicas: 3\n  replicas: 5"),
            ["line 8: duplicate field replicas; remove one"]
        );
    }

    #[test]
    fn non_mapping_document_is_rejected() {
        assert_eq!(parse("---\n").expect_err("no document"), ["not a ReplicatedService: the input is empty"]);
        for text in ["[1, 2]", "kv"] {
            let errors = parse(text).expect_err("the resource is invalid");
            let message = "not a ReplicatedService: use apiVersion lockstep.dev/v1alpha1 and kind ReplicatedService";
            assert_eq!(errors, [message], "{text:?}");
        }
    }
}
