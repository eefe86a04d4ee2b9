//! The admin credentials of a Byzantine service that `lockstep dev` runs.

use std::path::Path;

use lockstep_client::Credentials;
use lockstep_types::Genesis;

use crate::CliError;
use crate::files::keys::read_key;
use crate::files::trust::read_epochs;

/// Returns the admin credentials, and writes the genesis beside the key.
pub fn complete(genesis: &Genesis, directory: &Path) -> Result<Credentials, CliError> {
    let remedy = "restore the admin key, or remove the service's directory to start a new service";
    let key = read_key(directory).map_err(|error| CliError::Failed(format!("{error}; {remedy}")))?;
    let credentials = Credentials::new(genesis.clone(), key);
    if !credentials.is_admin() {
        return Err(CliError::Failed(format!("{} holds another key than the admin's; {remedy}", directory.display())));
    }
    credentials.save(directory).map_err(CliError::failed)?;
    Ok(credentials.with_epochs(read_epochs(directory, genesis)?).storing_epochs_in(directory))
}
