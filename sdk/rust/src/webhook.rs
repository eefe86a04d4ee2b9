//! The body of a route that gets an HTTP request as its sender made it.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::de::Error;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::signature::from_base64;

/// A request to `/v1/webhook/ROUTE`. Anyone can send one, so check its signature first.
///
/// Make it the content of a variant, as in `Paid(WebhookRequest)`, and declare the route with `Routes::webhook`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WebhookRequest {
    /// The declared headers that the request has, by their names in lower case.
    pub headers: BTreeMap<String, String>,
    /// The query string as it was sent, without the `?`.
    pub query: String,
    /// The body.
    pub body: Vec<u8>,
}

impl WebhookRequest {
    /// Returns the value of a declared header.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(&name.to_ascii_lowercase()).map(String::as_str)
    }

    /// Returns the body as text. Invalid bytes become U+FFFD.
    pub fn text(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(&self.body)
    }
}

impl<'de> Deserialize<'de> for WebhookRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut request = WebhookRequest::default();
        for (name, value) in BTreeMap::<String, Value>::deserialize(deserializer)? {
            match (name.as_str(), value) {
                ("headers", value) => request.headers = serde_json::from_value(value).map_err(Error::custom)?,
                ("query", Value::String(query)) => request.query = query,
                ("body", Value::String(text)) => request.body = text.into_bytes(),
                ("body_base64", Value::String(text)) => {
                    let body = from_base64(text.as_bytes());
                    request.body = body.ok_or_else(|| Error::custom("body_base64 must be base64"))?;
                }
                _ => return Err(Error::custom(format_args!("a webhook has no text field {name}"))),
            }
        }
        Ok(request)
    }
}

#[cfg(feature = "schemars")]
impl schemars::JsonSchema for WebhookRequest {
    fn schema_name() -> Cow<'static, str> {
        "WebhookRequest".into()
    }

    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({
            "type": "object",
            "properties": {
                "headers": { "type": "object", "additionalProperties": { "type": "string" } },
                "query": { "type": "string" },
                "body": { "type": "string" },
                "body_base64": { "type": "string" },
            },
            "additionalProperties": false,
        })
    }
}
