//! `Admin.UploadCode`, which receives a state machine's code, checks it and stores it in the log.
//!
//! Nothing reaches the log before the whole file has passed the checks, so a bad or interrupted transfer cannot even
//! displace an earlier upload.

use std::sync::Arc;
use std::time::Duration;

use lockstep_replica_ingress::admin::{Admin, CheckedCode};
use lockstep_types::limits::{CODE_BYTES_MAX, CODE_CHUNK_BYTES};
use lockstep_types::{CodeId, Command, FailureCode, Outcome};
use lockstep_wire::machine::code_id;
use lockstep_wire::v1;
use tokio::time::timeout;
use tonic::{Status, Streaming};

/// The longest pause between two messages. A sender that has vanished must not keep others from uploading.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time within which the whole file must arrive.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(600);
/// The time that an upload waits for the previous one to end.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for committing one chunk, and for reading the deployment.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn upload(admin: Admin<'_>, parts: Streaming<v1::UploadCodeRequest>) -> Result<(), Status> {
    let Ok(Ok(permit)) = timeout(QUEUE_TIMEOUT, Arc::clone(&admin.ingress().uploads).acquire_owned()).await else {
        return Err(Status::resource_exhausted("this replica is receiving another upload; retry when it has ended"));
    };
    let too_slow = |_| Status::deadline_exceeded(format!("the file did not arrive within {RECEIVE_TIMEOUT:?}"));
    let (id, file) = timeout(RECEIVE_TIMEOUT, receive(parts)).await.map_err(too_slow)??;
    let CheckedCode { id: actual, packed, _permit } = admin.operations().check_code(file, permit).await?;
    if actual != id {
        return Err(Status::invalid_argument(format!("the file has the SHA-256 {actual}, but {id} was expected")));
    }
    if is_stored(admin, id).await? {
        return Ok(());
    }

    let interfered = || Status::aborted("another upload to this service replaced this one; upload the code again");
    for chunk in Command::upload(id, &packed, CODE_CHUNK_BYTES) {
        match admin.commit(&chunk, STEP_TIMEOUT).await? {
            Outcome::Replied { .. } => {}
            Outcome::Failed { failure } if failure.code == FailureCode::Conflict => return Err(interfered()),
            outcome => return Err(Status::internal(format!("unexpected outcome: {outcome}"))),
        }
    }
    // Another upload may have replaced this one after its last chunk.
    if !is_stored(admin, id).await? {
        return Err(interfered());
    }
    tracing::info!(sha256 = %id, packed_bytes = packed.len(), "stored uploaded code");
    Ok(())
}

/// Returns the declared identity and the content of the file.
async fn receive(mut parts: Streaming<v1::UploadCodeRequest>) -> Result<(CodeId, Vec<u8>), Status> {
    let idle = |_| Status::deadline_exceeded(format!("the upload sent nothing for {IDLE_TIMEOUT:?}; start it again"));
    let mut id = None;
    let mut file = Vec::new();
    while let Some(part) = timeout(IDLE_TIMEOUT, parts.message()).await.map_err(idle)?? {
        if id.is_none() {
            id = Some(code_id("sha256", &part.sha256)?);
        }
        if file.len() + part.data.len() > CODE_BYTES_MAX {
            let limit = CODE_BYTES_MAX >> 20;
            return Err(Status::invalid_argument(format!("the file is larger than the limit of {limit} MiB")));
        }
        file.extend_from_slice(&part.data);
    }
    let id = id.ok_or_else(|| Status::invalid_argument("the upload is empty"))?;
    Ok((id, file))
}

async fn is_stored(admin: Admin<'_>, id: CodeId) -> Result<bool, Status> {
    let view = admin.view(STEP_TIMEOUT).await?;
    Ok(view.status().deployment.stored(id).is_some())
}
