//! The schemas and decoders of fields that a user can write in several forms.
//!
//! The schema does not accept numbers or booleans for strings. kubectl turns `1.10` into `1.1` and `off` into `false`
//! before the API server sees them, so a label would change silently. `lockstep dev` warns about such values. Sizes and
//! resource limits may be numbers, because those keep their meaning.

use std::borrow::Cow;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer};

/// The schema of a size: a quantity such as `1Gi`, or a number of bytes. Decode the field with [`size`].
pub(crate) struct Size;

impl JsonSchema for Size {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "Size".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({"x-kubernetes-int-or-string": true, "maxLength": 32})
    }
}

/// Decodes a [`Size`] as text.
pub(crate) fn size<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    Quantity::deserialize(deserializer).map(|quantity| quantity.0)
}

/// Decodes an optional [`Size`] as text.
pub(crate) fn optional_size<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    Ok(Option::<Quantity>::deserialize(deserializer)?.map(|quantity| quantity.0))
}

/// The schema of a request or a limit. As in a pod, it can be a string or any number, such as `cpu: 0.5`.
pub(crate) struct ResourceAmount;

impl JsonSchema for ResourceAmount {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "ResourceAmount".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        // A CRD has no type for "string or number", so this schema allows any value and then excludes the other types.
        json_schema!({
            "description": "A quantity, such as 500m, 0.5 or 1Gi.",
            "x-kubernetes-preserve-unknown-fields": true,
            "maxItems": 0,
            "maxProperties": 0,
            "not": {"enum": [true, false, [], {}]},
        })
    }
}

/// Decodes an optional string, and takes the empty one that a template leaves for an absent one.
pub(crate) fn empty_as_none<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    Ok(Option::<String>::deserialize(deserializer)?.filter(|text| !text.is_empty()))
}
