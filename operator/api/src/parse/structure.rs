//! Checks a YAML object against the CRD's schema as the API server does, and converts it to JSON.

use std::sync::OnceLock;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};
use serde_saphyr::Spanned;

use super::yaml::{Node, Yaml, spelling};
use crate::quantity::Amount;
use crate::validate::schema;

/// The consequence of a mistake that is only a warning here.
const REJECTED: &str = "the Kubernetes API server will reject this file";

/// The result of a check. Each message names a field, and its line if the file has the field.
#[derive(Default)]
pub(super) struct Findings {
    pub errors: Vec<String>,
    pub warnings: Vec<String>,
}

/// Converts `node`, which was read from `text` and is the field at `path`. The JSON is incomplete if there are errors.
pub(super) fn check(text: &str, node: &Node, schema: &Value, path: &str) -> (Value, Findings) {
    let mut checker = Checker { text, findings: Findings::default() };
    let value = checker.convert(node, schema, &Field { path: path.to_owned(), line: 0 });
    (value, checker.findings)
}

/// Returns the CRD's schema with the fields that the API server adds to every resource.
pub(super) fn full_schema() -> &'static Value {
    static SCHEMA: OnceLock<Value> = OnceLock::new();
    SCHEMA.get_or_init(|| {
        let generator = SchemaSettings::openapi3().with(|settings| settings.inline_subschemas = true).into_generator();
        let mut schema = schema().clone();
        schema["properties"]["apiVersion"] = json!({"type": "string"});
        schema["properties"]["kind"] = json!({"type": "string"});
        schema["properties"]["metadata"] = generator.into_root_schema_for::<ObjectMeta>().to_value();
        schema
    })
}

/// A field of the resource.
struct Field {
    path: String,
    /// The line of the field's name, or 0 if the file does not have the field.
    line: u64,
}

impl Field {
    fn child(&self, name: &str, line: u64) -> Field {
        let dot = if self.path.is_empty() { "" } else { "." };
        Field { path: format!("{}{dot}{}", self.path, name.escape_debug()), line }
    }

    fn locate(&self, message: &str) -> String {
        if self.line == 0 { message.to_owned() } else { format!("line {}: {message}", self.line) }
    }
}

struct Checker<'a> {
    text: &'a str,
    findings: Findings,
}

impl Checker<'_> {
    fn error(&mut self, field: &Field, problem: &str) {
        self.findings.errors.push(field.locate(&format!("{} {problem}", field.path)));
    }

    fn warn(&mut self, field: &Field, problem: &str) {
        self.findings.warnings.push(field.locate(&format!("{} {problem}", field.path)));
    }

    fn convert(&mut self, node: &Node, schema: &Value, field: &Field) -> Value {
        let kind = schema["type"].as_str();
        match (&node.value, kind) {
            (Yaml::Mapping(fields), Some("object")) => self.mapping(fields, schema, field),
            (Yaml::List(items), Some("array")) => {
                let item = |(index, item): (usize, &Node)| {
                    let field = Field { path: format!("{}[{index}]", field.path), line: item.referenced.line() };
                    self.convert(item, &schema["items"], &field)
                };
                items.iter().enumerate().map(item).collect()
            }
            (Yaml::Scalar(value), _) if fits(value, schema) => self.scalar(value.clone(), schema, field),
            (Yaml::Scalar(value @ (Value::Bool(_) | Value::Number(_))), Some("string") | None) => {
                let written = spelling(self.text, node).map_or_else(|| value.to_string(), str::to_owned);
                self.unquoted(written, schema, field)
            }
            (found, _) => {
                let found = match found {
                    Yaml::Scalar(Value::Null) => "empty".to_owned(),
                    Yaml::Scalar(value) => value.to_string(),
                    Yaml::List(_) => "a list".to_owned(),
                    Yaml::Mapping(_) => "a mapping of fields".to_owned(),
                };
                self.error(field, &format!("is {found}, but {} is expected", describe_type(kind)));
                Value::Null
            }
        }
    }

    /// Takes a number or a boolean for a string. The schema cannot allow that, because kubectl would already have
    /// turned 1.10 into 1.1 and `off` into false.
    fn unquoted(&mut self, spelling: String, schema: &Value, field: &Field) -> Value {
        self.warn(field, &format!("is not a string, so {REJECTED}; write {spelling:?} with the quotes"));
        self.scalar(spelling.into(), schema, field)
    }

    /// Checks a scalar of the right type against the values, the range and the length that its schema allows.
    fn scalar(&mut self, value: Value, schema: &Value, field: &Field) -> Value {
        if let Some(allowed) = schema["enum"].as_array()
            && !allowed.contains(&value)
        {
            let allowed = allowed.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(" or ");
            self.error(field, &format!("must be {allowed} (case-sensitive), not {value}"));
        }
        let is_in_range = |number: i64| schema["format"] != "int32" || i32::try_from(number).is_ok();
        if schema["type"] == "integer" && !value.as_i64().is_some_and(is_in_range) {
            self.error(field, &format!("is {value}, which is out of range"));
        }
        if let Some(text) = value.as_str() {
            self.check_count(text.chars().count(), [&schema["minLength"], &schema["maxLength"]], "characters", field);
            let is_bytes = schema["x-kubernetes-int-or-string"] == true || field.path.ends_with(".memory");
            // The evaluator of the rules ignores such spaces, but the API server's does not.
            if is_bytes && text.trim() != text {
                self.error(field, &format!("is {value}; remove the spaces"));
            }
            if is_bytes
                && let Some(number) = text.strip_suffix('m')
                && Amount::parse(text).is_some()
            {
                self.warn(field, &format!("is {text}, and m means thousandths of a byte; did you mean {number}Mi?"));
            }
        }
        value
    }

    fn check_count(&mut self, count: usize, [min, max]: [&Value; 2], unit: &str, field: &Field) {
        if let Some(min) = min.as_u64()
            && (count as u64) < min
        {
            self.error(field, &format!("has {count} {unit}, but the minimum is {min}"));
        }
        if let Some(max) = max.as_u64()
            && count as u64 > max
        {
            self.error(field, &format!("has {count} {unit}, but the limit is {max}"));
        }
    }

    fn mapping(&mut self, fields: &[(Spanned<String>, Node)], schema: &Value, field: &Field) -> Value {
        let mut converted = Map::new();
        for (key, node) in fields {
            let child = field.child(&key.value, key.referenced.line());
            let child_schema = schema["properties"].get(&key.value).or(schema.get("additionalProperties"));
            match (child_schema, schema["properties"].as_object()) {
                // The API server drops a field without a value, and then applies its default.
                (Some(_), _) if matches!(node.value, Yaml::Scalar(Value::Null)) => {}
                (Some(schema), _) => {
                    let value = self.convert(node, schema, &child);
                    converted.insert(key.value.clone(), value);
                }
                (None, Some(known)) => self.unknown(&key.value, known, &child),
                // The content of `managedFields` has no schema.
                (None, None) => {}
            }
        }
        self.check_count(converted.len(), [&schema["minProperties"], &schema["maxProperties"]], "entries", field);
        let required = schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str);
        for name in required.filter(|name| !converted.contains_key(*name)) {
            // The file may have the field without a value.
            let line = fields.iter().find(|(key, _)| key.value == name).map_or(0, |(key, _)| key.referenced.line());
            let example = match &field.path {
                path if path.contains("destinations[") => "machines/orders-python/service",
                path if path.starts_with("spec.stateMachine.wasm") => "bank",
                path if path.starts_with("spec.backup") || path.starts_with("spec.restore.store") => "backup",
                _ => "kv",
            };
            self.error(&field.child(name, line), &format!("is required; see examples/{example}.yaml"));
        }
        converted.into()
    }

    /// Reports a field that the schema does not define, so that a typo is not silently ignored.
    fn unknown(&mut self, name: &str, known: &Map<String, Value>, field: &Field) {
        let names: Vec<&str> = known.keys().map(String::as_str).collect();
        let suggestion = suggestion(name, &names).map(|name| format!("did you mean {name}? ")).unwrap_or_default();
        let advice = format!("{suggestion}valid fields: {}", names.join(", "));
        let path = &field.path;
        // A newer Kubernetes may have more metadata fields than this release knows.
        if path.starts_with("metadata.") {
            let message = format!("unknown field {path}, so {REJECTED}; correct or remove the field; {advice}");
            self.findings.warnings.push(field.locate(&message));
        } else {
            self.findings.errors.push(field.locate(&format!("unknown field {path}; {advice}")));
        }
    }
}

/// Returns whether the schema allows the type of a scalar. A schema without a type is that of a quantity.
fn fits(value: &Value, schema: &Value) -> bool {
    let is_integer = value.is_i64() || (value.is_u64() && schema["type"] == "integer");
    match schema["type"].as_str() {
        Some("string") => value.is_string(),
        Some("integer") => is_integer,
        Some("number") => value.is_number(),
        Some("boolean") => value.is_boolean(),
        Some(_) => false,
        None if schema["x-kubernetes-int-or-string"] == true => value.is_string() || is_integer,
        None => value.is_string() || value.is_number(),
    }
}

fn describe_type(kind: Option<&str>) -> &'static str {
    match kind {
        Some("integer") => "a whole number",
        Some("number") => "a number",
        Some("boolean") => "true or false",
        Some("string") => "a string",
        Some("array") => "a list",
        Some(_) => "a mapping of fields",
        None => "a quantity",
    }
}

/// Returns the known field whose name is most similar to `name`, ignoring case, if any is close enough.
fn suggestion<'a>(name: &str, known: &[&'a str]) -> Option<&'a str> {
    let similarity = |known: &str| strsim::jaro_winkler(&name.to_lowercase(), &known.to_lowercase());
    let (score, best) = known.iter().map(|known| (similarity(known), *known)).max_by(|a, b| a.0.total_cmp(&b.0))?;
    (score > 0.8).then_some(best)
}
