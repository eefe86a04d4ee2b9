//! The key file of a credentials directory.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use lockstep_client::Credentials;
use lockstep_client::proof::{AdminPin, SecretKey, Signer};
use lockstep_types::Genesis;

use crate::CliError;
use crate::files::input;
use crate::files::new_file::NewFile;

/// Creates a credentials directory that only its owner can read, unless it exists.
///
/// # Errors
/// Fails if its parent is not writable.
pub fn create_directory(directory: &Path) -> Result<(), CliError> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(directory);
    created.map_err(|error| CliError::Usage(format!("cannot create {}: {error}", directory.display())))
}

/// Writes a key into a credentials directory that has no genesis yet.
pub fn write_key(directory: &Path, key: &SecretKey) -> Result<(), CliError> {
    create_directory(directory)?;
    NewFile::reserve(&directory.join(Credentials::KEY_FILE))?.write(&key.to_pem())
}

/// Makes `genesis` a Byzantine one, whose admin key is that in `directory`. A missing key is created and stored first,
/// so that no service exists without it.
///
/// # Errors
/// Fails if the key cannot be written or read.
pub fn seal(genesis: Genesis, directory: &Path) -> Result<Genesis, CliError> {
    if !directory.join(Credentials::KEY_FILE).exists() {
        write_key(directory, &SecretKey::generate())?;
    }
    Ok(AdminPin::seal(genesis, &read_key(directory)?.public_key()))
}

/// Reads the key in a credentials directory, which need not have a genesis.
///
/// # Errors
/// Fails if the key is unreadable or invalid.
pub fn read_key(directory: &Path) -> Result<SecretKey, CliError> {
    let file = directory.join(Credentials::KEY_FILE);
    let unusable = |cause: String| CliError::Usage(format!("failed to read {}: {cause}", file.display()));
    let text = input::text(&file).map_err(|error| unusable(error.to_string()))?;
    SecretKey::from_pem(&text).map_err(|error| unusable(error.to_string()))
}
