//! Derives a machine's description from the enums of its requests, and holds its calls to that description.

mod contract;
mod keywords;
mod scalars;

use std::any::type_name;

use schemars::generate::SchemaSettings;
use schemars::transform::{RecursiveTransform, Transform};
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde_json::{Value, json};

pub(crate) use self::contract::enforce;
#[cfg(target_family = "wasm")]
pub(crate) use self::contract::schemas;

const CHECKABLE: RecursiveTransform<fn(&mut Schema)> = RecursiveTransform(scalars::remove_unsupported_pattern);

/// Builds the result of [`Machine::describe`](crate::Machine::describe).
///
/// Each variant of an enum is a route, and its doc comment describes the route. The SDK rejects a request that
/// breaks a constraint such as `#[schemars(range(min = 1))]`. A reply loses the fields that its declared type lacks,
/// and fails the call if it does not fit otherwise.
#[must_use]
pub struct Routes {
    description: Value,
    /// The key in the description that [`reply`](Self::reply) refers to.
    kind: &'static str,
    /// Serde can read a type in another form than it writes, so each direction has its own definitions.
    requests: SchemaGenerator,
    replies: SchemaGenerator,
}

impl Routes {
    /// Starts with the enum that `apply` decodes.
    ///
    /// # Panics
    /// If the type does not have the form `{"variant": …}`.
    pub fn calls<T: JsonSchema>() -> Self {
        let settings = SchemaSettings::draft2020_12().with_transform(CHECKABLE);
        let requests = settings.clone().with(|it| it.definitions_path = "/$requests".into()).into();
        let replies = settings.for_serialize().into();
        Routes { description: json!({}), kind: "calls", requests, replies }.add::<T>()
    }

    /// Adds the enum that `query` decodes.
    ///
    /// # Panics
    /// If the type does not have the form `{"variant": …}`.
    pub fn queries<T: JsonSchema>(self) -> Self {
        Routes { kind: "queries", ..self }.add::<T>()
    }

    /// Sets the type that a route of the last enum replies with.
    ///
    /// # Panics
    /// If that enum has no such route.
    #[track_caller]
    pub fn reply<T: JsonSchema>(mut self, name: &str) -> Self {
        let route = &mut self.description[self.kind][name];
        assert!(route.is_object(), "the {} have no route {name:?}", self.kind);
        route["reply"] = checkable(self.replies.subschema_for::<T>());
        self
    }

    /// Returns the description as JSON.
    pub fn finish(mut self) -> String {
        let requests = self.requests.take_definitions(true).into_iter();
        let requests = requests.map(|(name, schema)| (format!("Request.{name}"), schema));
        self.description["$defs"] = requests.chain(self.replies.take_definitions(true)).collect();
        self.description.to_string().replace(r##""$ref":"#/$requests/"##, r##""$ref":"#/$defs/Request."##)
    }

    fn add<T: JsonSchema>(mut self) -> Self {
        let schema = checkable(T::json_schema(&mut self.requests));
        for variant in schema["oneOf"].as_array().map_or(std::slice::from_ref(&schema), Vec::as_slice) {
            let Some(requests) = requests(variant) else {
                panic!("cannot describe {}: it must be an enum without `tag` or `untagged`", type_name::<T>())
            };
            for (name, request) in requests {
                let route = &mut self.description[self.kind][name];
                route["request"] = request;
                if let Some(text) = variant.get("description") {
                    route["description"] = text.clone();
                }
            }
        }
        self
    }
}

/// A generator transforms only its definitions.
fn checkable(mut schema: Schema) -> Value {
    { CHECKABLE }.transform(&mut schema);
    schema.to_value()
}

/// Returns the names and bodies that a variant's schema allows. Unit variants may share a schema, and accept `null`.
fn requests(variant: &Value) -> Option<Vec<(&str, Value)>> {
    if let Some(fields) = variant["properties"].as_object() {
        let is_envelope = fields.len() == 1 && variant["additionalProperties"] == false;
        return is_envelope.then(|| fields.iter().map(|(name, body)| (name.as_str(), body.clone())).collect());
    }
    let names = variant["enum"].as_array().map_or(std::slice::from_ref(&variant["const"]), Vec::as_slice);
    names.iter().map(|name| Some((name.as_str()?, json!({ "type": "null" })))).collect()
}
