//! The bundle archive: a .tar.gz file that only its owner can read.
//!
//! All content enters through [`Archive::add`] or [`Archive::add_log`], which redact it. The archive also records what
//! could not be collected.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Serialize;

use super::log::Log;
use super::redact::Redactor;
use crate::CliError;

/// A file in the archive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Entry {
    /// The path, relative to the archive's top-level directory.
    pub name: String,
    /// The size.
    pub bytes: u64,
}

/// An item that could not be collected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct MissingItem {
    /// The name of the item.
    pub what: String,
    /// The reason.
    pub why: String,
}

/// The summary of a finished archive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Contents {
    /// The path of the archive.
    pub file: PathBuf,
    /// The files in the archive.
    pub entries: Vec<Entry>,
    /// The items that could not be collected.
    pub missing: Vec<MissingItem>,
}

impl Contents {
    /// Formats the summary as text.
    pub fn text(&self) -> String {
        let mut text = format!("{}\n", self.file.display());
        let width = self.entries.iter().map(|entry| entry.name.len()).max().unwrap_or(0);
        for entry in &self.entries {
            text += &format!("  {:<width$}  {:>9} bytes\n", entry.name, entry.bytes);
        }
        if !self.missing.is_empty() {
            text += "not collected:\n";
        }
        for item in &self.missing {
            text += &format!("  {}: {}\n", item.what, item.why);
        }
        text += "known and likely secrets were redacted; review the archive before you share it\n";
        text
    }
}

/// An archive that is being written.
pub struct Archive {
    file: PathBuf,
    directory: String,
    tar: tar::Builder<GzEncoder<File>>,
    redactor: Redactor,
    seconds: u64,
    entries: Vec<Entry>,
    missing: Vec<MissingItem>,
}

impl Archive {
    /// Creates the archive at `file`. Every entry gets the modification time `seconds`, a Unix timestamp.
    ///
    /// # Errors
    /// Fails if the file exists or cannot be created.
    pub fn create(file: &Path, redactor: Redactor, seconds: u64) -> Result<Self, CliError> {
        let opened = OpenOptions::new().write(true).create_new(true).mode(0o600).open(file);
        let out = opened.map_err(|error| {
            CliError::Usage(format!("failed to create {}: {error}; choose another path with --file", file.display()))
        })?;
        let name = file.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        let directory = name.trim_end_matches(".gz").trim_end_matches(".tgz").trim_end_matches(".tar").to_owned();
        let tar = tar::Builder::new(GzEncoder::new(out, Compression::default()));
        Ok(Archive {
            file: file.to_owned(),
            directory,
            tar,
            redactor,
            seconds,
            entries: Vec::new(),
            missing: Vec::new(),
        })
    }

    /// Redacts `text` and adds it as a file.
    ///
    /// # Errors
    /// Fails if the archive cannot be written.
    pub fn add(&mut self, name: &str, text: &str) -> Result<(), CliError> {
        let text = self.redactor.text(text);
        self.append(name, &text)
    }

    /// Redacts a log and adds its tail, or records why the log could not be read.
    ///
    /// # Errors
    /// Fails if the archive cannot be written.
    pub fn add_log(&mut self, name: &str, collected: Result<Log, String>) -> Result<(), CliError> {
        match collected {
            Ok(log) => {
                let text = log.clean(&self.redactor);
                self.append(name, &text)
            }
            Err(why) => {
                self.note_missing(name, &why);
                Ok(())
            }
        }
    }

    /// Returns the redactor that this archive applies.
    pub fn redactor(&self) -> &Redactor {
        &self.redactor
    }

    fn append(&mut self, name: &str, text: &str) -> Result<(), CliError> {
        let name = self.redactor.text(name);
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(self.seconds);
        let path = Path::new(&self.directory).join(&name);
        let result = self.tar.append_data(&mut header, path, text.as_bytes());
        result.map_err(|error| self.failed(&error))?;
        self.entries.push(Entry { name, bytes: text.len() as u64 });
        Ok(())
    }

    /// Redacts and adds the collected text, or records why it could not be collected.
    ///
    /// # Errors
    /// Fails if the archive cannot be written.
    pub fn add_or_note_missing(&mut self, name: &str, collected: Result<String, String>) -> Result<(), CliError> {
        match collected {
            Ok(text) => self.add(name, &text),
            Err(why) => {
                self.note_missing(name, &why);
                Ok(())
            }
        }
    }

    /// Records an item that could not be collected.
    pub fn note_missing(&mut self, what: &str, why: &str) {
        let what = self.redactor.text(what);
        let why = self.redactor.text(why);
        self.missing.push(MissingItem { what, why });
    }

    /// Adds `missing.txt` if any item could not be collected, then flushes and closes the archive.
    ///
    /// # Errors
    /// Fails if the archive cannot be written.
    pub fn finish(mut self) -> Result<Contents, CliError> {
        if !self.missing.is_empty() {
            let lines: Vec<String> = self.missing.iter().map(|item| format!("{}: {}\n", item.what, item.why)).collect();
            self.add("missing.txt", &lines.concat())?;
        }
        let Archive { file, tar, entries, missing, .. } = self;
        let result = tar.into_inner().and_then(GzEncoder::finish).and_then(|mut out| {
            out.flush()?;
            out.sync_all()
        });
        result.map_err(|error| failed(&file, &error))?;
        Ok(Contents { file, entries, missing })
    }

    fn failed(&self, error: &io::Error) -> CliError {
        failed(&self.file, error)
    }
}

fn failed(file: &Path, error: &io::Error) -> CliError {
    CliError::Failed(format!("failed to write {}: {error}; choose a path on another disk with --file", file.display()))
}

#[cfg(test)]
pub mod tests {
    use std::collections::BTreeMap;
    use std::io::Read;

    use flate2::read::GzDecoder;

    use super::*;

    /// Returns the files of an archive by path.
    pub fn unpack(file: &Path) -> BTreeMap<String, String> {
        let mut tar = tar::Archive::new(GzDecoder::new(File::open(file).expect("the archive")));
        let entries = tar.entries().expect("entries").map(|entry| {
            let mut entry = entry.expect("an entry");
            let path = entry.path().expect("a path").display().to_string();
            let mut text = String::new();
            entry.read_to_string(&mut text).expect("text");
            (path, text)
        });
        entries.collect()
    }

    #[test]
    fn token_appears_nowhere_in_archive() {
        const TOKEN: &str = "planted-0123456789abcdef";
        let directory = tempfile::tempdir().expect("a temporary directory");
        let file = directory.path().join("lockstep-bundle-kv.tar.gz");
        let mut archive = Archive::create(&file, Redactor::new([TOKEN.to_owned()]), 1).expect("a new file");
        archive.add("replicas/r1.log", &format!("started with {TOKEN}\nready\n")).expect("a writable directory");
        archive.add(&format!("odd-{TOKEN}.txt"), "a name").expect("a writable directory");
        archive.add_or_note_missing("events.txt", Err(format!("refused: {TOKEN}"))).expect("a writable directory");
        let contents = archive.finish().expect("a writable directory");
        let all = unpack(&file);
        assert!(all.iter().all(|(path, text)| !path.contains(TOKEN) && !text.contains(TOKEN)), "{all:?}");
        assert_eq!(all["lockstep-bundle-kv/replicas/r1.log"], "started with [redacted]\nready\n");
        assert_eq!(all["lockstep-bundle-kv/missing.txt"], "events.txt: refused: [redacted]\n");
        let summary = format!("{}{}", contents.text(), serde_json::to_string(&contents).expect("JSON"));
        assert!(!summary.contains(TOKEN) && summary.contains("replicas/r1.log"), "{summary}");
    }

    #[test]
    fn archive_is_private_and_never_overwrites() {
        use std::os::unix::fs::PermissionsExt;
        let directory = tempfile::tempdir().expect("a temporary directory");
        let file = directory.path().join("bundle.tar.gz");
        Archive::create(&file, Redactor::new([]), 1).expect("a new file").finish().expect("a writable directory");
        assert_eq!(std::fs::metadata(&file).expect("the file").permissions().mode() & 0o777, 0o600);
        let error = Archive::create(&file, Redactor::new([]), 1).err().expect("the file exists").to_string();
        assert!(error.contains("choose another path with --file"), "{error}");
    }
}
