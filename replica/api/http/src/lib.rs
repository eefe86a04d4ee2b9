//! The HTTP API on the client port (`docs/reference/http-api.md`): its routes, calls, queries and status.
//!
//! A replica and a gateway serve it alike, each through its [`Backend`]. The errors are in
//! [`lockstep_replica_port::http`], because the port returns some of them itself.
//!
//! | Module | Subject |
//! |---|---|
//! | `body`, `named` | The body of a request, and the routes that a machine names |
//! | `events` | Server-sent events |
//! | `openapi` | The description of a machine's routes |
//! | `receipts` | The receipts that a gateway returns |

mod body;
mod events;
mod named;
mod openapi;
mod receipts;

use axum::http::request::Parts;
use axum::http::{Method, Request, Response, StatusCode};
use futures::future::BoxFuture;
use lockstep_machine::MachineKind;
use lockstep_replica_ingress::access::Access;
use lockstep_replica_ingress::backend::{Backend, Context};
use lockstep_replica_ingress::gateway::Gateway;
use lockstep_replica_ingress::{Ingress, timeout_of, unsigned};
use lockstep_replica_net::budget::Account;
use lockstep_replica_port::http::{self, ApiError, JSON, as_text, json_response, response};
use lockstep_replica_port::{HttpFrontEnd, deadline, idempotency, metadata};
use lockstep_types::MachineStatus;
use lockstep_types::kv::KvRequest;
use serde_json::{Value, json};
use tonic::body::Body;

const CALL: &str = "/v1/call";
const QUERY: &str = "/v1/query";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Route {
    Call,
    Query,
    Events,
    OpenApi,
    Status,
    Ready,
}

const ROUTES: [(Method, &str, Route); 6] = [
    (Method::POST, CALL, Route::Call),
    (Method::POST, QUERY, Route::Query),
    (Method::GET, http::EVENTS, Route::Events),
    (Method::GET, "/v1/openapi.json", Route::OpenApi),
    (Method::GET, http::STATUS, Route::Status),
    (Method::GET, http::READY, Route::Ready),
];

/// Returns the HTTP API of a replica or of a gateway.
#[inline(never)]
pub fn front_end(backend: Backend) -> Box<dyn HttpFrontEnd> {
    Box::new(HttpApi { backend })
}

/// The server of all requests on the client port that are not gRPC calls.
struct HttpApi {
    backend: Backend,
}

impl HttpFrontEnd for HttpApi {
    fn serve<'a>(&'a self, request: Request<Body>, account: &'a Account) -> BoxFuture<'a, Response<Body>> {
        Box::pin(async move {
            let (request, body) = request.into_parts();
            let mut response = self.route(&request, body, account).await.unwrap_or_else(ApiError::into_response);
            self.backend.name_service(response.headers_mut());
            http::with_common_headers(&request, response)
        })
    }
}

impl HttpApi {
    async fn route(&self, request: &Parts, body: Body, account: &Account) -> Result<Response<Body>, ApiError> {
        http::check_origin(request)
            .map_err(|reason| ApiError::new(StatusCode::FORBIDDEN, "forbidden_origin", reason))?;
        let (path, name) = match request.uri.path() {
            // This is HAProxy's default health check.
            "/" | "*" if request.method == Method::OPTIONS => (http::READY, None),
            path => named::split(path),
        };
        let Some((method, _, route)) = ROUTES.into_iter().find(|(_, known, _)| *known == path) else {
            return Err(wrong_route(StatusCode::NOT_FOUND, "not_found", "no such path"));
        };
        let route = match route {
            Route::Status | Route::Ready if request.method == Method::OPTIONS => Route::Ready,
            _ if request.method == Method::OPTIONS => return Ok(http::options(&method)),
            route if http::serves(&method, &request.method) => route,
            _ => {
                let error =
                    wrong_route(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", "wrong method for this path");
                return Ok(http::allow(&method, error.into_response()));
            }
        };
        self.backend.check_service(&request.headers)?;
        let access = Access::of(&request.extensions);
        if let Backend::Replica(ingress) = &self.backend {
            access.admit(ingress, if route == Route::Ready { http::STATUS } else { path })?;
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
            Route::Ready => Ok(http::allow(&method, self.ready(access).await.unwrap_or_else(ApiError::into_response))),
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
                 use `lockstep kv put` and `lockstep kv get`, or the gRPC service lockstep.v1.KeyValue",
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

    /// Reports the field `ready` of the status as a status code, which is all that most load balancers look at.
    async fn ready(&self, access: &Access) -> Result<Response<Body>, ApiError> {
        let problem = match &self.backend {
            Backend::Replica(ingress) => ingress.readiness(access)?.1,
            Backend::Gateway(gateway) => gateway.machine_status().await.err(),
        };
        match problem {
            Some(problem) => Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "not_ready", problem)),
            None => Ok(json_response(StatusCode::OK, &json!({ "ready": true }))),
        }
    }

    /// Describes this replica from its last published state, without asking the leader.
    fn status(ingress: &Ingress, access: &Access) -> Result<Response<Body>, ApiError> {
        let running = ingress.check_running(None)?;
        let (status, not_ready) = ingress.readiness(access)?;
        let machine = running.published.view().map(|view| machine_json(view.status()));
        let status = json!({
            "service": running.genesis.service.to_string(),
            "replica": status.slot.to_string(),
            "leader": status.leader.map(|leader| leader.to_string()),
            "ready": not_ready.is_none(),
            "not_ready": not_ready,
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
    Context { backend, access, account, timeout: timeout_of(0), request_id }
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

/// Returns the media type of a reply. A state machine does not declare one.
fn content_type(reply: &[u8]) -> &'static str {
    match as_text(reply) {
        Some(text) if serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok() => JSON,
        Some(_) => "text/plain; charset=utf-8",
        None => "application/octet-stream",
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
