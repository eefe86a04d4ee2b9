//! Converts a state machine's JSON Schemas for an OpenAPI document.
//!
//! The schemas come from the user's code, and other people feed the document to generators. Those fetch the files and
//! URLs that references name, and paste some extensions into code. Only known keywords and local references are kept.

use std::collections::BTreeSet;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde_json::{Value, json};

/// The names in a description's `$defs`.
pub(super) struct Definitions(pub BTreeSet<String>);

impl Definitions {
    /// Returns the schema for the document. Anything that is not a schema permits every value.
    pub fn convert(&self, schema: Value) -> Value {
        match schema {
            Value::Object(keywords) => keywords
                .into_iter()
                .filter_map(|(keyword, value)| self.keyword(&keyword, value).map(|value| (keyword, value)))
                .collect(),
            Value::Bool(false) => schema,
            _ => json!({}),
        }
    }

    /// Returns the value that a keyword gets in the document, or `None` if the keyword is left out.
    fn keyword(&self, keyword: &str, value: Value) -> Option<Value> {
        Some(match (keyword, value) {
            ("$ref", Value::String(target)) => self.reference(&target)?.into(),
            ("properties" | "patternProperties" | "dependentSchemas", Value::Object(schemas)) => {
                schemas.into_iter().map(|(name, schema)| (name, self.convert(schema))).collect()
            }
            ("allOf" | "anyOf" | "oneOf" | "prefixItems", Value::Array(schemas)) => {
                schemas.into_iter().map(|schema| self.convert(schema)).collect()
            }
            ("items" | "contains" | "unevaluatedItems" | "not" | "if" | "then" | "else", schema)
            | ("additionalProperties" | "propertyNames" | "unevaluatedProperties", schema) => self.convert(schema),
            ("title" | "description" | "format" | "pattern", value @ Value::String(_))
            | ("contentEncoding" | "contentMediaType", value @ Value::String(_))
            | ("minimum" | "maximum" | "exclusiveMinimum" | "exclusiveMaximum", value @ Value::Number(_))
            | ("multipleOf" | "minLength" | "maxLength" | "minItems" | "maxItems", value @ Value::Number(_))
            | ("minContains" | "maxContains" | "minProperties" | "maxProperties", value @ Value::Number(_))
            | ("uniqueItems" | "deprecated" | "readOnly" | "writeOnly", value @ Value::Bool(_)) => value,
            // Some generators follow references even in data.
            ("type" | "const" | "default", data)
            | ("enum" | "examples" | "required", data @ Value::Array(_))
            | ("dependentRequired", data @ Value::Object(_)) => {
                if has_reference(&data) {
                    return None;
                }
                data
            }
            _ => return None,
        })
    }

    /// Translates a reference to one of the definitions. Returns `None` for any other target.
    fn reference(&self, target: &str) -> Option<String> {
        let pointer = percent_decode_str(target).decode_utf8().ok()?;
        // A JSON pointer escapes `/` as `~1`, and `~` as `~0`.
        let name = pointer.strip_prefix("#/$defs/")?.replace("~1", "/").replace("~0", "~");
        if !self.0.contains(&name) {
            return None;
        }
        Some(format!("#/components/schemas/{}", identifier(&name)))
    }
}

fn has_reference(data: &Value) -> bool {
    match data {
        Value::Object(fields) => fields.contains_key("$ref") || fields.values().any(has_reference),
        Value::Array(items) => items.iter().any(has_reference),
        _ => false,
    }
}

/// Returns a name that OpenAPI permits for a component. Different names stay different, and none becomes
/// `Lockstep.Error`.
pub(super) fn identifier(name: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');
    if name.is_empty() { ".".to_owned() } else { utf8_percent_encode(name, ESCAPED).to_string().replace('%', ".") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn convert(schema: Value) -> Value {
        Definitions(["Page<a/b>".to_owned()].into()).convert(schema)
    }

    #[test]
    fn only_references_change_in_an_ordinary_schema() {
        let schema = |target: &str| {
            json!({
                "type": ["object", "null"],
                "properties": { "$ref": { "enum": ["a"] }, "x-y": { "anyOf": [{ "items": { "$ref": target } }] } },
                "required": ["$ref"],
                "additionalProperties": false,
            })
        };
        assert_eq!(convert(schema("#/$defs/Page%3Ca~1b%3E")), schema("#/components/schemas/Page.3Ca.2Fb.3E"));
    }

    #[test]
    fn schema_cannot_point_a_generator_elsewhere() {
        for schema in [
            json!({ "$ref": "https://site.example/schema.json" }),
            json!({ "$ref": "../other.json#/$defs/Page<a~1b>" }),
            json!({ "$ref": "#/$defs/Missing" }),
            json!({ "$id": "https://site.example", "$dynamicRef": "other.json" }),
            json!({ "default": [{ "a": { "$ref": "other.json" } }] }),
            json!({ "x-go-type": "code", "minimum": "code", "discriminator": { "mapping": { "a": "other.json" } } }),
            json!([{ "$ref": "other.json" }]),
        ] {
            assert_eq!(convert(json!({ "items": schema })), json!({ "items": {} }));
        }
    }
}
