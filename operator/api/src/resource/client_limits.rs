//! `spec.clientLimits`. The doc comments become the field descriptions in the CRD.

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use crate::quantity::Amount;
use crate::{rules, schema};

/// Limits on what the clients of one replica can use.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct ClientLimits {
    /// The number of client connections that a replica accepts.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = rules::CLIENT_CONNECTIONS)]
    pub connections: Option<i32>,

    /// The number of calls that one connection can have in flight.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = rules::CLIENT_STREAMS)]
    pub streams_per_connection: Option<i32>,

    /// The number of event streams that a replica serves.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = rules::CLIENT_EVENT_STREAMS)]
    pub event_streams: Option<i32>,

    /// The memory that a replica sets aside for requests, responses and watches, such as 512Mi. Defaults to a third
    /// of the pod's memory limit, at most 2Gi. The replica caps it at half of that limit.
    #[serde(default, deserialize_with = "schema::optional_size", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "schema::Size")]
    #[x_kube(validation = rules::CLIENT_MEMORY)]
    pub memory: Option<String>,
}

impl ClientLimits {
    /// Returns `memory` as a number of bytes, or `None` if it is not set.
    ///
    /// # Errors
    /// The validation message, if the field is not a quantity that fits in a `u64`.
    pub fn memory_bytes(&self) -> Result<Option<u64>, String> {
        let Some(memory) = &self.memory else { return Ok(None) };
        let bytes = Amount::parse(memory).and_then(Amount::bytes);
        bytes.map(Some).ok_or_else(|| format!("spec.clientLimits.memory: {}", rules::CLIENT_MEMORY.1))
    }
}
