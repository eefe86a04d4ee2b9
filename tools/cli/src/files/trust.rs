//! The files on which trust in a Byzantine service rests: its genesis and its membership changes.

use std::path::{Path, PathBuf};

use clap::Args;
use lockstep_client::{Credentials, Epochs, genesis_from_json};
use lockstep_types::{FaultModel, Genesis};

use crate::CliError;
use crate::files::input;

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
        let with_genesis = read_epochs(&self.genesis, genesis)?;
        let directory = std::env::var_os("LOCKSTEP_CREDENTIALS").map(PathBuf::from).filter(|path| path.is_dir());
        let Some(directory) = directory else { return Ok(with_genesis) };
        let own = read_epochs(&directory, genesis)?;

        // The user's own changes count only if they lead through the newest membership that came with the genesis.
        let epoch = with_genesis.newest();
        let is_continuation = own.history().configuration(epoch) == with_genesis.history().configuration(epoch);
        Ok(if is_continuation { own } else { with_genesis })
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
