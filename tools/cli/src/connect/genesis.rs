//! Obtains the genesis of a Byzantine service from the credentials or the replicas.

use lockstep_types::Genesis;

use crate::CliError;
use crate::connect::options::ServiceOptions;
use crate::connect::{credentials, survey};
use crate::view::{Row, agreement};

/// Surveys a Byzantine service. The genesis is that of the credentials, or else the one that f+1 replicas report.
/// `command` names the command for the error.
///
/// # Errors
/// Fails if the service is unreachable or not Byzantine, or its replicas do not confirm the genesis.
pub async fn survey(service: &ServiceOptions, command: &str) -> Result<(Vec<Row>, Genesis), CliError> {
    let rows = survey::survey_service(service).await?;
    if !agreement::is_byzantine(&rows) {
        return Err(credentials::not_byzantine(&format!("`{command}`")));
    }
    agreement::require_membership(&rows)?;
    let reported = agreement::genesis(&rows).ok_or_else(|| CliError::failed("the replicas disagree on the genesis"))?;
    if service.credentials.as_ref().is_some_and(|credentials| credentials.genesis() != reported) {
        return Err(CliError::Usage(format!(
            "the genesis in the credentials is not that of service {} at the endpoints",
            reported.service
        )));
    }
    let genesis = reported.clone();
    Ok((rows, genesis))
}

/// Returns the genesis of the credentials, or else asks the replicas.
///
/// # Errors
/// As for [`survey()`].
pub async fn of(service: &ServiceOptions, command: &str) -> Result<Genesis, CliError> {
    if let Some(credentials) = &service.credentials {
        return Ok(credentials.genesis().clone());
    }
    let (_, genesis) = survey(service, command).await?;
    eprintln!(
        "lockstep: warning: the genesis comes from the replicas; compare it with the copy of the service's owner"
    );
    Ok(genesis)
}
