//! The field `spec.retention`.

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use super::destination::duration;
use crate::rules::{self, Rule};

/// How long the service keeps idempotency keys and events.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct RetentionSettings {
    /// The time for which a repeated call gets its first result, such as 72h. Defaults to 24h. The keys and their
    /// replies may take half of the space that the state leaves of its quota.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 8))]
    #[x_kube(validation = rules::KEY_RETENTION)]
    pub idempotency_keys: Option<String>,

    /// The time for which a client can resume a stream of events, such as 168h. The events may take a quarter of the
    /// space that the state leaves of its quota. The newest 16 MiB stay in any case, which is the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 8))]
    #[x_kube(validation = rules::EVENT_RETENTION)]
    pub events: Option<String>,
}

impl RetentionSettings {
    /// Returns the times for keys and for events in seconds. 0 stands for an absent field.
    ///
    /// # Errors
    /// The validation message, if a field is not a duration.
    pub fn seconds(&self) -> Result<(u32, u32), String> {
        let read = |text: &Option<String>, rule: Rule| match text {
            Some(text) => u32::try_from(duration(text, rule)?.as_secs()).map_err(|_| rule.1.to_owned()),
            None => Ok(0),
        };
        let keys = read(&self.idempotency_keys, rules::KEY_RETENTION)?;
        let events = read(&self.events, rules::EVENT_RETENTION)?;
        Ok((keys, events))
    }
}
