//! The client API: gRPC streams, unary calls, event streams and HTTP. A [`byzantine`] service takes only
//! signed frames.
//!
//! Each request is validated, given a deadline and queued for the core thread. The response or refusal is returned
//! under the id that the client chose.

mod backend;
mod backup;
mod byzantine;
mod call;
mod call_timeout;
mod failures;
mod framing;
pub(crate) mod gateway;
mod http_api;
mod idempotency;
mod key_value;
mod machine;
mod restoring;
mod slots;
mod stream;
mod stream_health;
mod unary;
mod watch;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use lockstep_consensus::Moment;
use lockstep_engine::{Answer, Operation, SessionState};
use lockstep_machine::MachineView;
use lockstep_types::{Command, Height, Outcome, ServiceId, SessionId, Slot};
use lockstep_wire::convert::{self, service_id};
use lockstep_wire::v1::refusal::Reason;
use lockstep_wire::{Refusal, limits, v1};
use tonic::body::Body;
use tonic::codegen::http;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

pub(crate) use backend::Backend;
pub(crate) use backup::{BACKUP_REQUEST_BYTES_MAX, BackupService};
pub(crate) use byzantine::{ByzantineService, FrameVerifier, UNSIGNED_ADMIN_CALL, UNSIGNED_REQUEST};
pub(crate) use call::failure_status;
pub(crate) use call_timeout::CallTimeout;
pub(crate) use framing::encoded_response;
pub(crate) use http_api::HttpApi;
pub(crate) use key_value::KeyValueService;
pub(crate) use machine::MachineService;
pub(crate) use restoring::{check_restored, restore_status};
pub(crate) use stream::OpenStream;
pub(crate) use stream_health::StreamHealth;
pub(crate) use unary::{not_executed, status, submit, timeout as call_timeout};

use self::failures::AcceptsFailures;
use crate::access::{Access, Screen, Verdict};
use crate::budget::Account;
use crate::messages::Messages;
use crate::process::{Process, Running, Stage};
use call::{Call, CallError};

/// The bytes that a request is charged in addition to its body.
const REQUEST_OVERHEAD: usize = 128;

/// The id of a session that cannot exist, because no block has the height 0.
pub(crate) const PLACEHOLDER_SESSION: SessionId = SessionId { height: Height::ZERO, index: 0 };

/// The implementation of `lockstep.v1.Client`.
pub(crate) struct ClientService {
    process: Arc<Process>,
    streams: AtomicU64,
}

impl ClientService {
    pub fn new(process: Arc<Process>) -> Self {
        ClientService { process, streams: AtomicU64::new(0) }
    }

    /// Serves `Exchange` in place of the generated server. [`framing`] explains why.
    pub fn stream(&self, call: &http::Request<Body>, requests: Messages, account: &Account) -> http::Response<Body> {
        let number = self.streams.fetch_add(1, Ordering::Relaxed);
        let (failures, screen) = (AcceptsFailures::of(call.headers()), Screen::of(Access::of(call.extensions())));
        framing::response(stream::serve(Arc::clone(&self.process), number, requests, account, failures, screen))
    }

    async fn answer(
        &self,
        metadata: &MetadataMap,
        access: &Access,
        request: v1::Request,
        request_id: Option<&str>,
    ) -> Result<v1::Response, Status> {
        let limit = unary::grpc_timeout(metadata.as_ref());
        let id = request.id;
        let (operation, timeout) = match prepare(&self.process, request) {
            Prepared::Submit { operation, timeout } => (operation, limit.map_or(timeout, |limit| limit.min(timeout))),
            Prepared::Refused(refusal) => return Err(status(refusal)),
            Prepared::Invalid(reason) => return Err(Status::invalid_argument(reason)),
        };
        let call = Call { process: &self.process, access, timeout, request_id };
        let outcome = match operation {
            lockstep_wire::Operation::Command(Command::Plain { body }) => {
                match call.write(idempotency::key(metadata.as_ref())?, body).await {
                    Ok(reply) => Outcome::Replied { reply },
                    Err(CallError::Failed(failure)) => Outcome::Failed { failure },
                    Err(error) => return Err(error.into()),
                }
            }
            operation => screen_and_submit(&call, operation).await?,
        };
        let outcome = AcceptsFailures::of(metadata.as_ref()).adapt(outcome);
        Ok(convert::response(id, lockstep_wire::Answer::Outcome(outcome)))
    }
}

/// Submits a read or a session's command from a unary call, as far as the caller may.
async fn screen_and_submit(call: &Call<'_>, operation: lockstep_wire::Operation) -> Result<Outcome, Status> {
    let verdict = match Screen::of(call.access) {
        Some(mut screen) => Box::pin(screen.screen(operation)).await,
        None => Verdict::Submit(operation),
    };
    let (operation, denial) = match verdict {
        Verdict::Submit(operation) => (operation, None),
        Verdict::Cancel(resolve, denial) => (resolve, Some(denial)),
        Verdict::Denied(denial) | Verdict::Foreign(denial) => return Err(denial.into()),
        Verdict::Decided(outcome) => return Ok(outcome),
        Verdict::Refused(refusal) => return Err(status(refusal)),
    };
    let submitted = unary::submit(call.process, canonical(operation), call.timeout, call.request_id);
    match (submitted.await.map_err(status)?, denial) {
        (Outcome::Cancelled, Some(denial)) => Err(denial.into()),
        (outcome, _) => Ok(outcome),
    }
}

#[tonic::async_trait]
impl v1::client_server::Client for ClientService {
    type ExchangeStream = framing::Responses<v1::ServerFrame>;

    async fn exchange(
        &self,
        _request: Request<Streaming<v1::ClientFrame>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        Err(Status::internal("Exchange must not be routed to the generated server"))
    }

    async fn call(&self, request: Request<v1::Request>) -> Result<Response<v1::Response>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let id = unary::request_id(metadata.as_ref());
        let answered = self.answer(&metadata, Access::of(&extensions), request, id).await;
        answered.map(Response::new).map_err(|status| unary::with_request_id(id, status))
    }

    async fn locate(&self, _request: Request<v1::LocateRequest>) -> Result<Response<v1::LocateResponse>, Status> {
        let Some(running) = self.process.running() else { return Ok(Response::new(v1::LocateResponse::default())) };
        let config = running.peers.config();
        let located = |slot: &Slot| running.peers.locate(*slot).map(v1::LeaderHint::from);
        Ok(Response::new(v1::LocateResponse {
            service_id: convert::id_bytes(running.peers.service().as_bytes()),
            leader: self.process.leader().map(v1::LeaderHint::from),
            voters: config.voters().keys().filter_map(located).collect(),
            standbys: config.standbys().keys().filter_map(located).collect(),
        }))
    }
}

/// The result of validating a request.
enum Prepared {
    /// The request is valid.
    Submit { operation: lockstep_wire::Operation, timeout: Duration },
    /// The request is for another service, or this replica is not accepting requests.
    Refused(Refusal),
    /// The request is malformed.
    Invalid(String),
}

fn prepare(process: &Process, request: v1::Request) -> Prepared {
    let requested = match service_id("service_id", &request.service_id) {
        Ok(requested) => requested,
        Err(error) => return Prepared::Invalid(error.to_string()),
    };
    if let Err(refusal) = check_accepting(process, requested) {
        return Prepared::Refused(refusal);
    }
    match convert::operation(request.operation) {
        Ok(operation) => Prepared::Submit { operation, timeout: timeout_of(request.timeout_ms) },
        Err(error) => Prepared::Invalid(error.to_string()),
    }
}

/// Checks that this replica is accepting requests and, if `requested` is given, that it belongs to that service.
pub(crate) fn check_accepting(process: &Process, requested: Option<ServiceId>) -> Result<&Running, Refusal> {
    let running = check_running(process, requested)?;
    check_restored(process, running).map(|()| running)
}

/// Like [`check_accepting`], for the calls that a restore does not hold back.
fn check_running(process: &Process, requested: Option<ServiceId>) -> Result<&Running, Refusal> {
    let Some(running) = process.running() else {
        let message = format!("{}; retry, or try another replica", process.not_running_reason());
        return Err(process.refuse(Reason::NotStarted, message));
    };
    let ours = running.peers.service();
    if let Some(requested) = requested.filter(|requested| *requested != ours) {
        let message = format!("this replica serves service {ours}, not {requested}; check the address");
        return Err(process.refuse(Reason::WrongService, message));
    }
    if process.stage() >= Stage::Stopped {
        return Err(stopping(process));
    }
    Ok(running)
}

/// Returns the running replica on behalf of an admin call, if it is accepting requests.
pub(crate) fn accepting(process: &Process) -> Result<&Running, Status> {
    check_running(process, None).map_err(status)
}

fn stopping(process: &Process) -> Refusal {
    process.refuse(Reason::Stopping, "this replica is shutting down; try another replica".to_owned())
}

/// Returns a view of the machine that includes everything that was committed before this call.
pub(crate) async fn current_view(process: &Process, timeout: Duration) -> Result<MachineView, Refusal> {
    let running = check_running(process, None)?;
    unary::submit(process, Operation::Barrier, timeout, None).await?;
    // The engine publishes a view before it answers a barrier, unless its state is suspect.
    running.core.view().ok_or_else(|| explain(process, lockstep_engine::Refusal::Fenced))
}

/// Looks up a session. If this replica lags, it first waits until it has applied everything that is committed, so
/// [`SessionState::Unknown`] means that the session has not been opened.
pub(crate) async fn session_state(
    process: &Process,
    session: SessionId,
    timeout: Duration,
) -> Result<SessionState, Refusal> {
    let core = &check_accepting(process, None)?.core;
    let look_up = || async { core.session(session).await.map_err(|_| stopping(process)) };
    let state = look_up().await?;
    if state != SessionState::Unknown {
        return Ok(state);
    }
    unary::submit(process, Operation::Barrier, timeout, None).await.map_err(|refusal| Refusal {
        message: format!("this replica has not caught up with session {session}; retry, or try another replica"),
        never_proposed: true,
        ..refusal
    })?;
    look_up().await
}

/// Commits a command on behalf of an authorized admin call. The command is resent if the leader changes, so it must be
/// safe to repeat.
pub(crate) async fn commit(process: &Process, command: &Command, timeout: Duration) -> Result<Outcome, Status> {
    accepting(process)?;
    unary::submit(process, Operation::Command(command.encode()), timeout, None).await.map_err(status)
}

/// Commits a snapshot point on behalf of an authorized admin call, and returns its height. Client requests cannot
/// produce this command.
///
/// The command is proposed or forwarded like any other. It is resent if the leader changes, so one call may create two
/// snapshot points.
pub(crate) async fn snapshot_point(process: &Process, timeout: Duration) -> Result<Height, Status> {
    match commit(process, &Command::Snapshot, timeout).await? {
        Outcome::SnapshotPoint { height } => Ok(height),
        outcome => Err(Status::internal(format!("unexpected outcome: {outcome}"))),
    }
}

fn canonical(operation: lockstep_wire::Operation) -> Operation {
    match operation {
        lockstep_wire::Operation::Command(command) => Operation::Command(command.encode()),
        // Copy the body, because a slice would keep the whole frame alive while the read waits.
        lockstep_wire::Operation::Read { body } => Operation::Read(Bytes::copy_from_slice(&body)),
    }
}

/// Applies the default and the maximum to a request's timeout. Zero selects the default.
fn timeout_of(millis: u32) -> Duration {
    let millis = if millis == 0 { limits::TIMEOUT_MS_DEFAULT } else { millis.min(limits::TIMEOUT_MS_MAX) };
    Duration::from_millis(u64::from(millis))
}

fn deadline(process: &Process, timeout: Duration) -> Moment {
    process.clock.after(timeout)
}

fn bytes_of(operation: &Operation) -> usize {
    match operation {
        Operation::Command(bytes) | Operation::Read(bytes) => REQUEST_OVERHEAD + bytes.len(),
        Operation::Barrier => REQUEST_OVERHEAD,
    }
}

/// Converts the engine's answer to its wire form.
fn answer(process: &Process, answer: Answer) -> lockstep_wire::Answer {
    match answer {
        Answer::Outcome(outcome) => lockstep_wire::Answer::Outcome(outcome),
        Answer::Read(reply) => lockstep_wire::Answer::Outcome(Outcome::Replied { reply }),
        Answer::Refused(refusal) => lockstep_wire::Answer::Refused(explain(process, refusal)),
    }
}

/// Converts the engine's refusal to its wire form, with a message and a leader hint.
fn explain(process: &Process, refusal: lockstep_engine::Refusal) -> Refusal {
    let executed = |never_proposed| {
        if never_proposed { "the request was not executed" } else { "the request may still be executed" }
    };
    let (reason, never_proposed, message) = match refusal {
        lockstep_engine::Refusal::Overloaded => (
            Reason::Overloaded,
            true,
            "the replica is overloaded; retry with backoff; the request was not executed".to_owned(),
        ),
        lockstep_engine::Refusal::NoLeader { never_proposed } => (
            Reason::NoLeader,
            never_proposed,
            format!(
                "no leader is known: a majority of the replicas must be up and reach each other; {}",
                executed(never_proposed)
            ),
        ),
        lockstep_engine::Refusal::LeaderLost => (
            Reason::LeaderLost,
            false,
            "the leader failed or lost the result; the request may have been executed".to_owned(),
        ),
        lockstep_engine::Refusal::Fenced => (
            Reason::Fenced,
            true,
            "this replica is fenced and serves no reads until its state is rebuilt; try another replica".to_owned(),
        ),
        lockstep_engine::Refusal::Rebuilding => (
            Reason::NotStarted,
            true,
            "this replica is rebuilding its state or compiling code; retry, or try another replica".to_owned(),
        ),
        lockstep_engine::Refusal::Deadline { never_proposed } => {
            (Reason::Deadline, never_proposed, format!("timed out; {}", executed(never_proposed)))
        }
    };
    Refusal { reason, message, never_proposed, leader: process.leader() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_has_a_default_and_a_maximum() {
        assert_eq!(timeout_of(0), Duration::from_secs(10));
        assert_eq!(timeout_of(250), Duration::from_millis(250));
        assert_eq!(timeout_of(u32::MAX), Duration::from_secs(60));
    }
}
