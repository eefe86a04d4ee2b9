//! The errors of the HTTP API: their status codes and their JSON form.

use axum::http::header::{RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, Response, StatusCode};
use lockstep_replica_ingress::access::Denial;
use lockstep_replica_ingress::call::CallError;
use lockstep_replica_ingress::errors::reason_label;
use lockstep_replica_ingress::watch::WatchError;
use lockstep_replica_net::budget::Exhausted;
use lockstep_types::{Failure, FailureCode};
use lockstep_wire::Refusal;
use lockstep_wire::v1::refusal::Reason;
use serde_json::{Value, json};
use tonic::body::Body;

use super::{JSON, insert_bytes, json_response, response};
use crate::deadline::DeadlineError;

/// An error response.
#[derive(Debug)]
pub struct ApiError {
    status: StatusCode,
    json: Value,
}

impl ApiError {
    /// Returns an error for a request that changed nothing. Programs rely on `code`, so it must never be renamed.
    pub fn new(status: StatusCode, code: &str, message: impl ToString) -> Self {
        ApiError { status, json: json!({ "code": code, "message": message.to_string(), "may_have_executed": false }) }
    }

    /// Returns the error for a malformed request.
    pub fn invalid(message: impl ToString) -> Self {
        ApiError::new(StatusCode::BAD_REQUEST, "invalid_request", message)
    }

    /// Returns the error for a request that needs a valid token.
    pub fn unauthenticated(message: impl ToString) -> Self {
        ApiError::new(StatusCode::UNAUTHORIZED, "unauthenticated", message)
    }

    pub(crate) fn overloaded(message: impl ToString) -> Self {
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "overloaded", message)
    }

    /// Converts the error of a query.
    pub fn of_query(error: CallError) -> Self {
        match error {
            CallError::Failed(failure) => failure.into(),
            CallError::Denied(denial) => denial.into(),
            CallError::Refused(refusal) => refusal.into(),
            CallError::TooLarge => ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "request_too_large", error),
            CallError::KeysUnavailable => ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "keys_unavailable", error),
            CallError::Unexpected(_) => ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "internal", error),
        }
    }

    /// Converts the error of a write, and tells whether the write may have been executed.
    pub fn of_write(error: CallError, has_key: bool) -> Self {
        let may_have_executed = match &error {
            // The engine resends a request with a key, and these failures describe only one of its copies.
            CallError::Failed(failure) => has_key && matches!(failure.code, FailureCode::Busy | FailureCode::NoCode),
            CallError::KeysUnavailable | CallError::Unexpected(_) => true,
            CallError::Refused(refusal) => !refusal.never_proposed,
            CallError::Denied(_) | CallError::TooLarge => false,
        };
        ApiError::of_query(error).with("may_have_executed", may_have_executed)
    }

    /// Returns whether the error is the request's result, and does not only describe this attempt.
    pub fn is_final(&self) -> bool {
        let is_result = matches!(
            self.status,
            StatusCode::UNPROCESSABLE_ENTITY | StatusCode::INTERNAL_SERVER_ERROR | StatusCode::INSUFFICIENT_STORAGE
        );
        is_result && self.json["may_have_executed"] == false
    }

    /// Sets a field of the JSON form.
    pub fn with(mut self, field: &str, value: impl Into<Value>) -> Self {
        self.json[field] = value.into();
        self
    }

    /// Returns the JSON form.
    pub fn json(&self) -> &Value {
        &self.json
    }

    /// Returns the response that reports this error.
    pub fn into_response(self) -> Response<Body> {
        let mut response = json_response(self.status, &self.json);
        let (name, value) = match self.status {
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS => (RETRY_AFTER, "1"),
            StatusCode::UNAUTHORIZED => (WWW_AUTHENTICATE, "Bearer"),
            _ => return response,
        };
        response.headers_mut().insert(name, HeaderValue::from_static(value));
        response
    }

    /// Like [`Self::into_response`], but a rejection has the status and the body that the machine has chosen. Released
    /// client libraries would take that for the response of a proxy, so only the paths of routes use it.
    pub fn into_chosen_response(self) -> Response<Body> {
        let status = self.json["status"].as_u64().and_then(|status| StatusCode::from_u16(status as u16).ok());
        let Some(status) = status else { return self.into_response() };
        let Some(body) = self.json["detail"].as_str() else { return self.into_response() };
        let mut response = response(status, JSON, body.to_owned().into());
        response.headers_mut().insert("lockstep-error", HeaderValue::from_static("rejected"));
        response
    }
}

/// Returns the status and the JSON in a rejection that has the form which `machine.wit` gives for them.
fn chosen_status_and_body(detail: &[u8]) -> Option<(u16, &str)> {
    // The form is exactly `{"lockstep.status":404,"body":JSON}`, with any status of a client error.
    let text = str::from_utf8(detail).ok()?;
    let (digits, rest) = text.strip_prefix(r#"{"lockstep.status":"#)?.split_at_checked(3)?;
    let status: u16 = digits.parse().ok()?;
    if !(400..500).contains(&status) {
        return None;
    }
    let body = rest.strip_prefix(r#","body":"#)?.strip_suffix('}')?;
    let is_json = serde_json::from_str::<serde::de::IgnoredAny>(body).is_ok();
    if is_json { Some((status, body)) } else { None }
}

impl From<DeadlineError> for ApiError {
    fn from(error: DeadlineError) -> Self {
        let DeadlineError::OutOfRange { now } = error else { return ApiError::invalid(error) };
        ApiError::new(StatusCode::PRECONDITION_FAILED, "deadline_out_of_range", error.to_string())
            .with("server_time_ms", now)
    }
}

impl From<Failure> for ApiError {
    fn from(Failure { code, detail }: Failure) -> Self {
        let status = match code {
            FailureCode::Rejected => StatusCode::UNPROCESSABLE_ENTITY,
            FailureCode::NotAuthorized | FailureCode::PermissionDenied => StatusCode::FORBIDDEN,
            FailureCode::KeyReused => StatusCode::CONFLICT,
            FailureCode::QuotaExceeded | FailureCode::DiskFull => StatusCode::INSUFFICIENT_STORAGE,
            FailureCode::Busy | FailureCode::NoCode => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let mut error = ApiError::new(status, code.name(), code.description());
        if code == FailureCode::Rejected
            && let Some((status, body)) = chosen_status_and_body(&detail)
        {
            return error.with("status", status).with("detail", body);
        }
        if !detail.is_empty() {
            insert_bytes(&mut error.json, "detail", &detail);
        }
        error
    }
}

impl From<Denial> for ApiError {
    fn from(denial: Denial) -> Self {
        ApiError::new(StatusCode::FORBIDDEN, FailureCode::PermissionDenied.name(), denial)
    }
}

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> Self {
        let status = match refusal.reason {
            Reason::Deadline | Reason::LeaderLost => StatusCode::GATEWAY_TIMEOUT,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        ApiError::new(status, reason_label(refusal.reason), refusal.message)
    }
}

impl From<WatchError> for ApiError {
    fn from(error: WatchError) -> Self {
        match error {
            WatchError::Compacted { compacted, .. } => {
                ApiError::new(StatusCode::GONE, "compacted", error).with("compacted_event", compacted)
            }
            WatchError::BeyondNewest { newest, .. } => {
                ApiError::new(StatusCode::BAD_REQUEST, "unknown_event", error).with("last_event", newest)
            }
            WatchError::Denied(ref failure) => ApiError::new(StatusCode::FORBIDDEN, failure.code.name(), error),
            WatchError::InvalidPrefix => ApiError::invalid(error),
            WatchError::TooManyWatchers => ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "too_many_watchers", error),
            WatchError::Refused(refusal) => refusal.into(),
            WatchError::Unavailable(_) => ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", error),
        }
    }
}

impl From<Exhausted> for ApiError {
    fn from(Exhausted: Exhausted) -> Self {
        ApiError::overloaded(Exhausted::MESSAGE)
    }
}
