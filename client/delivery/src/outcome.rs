//! Decides whether a response is a message's answer, or a reason to try again.

use std::time::{Duration, SystemTime};

use lockstep_api::resource::Destination;
use lockstep_types::FailureCode;
use lockstep_types::outbox::HttpResponse;
use serde_json::Value;

/// The result of one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The answer, or the reason why there will never be one.
    Final(Result<HttpResponse, String>),
    /// Status 409. It is the answer, unless it could mean that an earlier attempt with the key is still running.
    Conflict(HttpResponse),
    Retry(Setback),
}

/// An attempt that brought no answer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Setback {
    pub cause: String,
    pub retry_after: Option<Duration>,
    /// Whether the destination may still be working on the request.
    pub may_be_running: bool,
}

impl Outcome {
    /// Judges a response, which may exceed the limits of an answer.
    pub fn of(response: HttpResponse, destination: &Destination, now: SystemTime) -> Self {
        let (status, retry_after, fits) = (response.status, retry_after(&response, now), response.check());
        let code = if destination.is_lockstep() && status >= 400 { error_code(&response) } else { None };
        let is_temporary = match (status, code.as_deref()) {
            (200..300, _) => false,
            (_, Some(code)) => !is_final(code),
            // A proxy wrote this response, unless it is a machine's long error that was cut off.
            _ if destination.is_lockstep() => fits.is_ok() || !matches!(status, 422 | 500),
            // The Secret may be about to change.
            (401, _) => destination.headers_secret.is_some(),
            (409, _) => retry_after.is_some(),
            _ => matches!(status, 408 | 425 | 429 | 500..600),
        };
        if is_temporary {
            let code = code.map(|code| format!(" ({code:.40})")).unwrap_or_default();
            let may_be_running = matches!(status, 409 | 500..);
            return Outcome::Retry(Setback { cause: format!("status {status}{code}"), retry_after, may_be_running });
        }
        match fits {
            Err(problem) => Outcome::Final(Err(format!("status {status}, but {problem}"))),
            Ok(()) if code.as_deref() == Some(FailureCode::KeyReused.name()) => Outcome::Final(Err(
                "key_reused: the message was executed or given up earlier, and its result is not available".to_owned(),
            )),
            Ok(()) if status == 409 => Outcome::Conflict(response),
            Ok(()) => Outcome::Final(Ok(response)),
        }
    }
}

fn error_code(response: &HttpResponse) -> Option<String> {
    Some(serde_json::from_slice::<Value>(&response.body).ok()?["code"].as_str()?.to_owned())
}

/// Returns whether a Lockstep service would give this error to every further attempt.
fn is_final(code: &str) -> bool {
    use FailureCode::{Busy, DiskFull, NoCode, NotAuthorized, PermissionDenied, QuotaExceeded};
    match FailureCode::from_name(code) {
        Some(code) => !matches!(code, Busy | DiskFull | NoCode | NotAuthorized | PermissionDenied | QuotaExceeded),
        None => matches!(code, "invalid_request" | "not_found" | "method_not_allowed" | "request_too_large"),
    }
}

fn retry_after(response: &HttpResponse, now: SystemTime) -> Option<Duration> {
    let (_, value) = response.headers.iter().find(|(name, _)| name == "retry-after")?;
    let until_date = || Some(httpdate::parse_http_date(value).ok()?.duration_since(now).unwrap_or_default());
    value.parse().ok().map(Duration::from_secs).or_else(until_date)
}

#[cfg(test)]
mod tests {
    use lockstep_types::outbox::BODY_BYTES_MAX;

    use super::*;

    fn judge(destination: &Destination, status: u16, body: &str) -> &'static str {
        match Outcome::of(HttpResponse::new(status, vec![], body.to_owned()), destination, SystemTime::UNIX_EPOCH) {
            Outcome::Final(Ok(_)) => "answer",
            Outcome::Final(Err(_)) => "failure",
            Outcome::Conflict(_) => "conflict",
            Outcome::Retry(_) => "retry",
        }
    }

    #[test]
    fn status_decides_for_an_http_destination() {
        let mut http = Destination::new("a", "http://127.0.0.1");
        assert_eq!([200, 307, 401, 403, 422].map(|status| judge(&http, status, "")), ["answer"; 5]);
        assert_eq!(judge(&http, 409, r#"{"code":"key_reused"}"#), "conflict");
        http.headers_secret = Some("key".to_owned());
        assert_eq!([401, 408, 425, 429, 500, 599].map(|status| judge(&http, status, "")), ["retry"; 6]);
        let large = "x".repeat(BODY_BYTES_MAX + 1);
        assert_eq!([200, 409, 503].map(|status| judge(&http, status, &large)), ["failure", "failure", "retry"]);
    }

    #[test]
    fn only_recorded_results_of_a_lockstep_destination_are_answers() {
        let service = Destination::new("a", "http://127.0.0.1/v1/call");
        let of = |(status, code)| judge(&service, status, &format!(r#"{{"code":"{code}"}}"#));
        assert_eq!([(200, "busy"), (422, "rejected"), (500, "trapped"), (404, "not_found")].map(of), ["answer"; 4]);
        let unrecorded = [(503, "no_code"), (507, "quota_exceeded"), (403, "tls_required"), (500, "internal")];
        assert_eq!(unrecorded.map(of), ["retry"; 4]);
        assert_eq!((of((409, "key_reused")), judge(&service, 404, "no backend")), ("failure", "retry"));
    }

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let read = |value: &str| {
            let response = HttpResponse::new(429, vec![("retry-after".to_owned(), value.to_owned())], "");
            retry_after(&response, SystemTime::UNIX_EPOCH).map(|delay| delay.as_secs())
        };
        assert_eq!(["7", "Thu, 01 Jan 1970 00:01:00 GMT", "-1"].map(read), [Some(7), Some(60), None]);
    }
}
