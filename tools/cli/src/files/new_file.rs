//! A file that a command creates. It appears complete or not at all, and never replaces an existing file.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

use crate::CliError;
use crate::files::{directory_of, input};

/// A file that only its owner can read. It is removed unless it is [kept](Self::keep).
#[derive(Debug)]
pub struct NewFile {
    path: PathBuf,
    temporary: NamedTempFile,
}

impl NewFile {
    /// Checks that the file can be created, so that a command fails before it has any effect.
    ///
    /// # Errors
    /// Fails if the file exists, or its directory is not writable.
    pub fn reserve(path: &Path) -> Result<Self, CliError> {
        let unusable = |cause: &str| CliError::Usage(format!("cannot create {}: {cause}", path.display()));
        if input::is_standard_input(path) || path.file_name().is_none() {
            return Err(unusable("expected the name of a file"));
        }
        if path.symlink_metadata().is_ok() {
            return Err(unusable("it already exists; remove it, or choose another name"));
        }
        let directory = directory_of(path);
        let temporary = NamedTempFile::new_in(directory).map_err(|error| unusable(&error.kind().to_string()))?;
        Ok(NewFile { path: path.to_owned(), temporary })
    }

    pub fn as_file(&self) -> &File {
        self.temporary.as_file()
    }

    /// Converts an error of a write to this file.
    pub fn failed(&self, error: &io::Error) -> CliError {
        CliError::Failed(format!("failed to write {}: {error}", self.path.display()))
    }

    /// Writes the whole content and keeps the file.
    ///
    /// # Errors
    /// As for [`Self::keep`].
    pub fn write(self, content: &str) -> Result<(), CliError> {
        self.as_file().write_all(content.as_bytes()).map_err(|error| self.failed(&error))?;
        self.keep()
    }

    /// Gives the file its name.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn keep(self) -> Result<(), CliError> {
        self.as_file().sync_all().map_err(|error| self.failed(&error))?;
        let kept = self.temporary.persist_noclobber(&self.path).map(drop);
        kept.map_err(|failure| CliError::Failed(format!("failed to write {}: {}", self.path.display(), failure.error)))
    }
}
