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
use lockstep_types::council::{Council, Proposal, Resolution};

use super::file::ProposalFile;
use super::possession::{self, SEATING, new_councils};
use super::{check_may_seat, connect, council_value, own_key, read_status, resolution_value, seat, words};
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
    let mut file = merge(&args.files)?;
    let admin = connect(&args.service).await?;
    if file.proposal.number == SEATING {
        return submit_first_council(&file, &admin, &args.service, output).await;
    }
    let count = file.requests.len();

    // The submitter must keep its access until it has sent the last request and read the result.
    let own_key = args.service.credentials.as_ref().map(|credentials| credentials.key().public_key());
    if own_key.is_some_and(|key| file.requests.contains(&Request::RevokeClientKey(key).encode())) {
        return Err(CliError::Usage("the proposal revokes your key; submit it with other --credentials".to_owned()));
    }
    let status = admin.council(0).await.map_err(CliError::failed)?;
    let council = status.council;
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
        Some(earlier) if earlier.proposal.number < status.passed => {
            let number = earlier.proposal.number;
            return Err(CliError::Failed(format!(
                "proposal {number} has passed, but proposal {} has withdrawn or replaced it after {} of {count} \
                 requests",
                number + 1,
                earlier.done
            )));
        }
        Some(earlier) => {
            // This copy of the file may lack signatures that the service has recorded.
            for (_, approval) in &earlier.approvals {
                file.add_approval(*approval)?;
            }
            for new in new_councils(&file.requests[earlier.done as usize..]) {
                possession::check(&new, council.as_ref(), &file.approvals).await?;
            }
            earlier
        }
        None => {
            // The service refuses any other proposal, with a more exact cause.
            let is_next = file.proposal.service == admin.genesis().service && file.proposal.number == status.passed + 1;
            if is_next && let Some(council) = &council {
                check_change_of_council(&file, council).await?;
            }
            pass(&admin, council.as_ref(), &file).await?
        }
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

/// Gives the service its first council, if enough of the members have signed.
async fn submit_first_council(
    file: &ProposalFile,
    admin: &SignedAdmin,
    service: &ServiceOptions,
    output: Output,
) -> Result<(), CliError> {
    // No replica sees this proposal, so the command makes the checks that a replica makes for the others.
    let own_service = admin.genesis().service;
    if file.proposal.service != own_service {
        let other = file.proposal.service;
        return Err(CliError::Unmet(format!("the proposal is for service {other}, not for {own_service}")));
    }
    let council = new_councils(&file.requests).pop().expect("a file with this number sets a council");
    match read_status(admin).await?.council {
        Some(present) if present == council => {
            return output.print(words::council(&council).as_bytes(), &council_value(&council));
        }
        Some(_) => {
            return Err(CliError::Unmet("the service has a council already; propose the change again".to_owned()));
        }
        None => {}
    }
    file.check_expiry()?;

    let own_key = own_key(service)?;
    check_may_seat(admin, own_key, &council)?;
    possession::check(&council, None, &file.approvals).await?;
    seat(admin, own_key, &council, output).await
}

/// Checks a proposal that may replace the `present` council. Once it has passed, any client can execute it.
async fn check_change_of_council(file: &ProposalFile, present: &Council) -> Result<(), CliError> {
    if file.claimed_council.as_ref().is_some_and(|claimed| claimed != present) {
        return Err(CliError::Unmet(
            "the file misstates the present council, so its signers were shown the wrong changes; propose it again"
                .to_owned(),
        ));
    }
    for new in new_councils(&file.requests) {
        possession::check(&new, Some(present), &file.approvals).await?;
    }
    Ok(())
}

/// Returns whether `key` is a member of `council`, and the proposal sets a council without it.
fn ends_membership(file: &ProposalFile, council: &Council, key: PublicKey) -> bool {
    let drops_key = new_councils(&file.requests).iter().any(|new| new.member(&key.0).is_none());
    council.member(&key.0).is_some() && drops_key
}

/// Reads copies of one proposal, and collects their approvals.
fn merge(paths: &[PathBuf]) -> Result<ProposalFile, CliError> {
    let mut merged = ProposalFile::read(&paths[0])?;
    for path in &paths[1..] {
        let copy = ProposalFile::read(path)?;
        // A signer may have deleted the claim, but must not have been shown another one.
        let claims = merged.claimed_council.as_ref().zip(copy.claimed_council.as_ref());
        if copy.proposal != merged.proposal || claims.is_some_and(|(one, other)| one != other) {
            return Err(CliError::Usage(format!(
                "{} and {} are different proposals",
                paths[0].display(),
                path.display()
            )));
        }
        merged.claimed_council = merged.claimed_council.or(copy.claimed_council);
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
    // The signature of a newcomer is a proof of possession, and not meant as an approval.
    let councils = new_councils(&file.requests);
    for other in others.iter().filter(|other| councils.iter().all(|new| new.member(&other.key).is_none())) {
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
