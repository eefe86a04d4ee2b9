//! What the port must know of etcd's API: which calls are streams, which report health, and how a stream of JSON ends.

use bytes::Bytes;
use serde_json::{Value, json};
use tonic::Status;

use crate::http;

/// The size limit of a message. It exceeds that of a request, so that most large requests get etcd's own error.
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// The check that the replica can read its own state.
const SERIALIZABLE_READ: &str = "serializable_read";
/// The check that it can reach a leader.
pub const LINEARIZABLE_READ: &str = "linearizable_read";
/// The check that it is a voter.
pub const NON_LEARNER: &str = "non_learner";
const LIVEZ: &[&str] = &[SERIALIZABLE_READ];
const READYZ: &[&str] = &["data_corruption", SERIALIZABLE_READ, LINEARIZABLE_READ, NON_LEARNER];

/// Returns whether a method's responses are a stream.
#[inline]
pub fn is_stream(path: &str) -> bool {
    matches!(
        path,
        "/etcdserverpb.KV/RangeStream"
            | "/etcdserverpb.Watch/Watch"
            | "/etcdserverpb.Lease/LeaseKeepAlive"
            | "/etcdserverpb.Maintenance/Snapshot"
            | "/v3electionpb.Election/Observe"
    )
}

/// Returns the rest of a path that starts with a version of the JSON gateway.
pub fn without_version(path: &str) -> Option<&str> {
    path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))
}

/// Returns whether a path of gRPC or HTTP only reports the replica's health.
pub fn is_status(path: &str) -> bool {
    matches!(path, "/etcdserverpb.Maintenance/Status" | "/v3/maintenance/status") || Probe::of(path).is_some()
}

/// An HTTP endpoint for etcd's version, metrics or health.
#[derive(Clone, Copy)]
pub enum Probe {
    /// `/version`.
    Version,
    /// `/metrics`.
    Metrics,
    /// `/health`.
    Health,
    /// `/livez`, `/readyz` or one of their checks, with the names of the checks.
    Checks(&'static [&'static str]),
}

impl Probe {
    /// Returns the endpoint that has this path.
    pub fn of(path: &str) -> Option<Self> {
        let one_of = |checks: &'static [&'static str], name: &str| {
            let check = checks.iter().find(|check| **check == name)?;
            Some(Probe::Checks(std::slice::from_ref(check)))
        };
        match path {
            "/version" => Some(Probe::Version),
            "/metrics" => Some(Probe::Metrics),
            "/health" => Some(Probe::Health),
            "/livez" => Some(Probe::Checks(LIVEZ)),
            "/readyz" => Some(Probe::Checks(READYZ)),
            _ => match path.rsplit_once('/')? {
                ("/livez", name) => one_of(LIVEZ, name),
                ("/readyz", name) => one_of(READYZ, name),
                _ => None,
            },
        }
    }

    /// Returns the call whose rule for certificates applies.
    pub fn admitted_as(self) -> &'static str {
        if matches!(self, Probe::Metrics) { "/lockstep.v1.Admin/Metrics" } else { http::STATUS }
    }
}

/// Marks a response that is a stream of messages, one on each line.
#[derive(Clone, Copy)]
pub struct JsonLines;

impl JsonLines {
    /// Returns the line that ends a stream with an error.
    pub fn error(status: &Status) -> Bytes {
        format!("{}\n", json!({ "error": error_json(status) })).into()
    }
}

/// Returns an error in the format of etcd's JSON gateway.
pub fn error_json(status: &Status) -> Value {
    json!({ "code": i32::from(status.code()), "message": status.message() })
}
