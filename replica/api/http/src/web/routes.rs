//! Checks a visitor's request against the routes that the machine opens, and builds the request of a webhook.
//!
//! The executor makes the check that counts. This one keeps hopeless calls out of the log, and chooses the status.

use axum::http::StatusCode;
use axum::http::request::Parts;
use bytes::Bytes;
use lockstep_machine::openings::{Kind, ONLY_USERS, Openings};
use lockstep_replica_ingress::access::Denial;
use lockstep_replica_ingress::backend::Backend;
use lockstep_replica_ingress::timeout_of;
use lockstep_replica_port::http::{ApiError, insert_bytes};
use lockstep_types::{CallerRole, Failure, FailureCode};
use serde_json::{Value, json};

use crate::named;

/// Checks that a route is open to a visitor with this role.
pub(crate) async fn check(backend: &Backend, role: CallerRole, kind: Kind, request: &[u8]) -> Result<(), ApiError> {
    require(backend, |openings| match openings.of_request(kind, request) {
        Some(opening) if opening.admits_guests || role == CallerRole::User => Ok(()),
        Some(_) => Err(needs_token()),
        None => Err(Denial::Visitor.into()),
    })
    .await
}

/// Converts the failure of a live query, which only the executor has checked.
pub(crate) fn explain(failure: Failure) -> ApiError {
    let is_for_users = failure.code == FailureCode::PermissionDenied && failure.detail == ONLY_USERS;
    if is_for_users { needs_token() } else { failure.into() }
}

fn needs_token() -> ApiError {
    ApiError::unauthenticated("this route needs a user's token, as `Authorization: Bearer TOKEN`")
}

/// Checks that the machine knows of visitors. A subscription to a closed route only fails, until new code opens it.
pub(crate) async fn check_any(backend: &Backend) -> Result<(), ApiError> {
    require(backend, |openings| if openings.is_empty() { Err(Denial::Visitor.into()) } else { Ok(()) }).await
}

/// Refuses only for the current routes, because the known ones may be those of older code.
async fn require(backend: &Backend, check: impl Fn(&Openings) -> Result<(), ApiError>) -> Result<(), ApiError> {
    if check(&backend.known_openings()).is_ok() {
        return Ok(());
    }
    let current = backend.current_openings(timeout_of(0)).await.map_err(ApiError::of_query)?;
    check(&current)
}

/// Returns the call for a request to a webhook. It has only the declared headers, because all of it enters the log.
pub(crate) async fn webhook(backend: &Backend, segment: &str, request: &Parts, body: &[u8]) -> Result<Bytes, ApiError> {
    let name = named::name(segment)?;
    let openings = backend.current_openings(timeout_of(0)).await.map_err(ApiError::of_query)?;
    let declared = openings.get(Kind::Call, &name).and_then(|opening| opening.webhook.as_ref());
    let Some(declared) = declared else {
        return Err(ApiError::new(StatusCode::NOT_FOUND, "not_found", "the state machine has no such webhook"));
    };

    let mut headers = serde_json::Map::new();
    for header in declared.iter() {
        let values: Vec<_> =
            request.headers.get_all(header).iter().map(|value| String::from_utf8_lossy(value.as_bytes())).collect();
        if !values.is_empty() {
            headers.insert(header.clone(), Value::from(values.join(", ")));
        }
    }
    let mut call = json!({ "headers": Value::Object(headers), "query": request.uri.query().unwrap_or_default() });
    insert_bytes(&mut call, "body", body);
    Ok(Value::from_iter([(name.into_owned(), call)]).to_string().into())
}
