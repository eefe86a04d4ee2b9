//! Sends control requests and inquiries in either fault model. All of them are safe to repeat.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use lockstep_session::signed::Submission;
use lockstep_session::{Outcome, Rejection};
use lockstep_types::FailureCode;
use lockstep_types::control::{Authority, Control, Inquiry};
use lockstep_types::inspect::Repair;
use lockstep_wire::v1::control_client::ControlClient;
use lockstep_wire::{limits, v1};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::keyed::{ATTEMPT_TIMEOUT, is_deposed, result_of};
use super::{MachineError, Retry};
use crate::client::{check_size, outcome_of, whole_millis};
use crate::connection::describe_status;
use crate::rotation::Rotation;
use crate::signed::admin_sequence;
use crate::{Client, ClientError, denial};

/// The longest wait for news of the outbox.
const AWAIT_MAX: Duration = Duration::from_secs(5);
/// The longest time for which a repair is sent again. The service remembers it for twice as long.
const REPAIR_TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// The wait if no replica can give any.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Sends an inquiry, which changes nothing, and returns the encoded reply.
pub(crate) async fn inquire(client: &Client, token: Option<&str>, inquiry: &Inquiry) -> Result<Bytes, MachineError> {
    let request = inquiry.encode();
    // Decoding checks the limits, so an invalid request is rejected before it is sent.
    Inquiry::decode(&request).map_err(rejected)?;
    send(client, token, request, false).await
}

/// Sends a control request, and returns the encoded reply.
pub(crate) async fn change(client: &Client, token: Option<&str>, control: &Control) -> Result<Bytes, MachineError> {
    let request = control.encode();
    Control::decode(&request).map_err(rejected)?;

    let is_admin = control.authority() == Authority::Admin;
    match send(client, token, request, is_admin).await {
        // Unlike an inquiry, a change without an answer may have taken effect.
        Err(MachineError::Client(ClientError::Unanswered { waited, tried })) => {
            Err(MachineError::ChangeUnconfirmed { waited, tried })
        }
        result => result,
    }
}

/// Makes a repair, and returns the number of things that it has applied to.
pub(crate) async fn repair(client: &Client, token: Option<&str>, repair: Repair) -> Result<u64, MachineError> {
    let control = Control::Repair(rand::random(), repair);
    check_size(&control.encode())?;
    let timeout = client.timeout().min(REPAIR_TIMEOUT_MAX);
    let reply = change(&client.with_timeout(timeout), token, &control).await?;
    let count = str::from_utf8(&reply).ok().and_then(|digits| digits.parse().ok());
    count.ok_or_else(|| ClientError::Reply { reason: "the reply to a repair is not a number".to_owned() }.into())
}

/// Sends an encoded request, and repeats it while the service is busy.
async fn send(client: &Client, token: Option<&str>, request: Bytes, is_admin: bool) -> Result<Bytes, MachineError> {
    let mut retry = Retry::within(client.timeout());
    loop {
        let result = match client.signing {
            Some(_) => send_signed(client, request.clone(), is_admin, &retry).await,
            None => send_unsigned(client, token, &request, &mut retry).await,
        };
        let is_busy = matches!(&result, Err(MachineError::Failed(failure)) if failure.code == FailureCode::Busy);
        if !is_busy || !retry.pause().await {
            return result;
        }
    }
}

async fn send_signed(client: &Client, request: Bytes, is_admin: bool, retry: &Retry) -> Result<Bytes, MachineError> {
    let sequence = if is_admin { Some(admin_sequence()) } else { None };
    let submission = Submission::Control { request, sequence };
    let (ticket, reply) = client.submit(submission, retry.deadline.into_std(), false).await?;
    match reply.outcome {
        Outcome::Rejected { reason: Rejection::Failed { failure } } => Err(MachineError::Failed(failure)),
        Outcome::Unknown { .. } => Err(ClientError::Unanswered { waited: client.timeout(), tried: reply.tried }.into()),
        _ => Ok(outcome_of(ticket, reply, client.timeout())?),
    }
}

/// Tries the replicas of a crash-tolerant service in turn, until one has a result or a final refusal.
async fn send_unsigned(
    client: &Client,
    token: Option<&str>,
    body: &Bytes,
    retry: &mut Retry,
) -> Result<Bytes, MachineError> {
    let bearer = token.map(|token| format!("Bearer {token}").parse::<AsciiMetadataValue>()).transpose();
    let bearer = bearer.map_err(|_| rejected("the admin token has characters that a header cannot hold"))?;

    let mut rotation = Rotation::default();
    let mut attempt_timeout = ATTEMPT_TIMEOUT;
    loop {
        let replicas = client.replicas().await.ok_or(ClientError::Closed)?;
        if let Some(replica) = rotation.next(replicas) {
            let mut request = replica.request(v1::MachineRequest { body: body.clone() });
            let stub = &stub(&replica.channel);
            let timeout = attempt_timeout.min(retry.remaining());
            if let Some(bearer) = &bearer {
                request.metadata_mut().insert("authorization", bearer.clone());
            }
            let call = replica.clock.call(request, timeout, |request| async { stub.clone().execute(request).await });
            let status = tokio::select! {
                result = call => match result.and_then(result_of) {
                    Ok(result) => return result.map_err(MachineError::Failed),
                    Err(status) => status,
                },
                true = is_deposed(client, &replica) => Status::unavailable("another replica leads now"),
            };

            match status.code() {
                Code::DeadlineExceeded | Code::Cancelled => attempt_timeout = attempt_timeout.saturating_mul(2),
                // Only a refusal by the client's own service is final.
                _ if !replica.has_sent(&status) => {}
                Code::PermissionDenied | Code::Unauthenticated => {
                    return Err(MachineError::Failed(denial::from_status(&status)));
                }
                Code::InvalidArgument | Code::FailedPrecondition => return Err(rejected(status.message())),
                Code::Unimplemented => return Err(rejected("the replica runs a release before 0.1.2; upgrade it")),
                _ => {}
            }
            rotation.failed(&replica, describe_status(&status));
        }
        if rotation.is_denied() || !retry.pause().await {
            let waited = whole_millis(client.timeout().saturating_sub(retry.remaining()));
            return Err(ClientError::Unanswered { waited, tried: rotation.tried() }.into());
        }
    }
}

/// Waits until the outbox has probably passed a revision. It asks all replicas, so that a frozen one delays nothing.
/// In the Byzantine model it believes only a majority, or a faulty one could make the worker fill the log with reads.
pub(crate) async fn await_outbox(client: &Client, revision: u64) {
    let replicas = client.replicas().await.map(|replicas| replicas.connected).unwrap_or_default();
    let liars_max = if client.signing.is_some() { replicas.len().saturating_sub(1) / 2 } else { 0 };
    let mut calls = FuturesUnordered::new();
    for replica in &replicas {
        let mut stub = stub(&replica.polls);
        let request = replica.request(v1::OutboxRevision { revision });
        calls.push(async move { stub.await_outbox(request).await });
    }

    let wait = async {
        let mut claims = 0;
        while claims <= liars_max {
            let Some(response) = calls.next().await else {
                // Too few replicas have news. The pause keeps the caller from spinning.
                tokio::time::sleep(POLL_INTERVAL).await;
                return;
            };
            let has_passed = response.is_ok_and(|response| response.get_ref().revision > revision);
            if has_passed {
                claims += 1;
            }
        }
    };
    let _ = tokio::time::timeout(AWAIT_MAX, wait).await;
}

fn stub(channel: &Channel) -> ControlClient<Channel> {
    ControlClient::new(channel.clone()).max_decoding_message_size(limits::FRAME_BYTES_MAX)
}

fn rejected(reason: impl ToString) -> MachineError {
    ClientError::Rejected { reason: reason.to_string() }.into()
}
