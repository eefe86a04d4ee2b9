//! `lockstep council submit`: has a proposal passed, and sends its requests.
//!
//! Any client may do the same at any time, and a reply can be lost. So only the service's record of the resolution says
//! how far it has come, and a failure counts only if that record has not moved.

use std::path::PathBuf;

use bytes::Bytes;
use clap::Args;
use lockstep_client::proof::{PublicKey, Request, Signer};
use lockstep_client::{SignedAdmin, SignedAdminError};
use lockstep_types::Command;
use lockstep_types::control::Control;
use lockstep_types::council::{Council, Proposal, Resolution};

use super::file::ProposalFile;
use super::{connect, resolution_value, words};
use crate::CliError;
use crate::commands::machine::deploy::Deployer;
use crate::connect::credentials;
use crate::connect::options::ServiceOptions;
use crate::files::module::Target;
use crate::output::Output;
use crate::text::one_line;

/// Arguments of `council submit`.
#[derive(Debug, Args)]
pub struct SubmitArgs {
    /// The proposal. If the members have signed separate copies, name all of them.
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    #[command(flatten)]
    pub(super) service: ServiceOptions,
}

pub(super) async fn submit(args: &SubmitArgs, output: Output) -> Result<(), CliError> {
    let file = merge(&args.files)?;
    let admin = connect(&args.service).await?;
    let count = file.requests.len();

    // The submitter must keep its access until it has sent the last request and read the result.
    let own_key = args.service.credentials.as_ref().map(|credentials| credentials.key().public_key());
    if own_key.is_some_and(|key| file.requests.contains(&Request::RevokeClientKey(key).encode())) {
        return Err(CliError::Usage("the proposal revokes your key; submit it with other --credentials".to_owned()));
    }
    let council = admin.council(0).await.map_err(CliError::failed)?.council;
    if let (Some(key), Some(council)) = (own_key, &council)
        && ends_membership(&file, council, key)
    {
        return Err(CliError::Usage(
            "the proposal ends your membership; submit it with other --credentials".to_owned(),
        ));
    }

    let mut resolution = match recorded(&admin, &file.proposal).await? {
        Some(earlier) if earlier.done as usize == count => {
            let number = earlier.proposal.number;
            let height = earlier.height;
            return Err(CliError::Unmet(format!(
                "proposal {number} has passed already, in block {height}, and is done"
            )));
        }
        Some(earlier) => earlier,
        None => pass(&admin, council.as_ref(), &file).await?,
    };

    let mut replies = String::new();
    while let Some(request) = file.requests.get(resolution.done as usize) {
        let done = resolution.done;
        let result = execute(&admin, &args.service, request).await;
        resolution = recorded(&admin, &file.proposal)
            .await
            .and_then(|recorded| recorded.ok_or_else(|| CliError::failed("the resolution is gone")))
            .map_err(|error| {
                CliError::Failed(format!("cannot read the result of request {} of {count}: {error}", done + 1))
            })?;
        let has_advanced = resolution.done > done;
        match result {
            Ok(Some(reply)) => replies += &format!("\nthe state machine replied: {}", one_line(reply)),
            _ if has_advanced => {}
            result => {
                let cause = match result {
                    Ok(_) => "it had no effect".to_owned(),
                    Err(error) => error.to_string(),
                };
                return Err(CliError::Failed(format!(
                    "the proposal has passed, but request {} of {count} failed: {cause}; repeat the command to try \
                     again, until the proposal expires or another one passes",
                    done + 1
                )));
            }
        }
    }
    output.print(format!("{}{replies}", words::resolution(&resolution)).as_bytes(), &resolution_value(&resolution))
}

/// Returns whether `key` is a member of `council`, and the proposal sets a council without it.
fn ends_membership(file: &ProposalFile, council: &Council, key: PublicKey) -> bool {
    let drops_key = |request: &Bytes| match Control::decode(request) {
        Ok(Control::SetCouncil(new)) => new.member(&key.0).is_none(),
        _ => false,
    };
    council.member(&key.0).is_some() && file.requests.iter().any(drops_key)
}

/// Reads copies of one proposal, and collects their approvals.
fn merge(paths: &[PathBuf]) -> Result<ProposalFile, CliError> {
    let mut merged = ProposalFile::read(&paths[0])?;
    for path in &paths[1..] {
        let copy = ProposalFile::read(path)?;
        if copy.proposal != merged.proposal {
            return Err(CliError::Usage(format!(
                "{} and {} are different proposals",
                paths[0].display(),
                path.display()
            )));
        }
        for approval in copy.approvals {
            merged.add_approval(approval)?;
        }
    }
    Ok(merged)
}

/// Returns the service's record of this proposal, if it has passed.
async fn recorded(admin: &SignedAdmin, proposal: &Proposal) -> Result<Option<Resolution>, CliError> {
    let status = admin.council(proposal.number).await.map_err(CliError::failed)?;
    Ok(status.resolution.filter(|resolution| resolution.proposal == *proposal))
}

/// Submits the proposal with the approvals of the present members, and returns the service's record of it.
async fn pass(admin: &SignedAdmin, council: Option<&Council>, file: &ProposalFile) -> Result<Resolution, CliError> {
    let is_member = |key| council.is_some_and(|council| council.member(&key).is_some());
    let (approvals, others): (Vec<_>, Vec<_>) =
        file.approvals.iter().copied().partition(|approval| is_member(approval.key));
    for other in others {
        eprintln!("lockstep: the approval of {} does not count, because it is not a member", PublicKey(other.key));
    }
    let result = admin.pass(file.proposal.clone(), approvals).await;
    match (recorded(admin, &file.proposal).await?, result) {
        (Some(resolution), _) => Ok(resolution),
        (None, Err(SignedAdminError::Failed(failure))) => Err(CliError::Unmet(failure.to_string())),
        (None, Err(error)) => Err(CliError::failed(error)),
        (None, Ok(())) => Err(CliError::failed("the service has accepted the proposal, but does not report it")),
    }
}

/// Sends one request. Returns the reply if it is a call to the state machine.
async fn execute(admin: &SignedAdmin, service: &ServiceOptions, request: &Bytes) -> Result<Option<Bytes>, CliError> {
    let command = Command::decode(request.clone());
    if let Ok(Command::ActivateCode { id, limits, expected_version }) = command {
        let deployment = admin.machine_status().await.map_err(CliError::failed)?.deployment;
        let is_active = deployment.active.is_some_and(|active| active.id == id) && deployment.limits == limits;
        if deployment.version == expected_version && !is_active {
            // The deployer waits for the voters to compile the code, and reports what takes long.
            let deployer = Deployer { admin: service.service_admin(&[], || Err(credentials::missing()))? };
            let is_stored = deployer.activate(Target { id, limits }, |notice| eprintln!("lockstep: {notice}")).await?;
            return if is_stored {
                Ok(None)
            } else {
                Err(CliError::Failed(format!("the service lacks the code {id}")))
            };
        }
    }
    let reply = admin.execute_approved(request.clone()).await.map_err(CliError::failed)?;
    Ok(matches!(command, Ok(Command::Plain { .. })).then_some(reply))
}
