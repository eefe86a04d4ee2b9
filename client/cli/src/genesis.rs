//! `lockstep genesis`, and the ways in which other commands get the genesis of a Byzantine service.

use std::path::{Path, PathBuf};

use clap::Args;
use lockstep_client::{Credentials, Epochs, genesis_from_json, genesis_to_json};
use lockstep_types::{FaultModel, Genesis};

use crate::options::ServiceOptions;
use crate::output::print_raw;
use crate::survey::{self, Row};
use crate::{CliError, agreement, credentials, input};

/// The option of the commands that verify a file offline.
#[derive(Debug, Args)]
pub struct GenesisFile {
    /// The service's genesis.json, or a credentials directory. All trust rests on it, so get it from the service's
    /// owner. An epochs.json beside it or in $LOCKSTEP_CREDENTIALS adds the known membership changes.
    #[arg(long, value_name = "FILE")]
    genesis: PathBuf,
}

impl GenesisFile {
    /// See [`read`].
    pub fn read(&self) -> Result<Genesis, CliError> {
        read(&self.genesis)
    }

    /// Returns the membership changes beside the genesis, or those of the user's credentials if they reach further.
    pub fn epochs(&self, genesis: &Genesis) -> Result<Epochs, CliError> {
        let beside = read_epochs(&self.genesis, genesis)?;
        let directory = std::env::var_os("LOCKSTEP_CREDENTIALS").map(PathBuf::from).filter(|path| path.is_dir());
        let own = directory.map(|directory| read_epochs(&directory, genesis)).transpose()?;
        let last = |epochs: &Epochs| epochs.history().configuration(beside.newest()).cloned();
        Ok(own.filter(|own| last(own) == last(&beside)).unwrap_or_else(|| beside.clone()))
    }
}

/// Reads the membership changes that are stored beside a genesis file, or in a credentials directory.
///
/// # Errors
/// Fails if their file exists, but is unreadable or invalid.
pub fn read_epochs(path: &Path, genesis: &Genesis) -> Result<Epochs, CliError> {
    let name = Credentials::EPOCHS_FILE;
    let file = if path.is_dir() { path.join(name) } else { path.with_file_name(name) };
    match input::text(&file) {
        Ok(text) => Epochs::from_json(genesis, text).map_err(|error| unusable(&file, error)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Epochs::new(genesis)),
        Err(error) => Err(unusable(&file, error)),
    }
}

/// Reads a genesis file, or the one in a credentials directory.
///
/// # Errors
/// Fails if the file is unreadable or invalid.
pub fn read(path: &Path) -> Result<Genesis, CliError> {
    let path = if path.is_dir() { &path.join(Credentials::GENESIS_FILE) } else { path };
    let genesis = read_any(path)?;
    match genesis.fault_model {
        FaultModel::Byzantine => Ok(genesis),
        _ => Err(unusable(path, "its faultModel is not Byzantine")),
    }
}

/// Reads a genesis file of either fault model.
///
/// # Errors
/// Fails if the file is unreadable or invalid.
pub fn read_any(file: &Path) -> Result<Genesis, CliError> {
    let text = input::text(file).map_err(|error| unusable(file, error))?;
    genesis_from_json(text).map_err(|error| unusable(file, error))
}

fn unusable(file: &Path, cause: impl std::fmt::Display) -> CliError {
    CliError::Usage(format!("failed to read {}: {cause}", input::name(file)))
}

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

/// Returns the genesis and the membership changes of the credentials, also for a command that does not need them. Such
/// a command works without them if they are unreadable.
pub fn trusted(service: &ServiceOptions) -> Option<(Genesis, Epochs)> {
    if let Some(credentials) = &service.credentials {
        return Some((credentials.genesis().clone(), credentials.epochs()));
    }
    let directory = service.credentials_dir()?;
    let genesis = read(directory).ok()?;
    read_epochs(directory, &genesis).ok().map(|epochs| (genesis, epochs))
}

/// Returns the membership changes that the credentials hold for `genesis`.
pub fn known_epochs(service: &ServiceOptions, genesis: &Genesis) -> Epochs {
    trusted(service).filter(|(own, _)| own == genesis).map_or_else(|| Epochs::new(genesis), |(_, epochs)| epochs)
}

/// Prints the genesis file.
///
/// # Errors
/// As for [`of`].
pub async fn run(service: &ServiceOptions) -> Result<(), CliError> {
    print_raw(genesis_to_json(&of(service, "genesis").await?).as_bytes())
}
