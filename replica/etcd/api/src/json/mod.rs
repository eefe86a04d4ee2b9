//! Serves etcd's methods as JSON over HTTP/1 and HTTP/2, in the format of etcd's gRPC gateway.
//!
//! | Module | Subject |
//! |---|---|
//! | [`routes`] | The path of each method |
//! | [`requests`] | Reading JSON messages from a request body |
//! | [`numbers`] | Reading their numbers exactly |
//! | [`text`] | Converting a response to JSON |
//! | [`probes`] | `/version`, `/metrics`, `/health`, `/livez` and `/readyz` |

mod numbers;
mod probes;
mod requests;
mod routes;
mod text;

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;

use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, Request, Response, StatusCode};
use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use lockstep_machine::MachineKind;
use lockstep_replica_ingress::access::{Denial, EXPLANATION};
use lockstep_replica_net::budget::Account;
use lockstep_replica_port::etcd::{JsonLines, Probe, error_json, is_stream, without_version};
use lockstep_replica_port::http::{self, JSON};
use prost_reflect::MethodDescriptor;
use tokio::task::yield_now;
use tonic::body::Body;
use tonic::{Code, Status};

use super::identity::Credential;
use super::methods::Reply;
use super::tally::Tally;
use super::{Call, EtcdApi};
use requests::Requests;
use text::Text;

impl EtcdApi {
    /// Returns whether the JSON gateway serves a path. It serves none if the service has another machine.
    pub fn serves_json(&self, path: &str) -> bool {
        if self.has_machine() {
            return without_version(path).is_some() || Probe::of(path).is_some();
        }
        // An empty replica may be about to join such a service, and clients would take status 404 as final.
        self.ingress.running().is_none()
            && self.ingress.settings.stored_machine.is_none()
            && without_version(path).is_some()
    }

    /// Returns whether the service has the etcd machine, even if the engine has not started.
    pub(super) fn has_machine(&self) -> bool {
        // While the log loads, clients need the status after which they try another replica.
        let machine = match self.ingress.running() {
            Some(running) => Some(running.machine),
            None => self.ingress.settings.stored_machine,
        };
        machine == Some(MachineKind::Etcd)
    }

    /// Serves a request for which [`Self::serves_json`] holds.
    pub async fn serve_json(self: &Arc<Self>, request: Request<Body>, account: &Account) -> Response<Body> {
        let (request, body) = request.into_parts();
        let mut call = Call::new(self, &request.headers, &request.extensions, account);
        if request.headers.get("grpc-metadata-hasleader").is_some_and(|value| value == "true") {
            call.needs_leader = true;
        }
        if let Some(token) = request.headers.get("grpc-metadata-token") {
            call.credential = Some(Credential::new(token));
        }

        let response = route(call, &request, body).await;
        let response = response.unwrap_or_else(|status| failure(&status, error_json(&status).to_string().into()));
        http::with_common_headers(&request, response)
    }
}

async fn route(call: Call, request: &Parts, body: Body) -> Result<Response<Body>, Status> {
    http::check_origin(request).map_err(|reason| Status::permission_denied(format!("lockstep: {reason}")))?;
    if let Some(probe) = Probe::of(request.uri.path()) {
        if call.access.has_identity() {
            call.access.admit(&call.api.ingress, probe.admitted_as()).map_err(Denial::for_etcd)?;
        }
        return Ok(probes::answer(probe, &call, request).await);
    }

    let (path, method) = routes::find(request.uri.path()).ok_or_else(|| Status::not_found("Not Found"))?;
    if request.method == Method::OPTIONS {
        return Ok(http::options(&Method::POST));
    }
    if request.method != Method::POST {
        return Err(Status::unimplemented("Method Not Allowed"));
    }
    call.access.admit(&call.api.ingress, path).map_err(Denial::for_etcd)?;

    let requests = Requests::new(body, method.input(), &call.account);
    let mut tally = Tally::start(&call.api, path, &request.headers);
    if is_stream(path) {
        return serve_stream(call, tally, path, method, requests).await;
    }
    // The message holds its charge until the call has its response.
    let (message, charge) = requests.only().await.inspect_err(|status| tally.fail(status))?;
    let _charge = call.unless_waiting(charge);
    let reply = call.unary(path, tally.request(message)).await;
    let reply = tally.reply(reply)?;
    unary_response(reply, &method, call.account.clone())
}

/// Converts a large response only as fast as the client reads it.
fn unary_response(reply: Reply, method: &MethodDescriptor, account: Account) -> Result<Response<Body>, Status> {
    let (missing, input) = reply.rest.unwrap_or_else(|| (0, stream::empty().boxed()));
    let mut text = Text::of_pieces(method.output(), account.hold(reply.first), missing);
    let first = text.next_piece()?;
    if text.is_done() {
        return Ok(http::response(StatusCode::OK, JSON, first));
    }

    let input = input.map_ok(move |fields| account.hold(fields));
    let rest = stream::try_unfold((text, input), |(mut text, mut input)| async move {
        yield_now().await;
        if text.wants_fields() {
            let fields =
                input.try_next().await?.ok_or_else(|| Status::internal("lockstep: the response ended early"))?;
            text.feed(fields);
        }
        if text.is_done() {
            return Ok::<_, Status>(None);
        }
        let piece = text.next_piece()?;
        Ok(Some((piece, (text, input))))
    });
    Ok(streamed(stream::iter([Ok(first)]).chain(rest)))
}

async fn serve_stream(
    call: Call,
    mut tally: Tally,
    path: &str,
    method: MethodDescriptor,
    requests: Requests,
) -> Result<Response<Body>, Status> {
    let requests = if method.is_client_streaming() {
        requests.into_stream()
    } else {
        let (message, _) = requests.only().await.inspect_err(|status| tally.fail(status))?;
        stream::iter([Ok(message)]).boxed()
    };
    let output = method.output();
    let account = call.account.clone();
    let responses = tally.stream(call, path, requests).await;
    let responses = responses.unwrap_or_else(|status| stream::iter([Err(status)]).boxed());
    let mut lines = responses.and_then(move |message| line(Text::new(output.clone(), account.hold(message)))).boxed();

    // As in etcd, an error before the first message decides the HTTP status.
    let first = match lines.next().await {
        Some(Ok(first)) => first,
        Some(Err(status)) => return Ok(failure(&status, JsonLines::error(&status))),
        None => return Ok(http::response(StatusCode::OK, JSON, Bytes::new())),
    };
    // A later error becomes the last line.
    let rest = stream::unfold(Some(lines), |lines| async move {
        let mut lines = lines?;
        Some(match lines.next().await? {
            Ok(line) => (line, Some(lines)),
            Err(status) => (JsonLines::error(&status), None),
        })
    });
    let mut response = streamed(stream::once(ready(first)).chain(rest).map(Ok::<_, Infallible>));
    response.extensions_mut().insert(JsonLines);
    Ok(response)
}

/// Returns a message of a stream in one piece, because some clients parse each HTTP chunk on its own.
async fn line(mut text: Text) -> Result<Bytes, Status> {
    let mut line = String::from(r#"{"result":"#);
    text.write_piece(&mut line)?;
    while !text.is_done() {
        yield_now().await;
        text.write_piece(&mut line)?;
    }
    line.push_str("}\n");
    line.shrink_to_fit();
    Ok(line.into())
}

fn failure(status: &Status, body: Bytes) -> Response<Body> {
    let mut response = http::response(http_status(status.code()), JSON, body);
    if let Some(explanation) = status.metadata().as_ref().get(EXPLANATION) {
        response.headers_mut().insert(EXPLANATION, explanation.clone());
    }
    response
}

fn streamed<E: Into<tower::BoxError>>(pieces: impl Stream<Item = Result<Bytes, E>> + Send + 'static) -> Response<Body> {
    let mut response = Response::new(Body::new(axum::body::Body::from_stream(pieces)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(JSON));
    response
}

/// Returns the HTTP status that `google.rpc.Code` defines for a code.
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Cancelled => StatusCode::from_u16(499).expect("499 is a valid status"),
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
    }
}
