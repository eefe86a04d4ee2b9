//! `lockstep council propose`: runs an ordinary command up to its admin request, and writes that into a proposal.
//!
//! The command makes all its usual checks, so a proposal needs no options of its own for each kind of change.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use jiff::Timestamp;
use lockstep_client::proof::Request;
use lockstep_client::{Credentials, Draft, SignedAdmin};
use lockstep_types::LogTime;
use lockstep_types::control::Control;

use super::file::ProposalFile;
use super::possession::{SEATING, check_keys, new_councils};
use super::{check_may_seat, connect, own_key, print_proposal, read_status, withdrawal};
use crate::connect::options::ServiceOptions;
use crate::output::Output;
use crate::{CliError, values};

const LIFETIME: Duration = Duration::from_hours(168);

/// Arguments of `council propose`.
#[derive(Debug, Args)]
pub struct ProposeArgs {
    /// The proposal.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// The time within which the proposal must be approved and executed. A new proposal gets 168h.
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    expires: Option<Duration>,
    /// Propose this encoded request, as a refusal prints it, instead of a command.
    #[arg(long, value_name = "HEX", conflicts_with = "command")]
    request: Option<String>,
    /// Propose to withdraw the proposal with this number, instead of a command.
    ///
    /// That is the next proposal, however many members have approved it, or the last one, if it has requests left.
    #[arg(long, value_name = "NUMBER", conflicts_with_all = ["command", "request"])]
    withdraw: Option<u64>,
    /// The command, without `lockstep` and without the options that locate the service.
    #[arg(last = true, value_name = "COMMAND", required_unless_present_any = ["request", "withdraw"])]
    pub(crate) command: Vec<OsString>,
    #[command(flatten)]
    pub(crate) service: ServiceOptions,
}

/// Writes the proposal. `run` executes the command with the options that it is given.
///
/// # Errors
/// Fails if the command does, or makes no admin request.
pub async fn propose(
    args: &ProposeArgs,
    output: Output,
    run: impl AsyncFnOnce(ServiceOptions) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let admin = connect(&args.service).await?;
    let service = admin.genesis().service;
    let status = read_status(&admin).await?;
    let Some(council) = &status.council else { return propose_first_council(args, &admin, output, run).await };
    let name = args.file.display();
    let number = status.passed + 1;

    // An existing file is extended, if it holds the service's next proposal and that has no approval yet.
    let mut requests = Vec::new();
    let mut extended = None;
    if args.file.exists() {
        if args.withdraw.is_some() {
            return Err(CliError::Usage(format!("{name} exists, and a withdrawal needs a file of its own")));
        }
        let file = ProposalFile::read(&args.file)?;
        let is_next = file.proposal.service == service && file.proposal.number == number;
        if !is_next || !file.approvals.is_empty() {
            return Err(CliError::Usage(format!("{name} holds an approved or earlier proposal; choose another name")));
        }
        file.check_expiry()?;
        requests = file.requests;
        extended = Some(file.proposal);
    }

    let new = match args.withdraw {
        Some(withdrawn) => vec![withdrawal::request(withdrawn, &status)?],
        None => new_requests(args, run).await?,
    };
    // A membership change ends the epoch that it names, so a second change for that epoch would fail.
    let epoch = |request: &Bytes| match Request::decode(&**request) {
        Ok(Request::ChangeMembers { epoch, .. }) => Some(epoch),
        _ => None,
    };
    let changes_epoch_already = |new_epoch| requests.iter().filter_map(epoch).any(|old_epoch| old_epoch == new_epoch);
    if new.iter().filter_map(epoch).any(changes_epoch_already) {
        return Err(CliError::Usage(format!("{name} changes the members already; propose this after it has passed")));
    }
    let revokes_member = |request: &Bytes| match Request::decode(&**request) {
        Ok(Request::RevokeClientKey(key)) => council.member(&key.0).is_some(),
        _ => false,
    };
    if new.iter().any(revokes_member) {
        return Err(CliError::Unmet("the key is that of a member; propose `council set` without it".to_owned()));
    }
    requests.extend(new);

    let expires = match &extended {
        Some(proposal) if args.expires.is_none() => proposal.expires,
        _ => expiry(args),
    };
    let file = ProposalFile::new(service, number, expires, requests);
    let mut file = file.map_err(|cause| CliError::Usage(format!("cannot propose this: {cause}")))?;
    let mut signers = "each member signs it";
    if !new_councils(&file.requests).is_empty() {
        file.claimed_council = Some(council.clone());
        signers = "the present and the new members sign it";
    }
    file.write(&args.file, extended.as_ref())?;
    let note = format!("\nwrote {name}; {signers} with `lockstep council approve`");
    print_proposal(&file, output, &note)
}

/// Writes the proposal with which the members of the first council prove that they hold their keys.
async fn propose_first_council(
    args: &ProposeArgs,
    admin: &SignedAdmin,
    output: Output,
    run: impl AsyncFnOnce(ServiceOptions) -> Result<(), CliError>,
) -> Result<(), CliError> {
    // Another command would be refused in the end, possibly after long work.
    let may_set_council = args.request.is_some() || args.command.first().is_some_and(|word| word == "council");
    let requests = if may_set_council { new_requests(args, run).await? } else { Vec::new() };
    let Some(council) = new_councils(&requests).pop() else {
        // A key that is not authorized learns nothing about the council, so its refusal is the error to report.
        admin.council(0).await.map_err(CliError::failed)?;
        return Err(CliError::Unmet("the service has no council; propose `council set` first".to_owned()));
    };
    check_may_seat(admin, own_key(&args.service)?, &council)?;

    let name = args.file.display();
    if args.file.exists() {
        return Err(CliError::Usage(format!("{name} exists; choose another name")));
    }
    let file = ProposalFile::new(admin.genesis().service, SEATING, expiry(args), requests);
    let mut file = file.map_err(|cause| CliError::Usage(format!("cannot propose this: {cause}")))?;
    file.write(&args.file, None)?;
    let note = format!(
        "\nwrote {name}; each member signs it with `lockstep council approve`, and then you run `lockstep council \
         submit`, which cannot be undone"
    );
    print_proposal(&file, output, &note)
}

/// Returns the expiry of a proposal whose lifetime starts now.
fn expiry(args: &ProposeArgs) -> LogTime {
    let lifetime = args.expires.unwrap_or(LIFETIME);
    let seconds = Timestamp::now().as_second().unsigned_abs().saturating_add(lifetime.as_secs());
    LogTime::from_millis(seconds.saturating_mul(1000))
}

/// Returns the requests that `--request` or the command stands for.
async fn new_requests(
    args: &ProposeArgs,
    run: impl AsyncFnOnce(ServiceOptions) -> Result<(), CliError>,
) -> Result<Vec<Bytes>, CliError> {
    let requests = match &args.request {
        Some(digits) => decode_request(digits)?,
        None => record(&args.service, run).await?,
    };
    for council in new_councils(&requests) {
        check_keys(&council)?;
    }
    Ok(requests)
}

/// Decodes the value of `--request`, and returns it after any request that must precede it.
fn decode_request(digits: &str) -> Result<Vec<Bytes>, CliError> {
    let request = hex::decode(digits.trim()).map_err(|error| CliError::Usage(format!("--request: {error}")))?;
    let mut requests = Vec::new();
    // A service needs a salt before its first destination. It ignores any later one.
    if matches!(Control::decode(&request), Ok(Control::Declare(_))) {
        requests.push(Control::SetSalt(rand::random()).encode());
    }
    requests.push(request.into());
    Ok(requests)
}

/// Returns the admin requests that the command would send.
async fn record(
    service: &ServiceOptions,
    run: impl AsyncFnOnce(ServiceOptions) -> Result<(), CliError>,
) -> Result<Vec<Bytes>, CliError> {
    let draft = Draft::default();
    let drafting = |credentials: &Credentials| Arc::new(credentials.clone().drafting(draft.clone()));
    let credentials = service.credentials.as_deref().map(drafting);
    // The command fails at its first admin request, because that gets no reply.
    let result = run(ServiceOptions { credentials, credentials_dir: None, ..service.clone() }).await;
    let requests = draft.requests();
    if requests.is_empty() {
        // The command made no admin request, so a failure has another cause.
        result?;
        return Err(CliError::Unmet("the command changes nothing that needs an approval".to_owned()));
    }
    Ok(requests)
}
