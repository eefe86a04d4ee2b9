//! `Admin.Import`, which commits the steps of an import in the crash model.

use std::time::Duration;

use futures::future::try_join_all;
use lockstep_replica_ingress::admin::Admin;
use lockstep_replica_ingress::replica::Running;
use lockstep_types::import::STEPS_PER_CALL_MAX;
use lockstep_types::{Command, FeatureLevel, ImportRefusal, ImportReply, ImportState, ImportStep};
use lockstep_wire::convert::{id_bytes, service_id};
use lockstep_wire::v1;
use tokio::time::timeout;
use tonic::{Status, Streaming};

/// The time within which the steps of a call must arrive.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for reading the state, and for committing the steps.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) async fn import(
    admin: Admin<'_>,
    requests: Streaming<v1::ImportRequest>,
) -> Result<v1::ImportResponse, Status> {
    let running = admin.ingress().for_admin()?;
    // The steps are held in memory, like an upload of code.
    let Ok(_permit) = admin.ingress().uploads.try_acquire() else {
        return Err(Status::resource_exhausted("this replica is receiving another upload; retry when it has ended"));
    };
    let too_slow = |_| Status::deadline_exceeded(format!("the steps did not arrive within {RECEIVE_TIMEOUT:?}"));
    let steps = timeout(RECEIVE_TIMEOUT, receive(running, requests)).await.map_err(too_slow)??;
    // The steps reach the engine in the order in which they are first polled.
    let replies = try_join_all(steps.into_iter().map(|step| commit(admin, running, step))).await?;
    Ok(v1::ImportResponse {
        service_id: id_bytes(running.genesis.service.as_bytes()),
        replies: replies.iter().map(ImportReply::encode).collect(),
    })
}

async fn receive(running: &Running, mut requests: Streaming<v1::ImportRequest>) -> Result<Vec<ImportStep>, Status> {
    let ours = running.genesis.service;
    let mut steps = Vec::new();
    while let Some(request) = requests.message().await? {
        if let Some(theirs) = service_id("service_id", &request.service_id)?
            && theirs != ours
        {
            let message = format!("this replica serves service {ours}, not {theirs}; check the address");
            return Err(Status::failed_precondition(message));
        }
        match Command::decode(request.command) {
            Ok(Command::Import(step)) if steps.len() < STEPS_PER_CALL_MAX => steps.push(step),
            Ok(Command::Import(_)) => {
                return Err(Status::invalid_argument(format!("a call may have at most {STEPS_PER_CALL_MAX} steps")));
            }
            Ok(_) => return Err(Status::invalid_argument("the command is not a step of an import")),
            Err(error) => return Err(Status::invalid_argument(format!("invalid step of an import: {error}"))),
        }
    }
    Ok(steps)
}

async fn commit(admin: Admin<'_>, running: &Running, step: ImportStep) -> Result<ImportReply, Status> {
    if let ImportStep::Begin { machine, state_bytes, .. } = &step
        && let Some(refusal) = refuse_early(admin, running, machine, *state_bytes).await?
    {
        return Ok(ImportReply::Refused(refusal));
    }
    let outcome = admin.commit(&Command::Import(step), COMMIT_TIMEOUT).await?;
    ImportReply::from_outcome(&outcome).ok_or_else(|| {
        Status::unavailable(
            "this service cannot import a state yet, because a member runs an older release or has not connected \
             since the leader started; upgrade and start every member",
        )
    })
}

/// Refuses a first step without the log, which would need a higher feature level to refuse it. A new service has not
/// logged its automatic quota yet either.
async fn refuse_early(
    admin: Admin<'_>,
    running: &Running,
    machine: &[u8],
    state_bytes: u64,
) -> Result<Option<ImportRefusal>, Status> {
    let view = admin.view(COMMIT_TIMEOUT).await?;
    let quota_bytes = admin.ingress().overview().await?.usage.quota_bytes.unwrap_or(u64::MAX);
    if view.import() == ImportState::RuledOut {
        return Ok(Some(ImportRefusal::HasData));
    }
    // From this level on, the log can make the other checks.
    if view.status().feature_level >= FeatureLevel::IMPORTS {
        return Ok(None);
    }
    if machine != running.genesis.machine.as_bytes() {
        return Ok(Some(ImportRefusal::OtherMachine { machine: running.genesis.machine.clone() }));
    }
    if state_bytes > quota_bytes {
        return Ok(Some(ImportRefusal::QuotaExceeded { state_bytes, quota_bytes }));
    }
    Ok(None)
}
