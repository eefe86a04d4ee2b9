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
use lockstep_client::{Credentials, Draft};
use lockstep_types::LogTime;
use lockstep_types::control::Control;

use super::file::ProposalFile;
use super::{connect, print_proposal};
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
    /// The command, without `lockstep` and without the options that locate the service.
    #[arg(last = true, value_name = "COMMAND", required_unless_present = "request")]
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
    let (service, status) = (admin.genesis().service, admin.council(0).await.map_err(CliError::failed)?);
    let Some(council) = &status.council else {
        return Err(CliError::Unmet("the service has no council; `lockstep council set` gives it one".to_owned()));
    };
    let (name, number) = (args.file.display(), status.passed + 1);
    let (mut requests, extended) = match args.file.exists().then(|| ProposalFile::read(&args.file)).transpose()? {
        None => (Vec::new(), None),
        Some(file)
            if file.approvals.is_empty() && (file.proposal.service, file.proposal.number) == (service, number) =>
        {
            file.check_expiry()?;
            (file.requests, Some(file.proposal))
        }
        Some(_) => {
            return Err(CliError::Usage(format!("{name} holds an approved or earlier proposal; choose another name")));
        }
    };
    let new = match &args.request {
        Some(digits) => {
            let request = hex::decode(digits.trim()).map_err(|error| CliError::Usage(format!("--request: {error}")))?;
            // A service needs a salt before its first destination. It ignores any later one.
            let declares = matches!(Control::decode(&request), Ok(Control::Declare(_)));
            declares.then(|| Control::SetSalt(rand::random()).encode()).into_iter().chain([request.into()]).collect()
        }
        None => record(&args.service, run).await?,
    };
    let epoch = |request: &Bytes| match Request::decode(&**request) {
        Ok(Request::ChangeMembers { epoch, .. }) => Some(epoch),
        _ => None,
    };
    if new.iter().filter_map(epoch).any(|new| requests.iter().filter_map(epoch).any(|old| old == new)) {
        return Err(CliError::Usage(format!("{name} changes the members already; propose this after it has passed")));
    }
    let revokes_member = |request: &Bytes| matches!(Request::decode(&**request), Ok(Request::RevokeClientKey(key)) if council.member(&key.0).is_some());
    if new.iter().any(revokes_member) {
        return Err(CliError::Unmet("the key is that of a member; propose `council set` without it".to_owned()));
    }
    requests.extend(new);
    let seconds =
        Timestamp::now().as_second().unsigned_abs().saturating_add(args.expires.unwrap_or(LIFETIME).as_secs());
    let expires = extended.as_ref().map(|proposal| proposal.expires).filter(|_| args.expires.is_none());
    let expires = expires.unwrap_or(LogTime::from_millis(seconds.saturating_mul(1000)));
    let file = ProposalFile::new(service, number, expires, requests);
    let mut file = file.map_err(|cause| CliError::Usage(format!("cannot propose this: {cause}")))?;
    file.write(&args.file, extended.as_ref())?;
    let note = format!("\nwrote {name}; each member signs it with `lockstep council approve`");
    print_proposal(&file, output, &note)
}

/// Returns the admin requests that the command would send.
async fn record(
    service: &ServiceOptions,
    run: impl AsyncFnOnce(ServiceOptions) -> Result<(), CliError>,
) -> Result<Vec<Bytes>, CliError> {
    let draft = Draft::default();
    let credentials = service.credentials.as_deref().map(|it| Arc::new(Credentials::clone(it).drafting(draft.clone())));
    // The command fails at its first admin request, because that gets no reply.
    let result = run(ServiceOptions { credentials, credentials_dir: None, ..service.clone() }).await;
    match draft.requests() {
        requests if requests.is_empty() => {
            result.and(Err(CliError::Unmet("the command changes nothing that needs an approval".to_owned())))
        }
        requests => Ok(requests),
    }
}
