//! Calls with an idempotency key. The key makes every retry safe, so these calls need no session. In the Byzantine
//! model they do use it, because a replica could otherwise replay a call after the service has forgotten its key.

use std::time::Duration;

use bytes::Bytes;
use lockstep_session::signed::Submission;
use lockstep_session::{Outcome, Rejection, UnknownReason};
use lockstep_types::limits::IDEMPOTENCY_KEY_BYTES_MAX;
use lockstep_types::{Failure, FailureCode};
use lockstep_wire::v1::machine_client::MachineClient;
use lockstep_wire::{limits, v1};
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Response, Status};

use super::{MachineError, Retry};
use crate::client::{check_size, outcome_of};
use crate::connection::describe_status;
use crate::endpoint::NEVER_PROPOSED;
use crate::rotation::{Replica, Rotation};
use crate::{Client, ClientError, denial};

/// The timeout of the first attempt. It doubles with each attempt that exceeds it.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// The age at which an attempt at the leader starts to watch for a new leader.
const LATE: Duration = Duration::from_millis(250);

/// Makes a call with a key, and retries it until the timeout. Sets `is_replayed` for each attempt that gets a result.
pub(super) async fn call(
    client: &Client,
    key: &str,
    body: Bytes,
    is_replayed: &mut bool,
) -> Result<Bytes, MachineError> {
    check_size(&body)?;
    let key = metadata_value(key)?;
    if client.signing.is_some() {
        return call_signed(client, Bytes::copy_from_slice(key.as_bytes()), body, is_replayed).await;
    }

    let mut retry = Retry::within(client.timeout());
    let mut rotation = Rotation::default();
    let mut timeout = ATTEMPT_TIMEOUT;
    // Once an attempt may have reached a log, only a result that the service recorded under the key settles the call. A
    // replica can propose an attempt twice, so any other result leaves the second copy free to execute.
    let mut uncertain = false;
    loop {
        let replica = match client.replicas().await {
            Some(replicas) => rotation.next(replicas),
            None if uncertain => break,
            None => return Err(ClientError::Closed.into()),
        };
        if let Some(replica) = replica {
            let result = tokio::select! {
                result = attempt(&replica, &key, &body, timeout.min(retry.remaining()), is_replayed) => result,
                true = is_deposed(client, &replica) => Err(Status::unavailable("another replica leads now")),
            };
            match result {
                Ok(Ok(reply)) => return Ok(reply),
                Ok(Err(failure)) if matches!(failure.code, FailureCode::Busy | FailureCode::NoCode) => {
                    uncertain = true;
                    rotation.failed(&replica, failure.to_string());
                    if failure.code == FailureCode::NoCode {
                        break;
                    }
                }
                // An earlier attempt may have used the key before the client's certificate was renamed.
                Ok(Err(failure)) if uncertain && failure.code == FailureCode::KeyReused => {
                    rotation.failed(&replica, failure.to_string());
                    break;
                }
                Ok(Err(failure)) => return Err(MachineError::Failed(failure)),
                Err(status) => {
                    let is_ours = replica.has_sent(&status);
                    if is_ours
                        && !uncertain
                        && let Some(error) = refusal(&status)
                    {
                        return Err(error);
                    }
                    if !status.metadata().contains_key(NEVER_PROPOSED) {
                        uncertain = true;
                    }
                    if matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled) {
                        timeout = timeout.saturating_mul(2);
                    }
                    rotation.failed(&replica, describe_status(&status));
                    // The service's feature level has no idempotency keys, or the request is denied, so retries would
                    // fail too.
                    if is_ours && matches!(status.code(), Code::FailedPrecondition | Code::PermissionDenied) {
                        break;
                    }
                }
            }
        }
        if rotation.is_denied() || !retry.pause().await {
            break;
        }
    }

    let waited = client.timeout().saturating_sub(retry.remaining());
    let tried = rotation.tried();
    if uncertain {
        return Err(MachineError::Unconfirmed { waited, tried });
    }
    Err(ClientError::NeverSent { waited, tried }.into())
}

/// Returns true once `replica` is late and no longer the leader, and false if that cannot become known.
pub(super) async fn is_deposed(client: &Client, replica: &Replica) -> bool {
    let Some(leader) = replica.leader else { return false };
    tokio::time::sleep(LATE).await;
    client.await_replacement(leader).await
}

/// Makes a call with a key through the session of a Byzantine service.
async fn call_signed(client: &Client, key: Bytes, body: Bytes, is_replayed: &mut bool) -> Result<Bytes, MachineError> {
    let mut retry = Retry::within(client.timeout());
    // After an eviction, only a result that the service recorded under the key settles the call.
    let mut uncertain = false;
    loop {
        let submission = Submission::Write { body: body.clone(), key: Some(key.clone()) };
        let (ticket, reply) = match client.submit(submission, retry.deadline.into_std(), false).await {
            Err(_) if uncertain => {
                return Err(unconfirmed(client, &retry, "nothing more (the client is closed)".to_owned()));
            }
            submitted => submitted?,
        };
        *is_replayed = reply.is_recalled;

        // An outcome that does not settle the call may allow a retry, and may have a failure to report.
        let (may_retry, failure) = match &reply.outcome {
            Outcome::Committed { reply } => return Ok(reply.clone()),
            Outcome::Rejected { reason: Rejection::Failed { failure } } => match failure.code {
                FailureCode::Busy => (true, Some(failure.clone())),
                FailureCode::NoCode | FailureCode::NotAuthorized => (false, Some(failure.clone())),
                _ => return Err(MachineError::Failed(failure.clone())),
            },
            Outcome::Rejected { .. } => (false, None),
            Outcome::Unknown { reason } => {
                uncertain = true;
                (*reason == UnknownReason::Evicted, None)
            }
        };
        if may_retry && retry.pause().await {
            continue;
        }

        if uncertain {
            return Err(unconfirmed(client, &retry, reply.tried));
        }
        return match failure {
            Some(failure) => Err(MachineError::Failed(failure)),
            None => Ok(outcome_of(ticket, reply, client.timeout())?),
        };
    }
}

fn unconfirmed(client: &Client, retry: &Retry, tried: String) -> MachineError {
    MachineError::Unconfirmed { waited: client.timeout().saturating_sub(retry.remaining()), tried }
}

fn metadata_value(key: &str) -> Result<AsciiMetadataValue, ClientError> {
    let has_valid_length = (1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.len());
    let is_valid = has_valid_length && key.bytes().all(|byte| byte.is_ascii_graphic());
    match key.parse() {
        Ok(value) if is_valid => Ok(value),
        _ => Err(ClientError::Rejected {
            reason: format!("an idempotency key consists of 1 to {IDEMPOTENCY_KEY_BYTES_MAX} visible ASCII characters"),
        }),
    }
}

/// Sends the call to one replica. The inner result is the service's, and the outer error is that of the gRPC call.
async fn attempt(
    replica: &Replica,
    key: &AsciiMetadataValue,
    body: &Bytes,
    timeout: Duration,
    is_replayed: &mut bool,
) -> Result<Result<Bytes, Failure>, Status> {
    let mut request = replica.request(v1::MachineRequest { body: body.clone() });
    request.metadata_mut().insert("idempotency-key", key.clone());
    let stub = &MachineClient::new(replica.channel.clone()).max_decoding_message_size(limits::FRAME_BYTES_MAX);
    let response = replica.clock.call(request, timeout, |request| async { stub.clone().call(request).await }).await?;
    *is_replayed = response.metadata().contains_key(limits::IDEMPOTENT_REPLAYED);
    result_of(response)
}

pub(super) fn result_of(response: Response<v1::MachineResponse>) -> Result<Result<Bytes, Failure>, Status> {
    match response.into_inner().result {
        Some(v1::machine_response::Result::Reply(reply)) => Ok(Ok(reply)),
        Some(v1::machine_response::Result::Failure(failure)) => Ok(Err(failure.into())),
        None => Err(Status::internal("the response has no result")),
    }
}

/// Returns the error if the replica refused the request permanently, without executing it.
fn refusal(status: &Status) -> Option<MachineError> {
    let rejected = |reason: &str| Some(ClientError::Rejected { reason: reason.to_owned() }.into());
    match status.code() {
        Code::PermissionDenied => Some(MachineError::Failed(denial::from_status(status))),
        Code::InvalidArgument => rejected(status.message()),
        Code::Unimplemented => rejected("the replica's release does not support idempotency keys"),
        _ => None,
    }
}
