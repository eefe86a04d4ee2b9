//! The requests and replies of the guests `tests/machines/guests/registers-*`.

use lockstep_bench::BenchError;
use serde_json::json;

use super::{padded, unexpected};
use crate::history::{Call, Outcome};

/// The text in the failure of a write that has asked to fail.
pub(crate) const REQUESTED_FAILURE: &str = "failed on request";

/// Returns the body of a call or a query. One write in twenty asks the guest to fail halfway.
pub(super) fn request(key: &str, call: &Call) -> String {
    let (value, expected) = match *call {
        Call::Get => return key.to_owned(),
        Call::Put { value } => (value, None),
        Call::CompareAndSet { expected, value } => (value, Some(expected)),
    };
    let fail = ["reject", "trap"].get(rand::random_range(0..40));
    padded(json!({ "key": key, "value": value, "expected": expected, "fail": fail }))
}

pub(super) fn outcome(reply: &[u8]) -> Result<Outcome, BenchError> {
    serde_json::from_slice(reply).map_err(|_| unexpected(String::from_utf8_lossy(reply)))
}
