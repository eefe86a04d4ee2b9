//! The issuer whose tokens `lockstep token` signs and `lockstep dev` accepts.

use std::fs;
use std::path::Path;

use lockstep_tester::TEST_ISSUER;
use lockstep_users::TestIssuer;

use super::directory::TEST_ISSUER_KEY;
use crate::CliError;
use crate::files::new_file::NewFile;

/// The audience of test tokens.
pub const AUDIENCE: &str = "lockstep";

/// Reads the issuer of the service in `directory`.
pub fn read(directory: &Path) -> Result<TestIssuer, CliError> {
    let file = directory.join(TEST_ISSUER_KEY);
    let text = fs::read_to_string(&file).map_err(|error| error.to_string());
    text.and_then(|text| TestIssuer::restore(TEST_ISSUER, &text)).map_err(|why| {
        CliError::Failed(format!(
            "failed to read {}: {why}; remove it, and `lockstep dev` creates a new key at its next start",
            file.display()
        ))
    })
}

/// Like [`read`], but creates the key if there is none.
pub fn read_or_create(directory: &Path) -> Result<TestIssuer, CliError> {
    let file = directory.join(TEST_ISSUER_KEY);
    if !file.exists() {
        NewFile::reserve(&file)?.write(&format!("{}\n", TestIssuer::generate(TEST_ISSUER).secret()))?;
    }
    read(directory)
}
