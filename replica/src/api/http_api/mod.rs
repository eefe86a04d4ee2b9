//! The HTTP API on the client port (`docs/reference/http-api.md`): its routes, calls, queries and status.

mod body;
mod error;
mod events;
mod named;
mod openapi;
mod origin;
mod receipts;

use axum::http::header::{ALLOW, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, Request, Response, StatusCode, Version};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use lockstep_machine::MachineKind;
use lockstep_types::MachineStatus;
use lockstep_types::kv::KvRequest;
use serde_json::{Value, json};
use tonic::body::Body;

use crate::api::backend::{Backend, Context};
use crate::api::gateway::Gateway;
use crate::api::{deadline, health, idempotency, metadata};
use crate::ingress::access::Access;
use crate::ingress::{self, Ingress, unsigned, watch};
use crate::net::budget::Account;
use error::ApiError;

const JSON: &str = "application/json";
const CALL: &str = "/v1/call";
const QUERY: &str = "/v1/query";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Route {
    Call,
    Query,
    Events,
    OpenApi,
    Status,
}

const ROUTES: [(Method, &str, Route); 5] = [
    (Method::POST, CALL, Route::Call),
    (Method::POST, QUERY, Route::Query),
    (Method::GET, "/v1/events", Route::Events),
    (Method::GET, "/v1/openapi.json", Route::OpenApi),
    (Method::GET, HttpApi::STATUS, Route::Status),
];

/// The server of all requests on the client port that are not gRPC calls.
pub(crate) struct HttpApi {
    pub backend: Backend,
}

impl HttpApi {
    /// The path of the status.
    pub const STATUS: &str = "/v1/status";

    /// Returns whether a request is for this API. HTTP/1 never reaches a gRPC service, because a web page could then
    /// post to it.
    pub fn serves<B>(request: &Request<B>) -> bool {
        let path = request.uri().path();
        let has_grpc_type =
            || request.headers().get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        let is_grpc = || path.starts_with("/lockstep.v1.") || path.starts_with("/grpc.") || has_grpc_type();
        request.version() != Version::HTTP_2 || !is_grpc()
    }

    pub async fn serve(&self, request: Request<Body>, account: &Account) -> Response<Body> {
        let (request, body) = request.into_parts();
        let response = self.route(&request, body, account).await.unwrap_or_else(ApiError::into_response);
        Self::with_common_headers(&request, response)
    }

    /// Refuses a request that a web page from another site has caused. The error is the message for the client.
    pub fn check_origin(request: &Parts) -> Result<(), &'static str> {
        origin::check(request)
    }

    /// Adds the headers that every response has.
    pub fn with_common_headers(request: &Parts, mut response: Response<Body>) -> Response<Body> {
        let headers = response.headers_mut();
        // Replies come from the user's code. A browser must not guess that one is a page or a script.
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        if let Some(id) = metadata::request_id(&request.headers).and_then(|id| id.parse().ok()) {
            headers.insert(metadata::REQUEST_ID, id);
        }
        response
    }

    /// Returns the response to a request for which the replica has no capacity.
    pub fn overloaded(message: impl ToString) -> Response<Body> {
        ApiError::overloaded(message).into_response()
    }

    /// The same, for when the replica cannot even afford to send a body.
    pub fn overloaded_without_body() -> Response<()> {
        let mut response = Self::overloaded("").map(drop);
        for name in [CONTENT_TYPE, CONTENT_LENGTH] {
            response.headers_mut().remove(name);
        }
        response
    }

    /// Returns the response to a plaintext request on a port that requires TLS.
    pub fn tls_required(message: &str) -> Response<Body> {
        ApiError::new(StatusCode::FORBIDDEN, "tls_required", message).into_response()
    }

    pub fn is_event_stream(response: &Response<Body>) -> bool {
        response.headers().get(CONTENT_TYPE).is_some_and(|kind| kind == events::MEDIA_TYPE)
    }

    /// Returns the event that ends a stream which the client can resume. `reason` completes "this replica".
    pub fn last_event(reason: &'static str) -> Bytes {
        events::encode(Err(watch::WatchError::Unavailable(reason)), &mut None).into()
    }

    async fn route(&self, request: &Parts, body: Body, account: &Account) -> Result<Response<Body>, ApiError> {
        origin::check(request).map_err(|reason| ApiError::new(StatusCode::FORBIDDEN, "forbidden_origin", reason))?;
        let (path, name) = named::split(request.uri.path());
        let Some((method, _, route)) = ROUTES.into_iter().find(|(_, known, _)| *known == path) else {
            return Err(wrong_route(StatusCode::NOT_FOUND, "not_found", "no such path"));
        };
        if request.method != method {
            let error = wrong_route(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", "wrong method for this path");
            let mut response = error.into_response();
            response.headers_mut().extend(method.as_str().parse().map(|method| (ALLOW, method)));
            return Ok(response);
        }
        let access = Access::of(&request.extensions);
        if let Backend::Replica(ingress) = &self.backend {
            access.admit(ingress, path)?;
        }
        match route {
            Route::Call | Route::Query | Route::Events | Route::OpenApi if self.backend.needs_signatures() => {
                Err(ApiError::new(StatusCode::FORBIDDEN, "signature_required", unsigned::UNSIGNED_REQUEST))
            }
            Route::Call | Route::Query => self.execute(route, name, request, body, account).await,
            Route::Events => events::serve(&self.backend, request, account).await,
            Route::OpenApi => {
                let description = context(&self.backend, request, account).description().await;
                Ok(json_response(StatusCode::OK, &openapi::document(&description.map_err(ApiError::of_query)?)?))
            }
            Route::Status => match &self.backend {
                Backend::Replica(ingress) => Self::status(ingress, access),
                Backend::Gateway(gateway) => Ok(Self::gateway_status(gateway).await),
            },
        }
    }

    async fn execute(
        &self,
        route: Route,
        name: Option<&str>,
        request: &Parts,
        body: Body,
        account: &Account,
    ) -> Result<Response<Body>, ApiError> {
        let (mut body, _charge) = body::read(&request.headers, body, account).await?;
        if let Some(name) = name {
            body = named::request(name, &body)?;
        }
        if self.backend.accepting(None)? == MachineKind::KeyValue && KvRequest::decode(body.clone()).is_err() {
            return Err(ApiError::invalid(
                "this service runs the built-in key-value store, whose requests are binary; \
                 use `lockstep put` and `lockstep get`, or the gRPC service lockstep.v1.KeyValue",
            ));
        }
        let proving = receipts::backend(&request.headers, &self.backend)?;
        let mut call = context(proving.as_ref().unwrap_or(&self.backend), request, account);
        call.timeout = deadline::limit(&request.headers, call.timeout)?;
        let mut is_replayed = false;
        let result = if route == Route::Query {
            call.read(body).await.map_err(ApiError::of_query)
        } else {
            let key = idempotency::key(&request.headers).map_err(ApiError::invalid)?;
            let has_key = key.is_some();
            call.write(key, body, &mut is_replayed).await.map_err(|error| ApiError::of_write(error, has_key))
        };
        let mut response = match (proving, result) {
            (Some(backend), result) => receipts::response(result, backend.take_receipt()),
            (None, Ok(reply)) => response(StatusCode::OK, content_type(&reply), reply),
            (None, Err(error)) => error.into_response(),
        };
        idempotency::mark(response.headers_mut(), is_replayed);
        Ok(response)
    }

    /// Describes this replica from its last published state, without asking the leader.
    fn status(ingress: &Ingress, access: &Access) -> Result<Response<Body>, ApiError> {
        let running = ingress.check_running(None)?;
        let mut status = running.core.status.borrow().clone();
        access.redact_status(&mut status);
        let machine = running.core.view().map(|view| machine_json(view.status()));
        let status = json!({
            "service": running.genesis.service.to_string(),
            "replica": status.slot.to_string(),
            "leader": status.leader.map(|leader| leader.to_string()),
            "ready": health::is_ready(&ingress.process),
            "not_ready": status.not_ready,
            "applied": status.applied.get(),
            "state_machine": running.genesis.machine,
            "machine": machine,
        });
        Ok(json_response(StatusCode::OK, &status))
    }

    /// Describes the service from a verified read. The fields that describe one replica are absent.
    async fn gateway_status(gateway: &Gateway) -> Response<Body> {
        let (genesis, machine) = (gateway.genesis(), gateway.machine_status().await);
        let status = json!({
            "service": genesis.service.to_string(),
            "ready": machine.is_ok(),
            "not_ready": machine.as_ref().err(),
            "state_machine": genesis.machine,
            "machine": machine.as_ref().ok().map(machine_json),
            "invalid_receipts": gateway.invalid_receipts(),
        });
        json_response(StatusCode::OK, &status)
    }
}

fn context<'a>(backend: &'a Backend, request: &'a Parts, account: &'a Account) -> Context<'a> {
    let (access, request_id) = (Access::of(&request.extensions), metadata::request_id(&request.headers));
    Context { backend, access, account, timeout: ingress::timeout_of(0), request_id }
}

fn machine_json(machine: &MachineStatus) -> Value {
    json!({
        "feature_level": machine.feature_level.get(),
        "version": machine.deployment.version,
        "sha256": machine.deployment.active.map(|code| code.id.to_string()),
        "last_event": machine.last_event,
        "compacted_event": machine.compacted_event,
        "timers": machine.timers,
        "idempotency_keys": machine.idempotency_keys,
    })
}

fn wrong_route(status: StatusCode, code: &'static str, problem: &str) -> ApiError {
    let routes = ROUTES.map(|(method, path, _)| format!("{method} {path}")).join(", ");
    ApiError::new(status, code, format!("{problem}; the routes are {routes}, POST {CALL}/ROUTE, POST {QUERY}/ROUTE"))
}

pub(super) fn response(status: StatusCode, content_type: &'static str, bytes: Bytes) -> Response<Body> {
    let length = HeaderValue::from(bytes.len());
    let mut response = Response::new(Body::new(axum::body::Body::from(bytes)));
    *response.status_mut() = status;
    response.headers_mut().extend([(CONTENT_TYPE, HeaderValue::from_static(content_type)), (CONTENT_LENGTH, length)]);
    response
}

fn json_response(status: StatusCode, value: &Value) -> Response<Body> {
    response(status, JSON, format!("{value}\n").into())
}

/// Returns the media type of a reply. A state machine does not declare one.
fn content_type(reply: &[u8]) -> &'static str {
    match as_text(reply) {
        Some(text) if serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok() => JSON,
        Some(_) => "text/plain; charset=utf-8",
        None => "application/octet-stream",
    }
}

/// Returns the bytes as a string, if they are UTF-8 and have no ASCII control characters other than white space.
fn as_text(bytes: &[u8]) -> Option<&str> {
    let is_binary = |byte: &u8| *byte < b' ' && !matches!(byte, b'\t' | b'\n' | b'\r');
    std::str::from_utf8(bytes).ok().filter(|_| !bytes.iter().any(is_binary))
}

/// Adds the machine's bytes to a JSON object: as the string `name` if they are text, and otherwise as `name_base64`.
fn insert_bytes(object: &mut Value, name: &str, bytes: &[u8]) {
    match as_text(bytes) {
        Some(text) => object[name] = text.into(),
        None => object[format!("{name}_base64")] = BASE64_STANDARD.encode(bytes).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_type_follows_the_reply() {
        for (reply, expected) in [
            (&br#"{"balance": 5}"#[..], JSON),
            (b"17\n", JSON),
            (b"<script>alert(1)</script>", "text/plain; charset=utf-8"),
            (b"{\"open\":", "text/plain; charset=utf-8"),
            (&[b'['; 100_000], "text/plain; charset=utf-8"),
            (b"", "text/plain; charset=utf-8"),
            (b"\x01\0\0\0", "application/octet-stream"),
            (b"\"\xff\"", "application/octet-stream"),
        ] {
            assert_eq!(content_type(reply), expected, "{}", reply.escape_ascii());
        }
    }
}
