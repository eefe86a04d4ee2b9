//! Remembers whether the code of the resource would be the first to migrate a restored state.
//!
//! `spec.restore.keepCode` holds back only that code, so the field can stay in the resource through later upgrades. The
//! record is a file, like `status.code.sha256AtRestore` on Kubernetes, so that a restart does not release the code.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use lockstep_types::CodeId;

use crate::CliError;
use crate::local::directory::{CODE_AT_RESTORE, replace_file};

/// The record in the directory of one service.
pub struct RestoredCode {
    directory: PathBuf,
}

impl RestoredCode {
    pub fn new(directory: &Path) -> Self {
        RestoredCode { directory: directory.to_owned() }
    }

    /// Notes that the new service will get its state from a restore.
    pub fn await_restore(&self) -> Result<(), CliError> {
        replace_file(&self.directory, CODE_AT_RESTORE, "").map_err(|error| self.failed(&error))
    }

    /// Returns true until the restored code has been compared with the resource's.
    pub fn is_awaited(&self) -> Result<bool, CliError> {
        Ok(self.read()?.is_some_and(|record| record.is_empty()))
    }

    /// Returns the restored code, if the `wanted` code differs from it and is the one that the resource has named since
    /// the restore. Otherwise it ends the record permanently.
    pub fn compare(&self, wanted: CodeId, active: Option<CodeId>) -> Result<Option<CodeId>, CliError> {
        let Some(record) = self.read()? else { return Ok(None) };
        let wanted_hash = wanted.to_string();
        let is_code_at_restore = record.is_empty() || record == wanted_hash;
        let other_code = active.filter(|active| *active != wanted);
        if is_code_at_restore && other_code.is_some() {
            replace_file(&self.directory, CODE_AT_RESTORE, &wanted_hash).map_err(|error| self.failed(&error))?;
            return Ok(other_code);
        }
        fs::remove_file(self.directory.join(CODE_AT_RESTORE)).map_err(|error| self.failed(&error))?;
        Ok(None)
    }

    fn read(&self) -> Result<Option<String>, CliError> {
        match fs::read_to_string(self.directory.join(CODE_AT_RESTORE)) {
            Ok(record) => Ok(Some(record)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(self.failed(&error)),
        }
    }

    fn failed(&self, error: &io::Error) -> CliError {
        CliError::Failed(format!("failed to access {}: {error}", self.directory.join(CODE_AT_RESTORE).display()))
    }
}
