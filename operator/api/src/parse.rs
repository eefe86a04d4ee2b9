//! Parsing of a resource from YAML, with error messages that name the line, the field and what was expected.
//!
//! This module checks syntax and structure against the CRD's schema. [`validate`](mod@crate::validate) checks the
//! values.

use serde_json::Value;
use serde_saphyr::Error;

use crate::validate::{schema, validate_resource};
use crate::{GROUP, KIND, ReplicatedService, VERSION, resource};

/// Like [`resource::parse`], for the type of release 0.1.0.
///
/// # Errors
/// As for [`resource::parse`]. A WebAssembly state machine is also an error, because the result could not hold it.
pub fn parse(yaml: &str) -> Result<ReplicatedService, Vec<String>> {
    let service = parse_resource(yaml)?;
    if service.spec.state_machine.wasm.is_some() {
        return Err(vec!["this program does not support spec.stateMachine.wasm".to_owned()]);
    }
    serde_json::to_value(service).and_then(serde_json::from_value).map_err(|error| vec![error.to_string()])
}

/// Parses a `ReplicatedService` from YAML and validates it.
///
/// # Errors
/// One message for each problem: invalid YAML, a field that is unknown, missing or of the wrong type, or a violated
/// rule.
pub fn parse_resource(yaml: &str) -> Result<resource::ReplicatedService, Vec<String>> {
    let document: Value = serde_saphyr::from_str(yaml).map_err(|error| vec![describe_syntax_error(yaml, &error)])?;
    let api_version = format!("{GROUP}/{VERSION}");
    if document["apiVersion"] != *api_version || document["kind"] != KIND {
        return Err(vec![format!("not a ReplicatedService: use apiVersion {api_version} and kind {KIND}")]);
    }
    let mut errors = unknown_fields(&document, schema(), "");
    errors.extend(wrong_types(&document, schema(), ""));
    if !errors.is_empty() {
        return Err(errors.into_iter().map(|error| error.with_line(yaml)).collect());
    }
    if document["metadata"]["name"].as_str().unwrap_or_default().is_empty() {
        return Err(vec!["metadata.name is required: give the service a name, such as kv".to_owned()]);
    }
    let service: resource::ReplicatedService =
        serde_saphyr::from_str(yaml).map_err(|error| describe_decode_error(yaml, &document, &error))?;
    validate_resource(&service)?;
    Ok(service)
}

/// Describes a YAML syntax error by its location. The parser's own messages are about its grammar and rarely help.
fn describe_syntax_error(yaml: &str, error: &Error) -> String {
    let prefix = line_prefix(error);
    match error.without_snippet() {
        Error::DuplicateMappingKey { key: Some(key), .. } => format!("{prefix}duplicate field {key}; remove one"),
        Error::MultipleDocuments { .. } => {
            "the file contains more than one YAML document; put each resource in its own file, without ---".to_owned()
        }
        _ => {
            let line = line_number(error).and_then(|number| yaml.lines().nth(number - 1)).unwrap_or_default();
            if line.trim_start_matches(' ').starts_with('\t') {
                return format!("{prefix}invalid YAML: indented with a tab; use spaces");
            }
            let quoted = if line.trim().is_empty() { String::new() } else { format!(" at `{}`", line.trim()) };
            format!(
                "{prefix}invalid YAML{quoted}: check the indentation, colons, quotes and brackets on this line and \
                 the one above"
            )
        }
    }
}

/// Describes why a document with the right fields and types does not decode. The usual cause is a wrong enum value.
fn describe_decode_error(yaml: &str, document: &Value, error: &Error) -> Vec<String> {
    let errors = unknown_enum_values(document, schema(), "");
    if errors.is_empty() {
        return vec![format!("{}not a ReplicatedService: {}", line_prefix(error), error.without_snippet())];
    }
    errors.into_iter().map(|error| error.with_line(yaml)).collect()
}

/// Returns the line of `error`, counted from 1, if the parser knows it.
fn line_number(error: &Error) -> Option<usize> {
    usize::try_from(error.location()?.line()).ok().filter(|number| *number > 0)
}

fn line_prefix(error: &Error) -> String {
    line_number(error).map(|number| format!("line {number}: ")).unwrap_or_default()
}

/// A problem with one field.
struct FieldError {
    /// The last component of the field's path, used to find its line.
    name: String,
    message: String,
}

impl FieldError {
    /// Returns the message, prefixed with a line number if exactly one line has a field of this name.
    fn with_line(self, yaml: &str) -> String {
        let has_field = |line: &str| {
            let line = line.trim_start().trim_start_matches("- ");
            line.strip_prefix(self.name.as_str()).is_some_and(|rest| rest.trim_start().starts_with(':'))
        };
        let lines: Vec<usize> =
            (1..).zip(yaml.lines()).filter(|(_, line)| has_field(line)).map(|(number, _)| number).collect();
        match lines[..] {
            [line] => format!("line {line}: {}", self.message),
            _ => self.message,
        }
    }
}

/// Finds fields that the schema does not define. Like kubectl, reject them, so that a typo is not silently ignored.
fn unknown_fields(value: &Value, schema: &Value, path: &str) -> Vec<FieldError> {
    check_children(value, schema, path, unknown_fields, |name, inner, known| {
        let suggestion =
            suggestion(name, known).map(|suggestion| format!("did you mean {suggestion}? ")).unwrap_or_default();
        let message = format!("unknown field {inner}; {suggestion}valid fields: {}", known.join(", "));
        Some(FieldError { name: name.to_owned(), message })
    })
}

/// Returns the known field whose name is most similar to `name`, ignoring case, if any is close enough.
fn suggestion<'a>(name: &str, known: &'a [String]) -> Option<&'a String> {
    let similarity = |known: &String| strsim::jaro_winkler(&name.to_lowercase(), &known.to_lowercase());
    let (score, best) = known.iter().map(|known| (similarity(known), known)).max_by(|a, b| a.0.total_cmp(&b.0))?;
    (score > 0.8).then_some(best)
}

/// Finds values that are not among those that the schema enumerates.
fn unknown_enum_values(value: &Value, schema: &Value, path: &str) -> Vec<FieldError> {
    let Some(allowed) = schema["enum"].as_array() else {
        return check_children(value, schema, path, unknown_enum_values, |_, _, _| None);
    };
    if value.is_null() || allowed.contains(value) {
        return Vec::new();
    }
    let allowed = allowed.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(" or ");
    let name = path.rsplit('.').next().unwrap_or_default().to_owned();
    vec![FieldError { name, message: format!("{path} must be {allowed} (case-sensitive), not {value}") }]
}

/// Finds values whose type differs from the schema's, and missing required fields.
fn wrong_types(value: &Value, schema: &Value, path: &str) -> Vec<FieldError> {
    let found = match value {
        // Null counts as absent. `missing_fields` reports it if the field is required.
        Value::Null => return Vec::new(),
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.is_i64() || number.is_u64() => "integer",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    };
    let fits = match schema["type"].as_str() {
        None => true,
        Some("number") => found == "number" || found == "integer",
        // Any scalar passes as a string here. The rules decide whether 7 is a valid name or 0 a valid size.
        Some("string") => found != "array" && found != "object",
        Some(expected) => expected == found,
    };
    if fits || schema["x-kubernetes-int-or-string"] == true {
        let mut errors = missing_fields(value, schema, path);
        errors.extend(check_children(value, schema, path, wrong_types, |_, _, _| None));
        return errors;
    }
    let expected = match schema["type"].as_str().unwrap_or_default() {
        "integer" => "a whole number",
        "number" => "a number",
        "boolean" => "true or false",
        "string" => "a string",
        "array" => "a list",
        _ => "a mapping of fields",
    };
    let shown = match value {
        Value::Array(_) => "a list".to_owned(),
        Value::Object(_) => "a mapping of fields".to_owned(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => value.to_string(),
    };
    let name = path.rsplit('.').next().unwrap_or_default().to_owned();
    vec![FieldError { name, message: format!("{path} is {shown}, but {expected} is expected") }]
}

/// Finds required fields that are absent.
fn missing_fields(value: &Value, schema: &Value, path: &str) -> Vec<FieldError> {
    let (Some(fields), Some(required)) = (value.as_object(), schema["required"].as_array()) else { return Vec::new() };
    let is_missing = |name: &&str| fields.get(*name).is_none_or(Value::is_null);
    let names = required.iter().filter_map(Value::as_str).filter(is_missing);
    let missing = |name: &str| {
        let dot = if path.is_empty() { "" } else { "." };
        let example = if path.starts_with("spec.stateMachine.wasm") { "bank" } else { "kv" };
        let message = format!("{path}{dot}{name} is required; see examples/{example}.yaml");
        FieldError { name: name.to_owned(), message }
    };
    names.map(missing).collect()
}

/// Runs `check_child` on each child of `value` with that child's schema, and `unknown` on each field without a schema.
fn check_children(
    value: &Value,
    schema: &Value,
    path: &str,
    check_child: fn(&Value, &Value, &str) -> Vec<FieldError>,
    unknown: impl Fn(&str, &str, &[String]) -> Option<FieldError>,
) -> Vec<FieldError> {
    match value {
        Value::Object(fields) => {
            // Without `properties`, this is a map with arbitrary keys, or the resource's metadata.
            let Some(known) = schema["properties"].as_object() else { return Vec::new() };
            let top = path.is_empty();
            let names: Vec<String> = known.keys().cloned().collect();
            let check_field = |(name, value): (&String, &Value)| {
                let inner = format!("{path}{}{name}", if top { "" } else { "." });
                match known.get(name) {
                    Some(schema) => check_child(value, schema, &inner),
                    None if top && matches!(name.as_str(), "apiVersion" | "kind" | "metadata") => Vec::new(),
                    None => unknown(name, &inner, &names).into_iter().collect(),
                }
            };
            fields.iter().flat_map(check_field).collect()
        }
        Value::Array(items) => {
            let inner = |(index, item)| check_child(item, &schema["items"], &format!("{path}[{index}]"));
            items.iter().enumerate().flat_map(inner).collect()
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors_after(from: &str, to: &str) -> Vec<String> {
        let example = include_str!("../../../examples/kv.yaml");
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
    fn tab_indentation_is_named_as_the_cause() {
        assert_eq!(errors_after("  name: kv", "\tname: kv"), ["line 5: invalid YAML: indented with a tab; use spaces"]);
    }

    #[test]
    fn unknown_enum_value_lists_the_valid_ones() {
        assert_eq!(
            errors_after("faultModel: Crash", "faultModel: crash"),
            ["line 8: spec.faultModel must be Crash (case-sensitive), not \"crash\""]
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
    fn duplicate_field_and_second_document_are_rejected() {
        assert_eq!(
            errors_after("replicas: 3", "replicas: 3\n  replicas: 5"),
            ["line 8: duplicate field replicas; remove one"]
        );
        assert_eq!(
            errors_after("size: 1Gi", "size: 1Gi\n---\nkind: Other"),
            ["the file contains more than one YAML document; put each resource in its own file, without ---"]
        );
    }

    #[test]
    fn non_mapping_document_is_rejected() {
        for text in ["", "[1, 2]", "kv"] {
            let errors = parse(text).expect_err("the resource is invalid");
            let message = "not a ReplicatedService: use apiVersion lockstep.dev/v1alpha1 and kind ReplicatedService";
            assert_eq!(errors, [message], "{text:?}");
        }
    }
}
