//! Writes a new project.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use crate::{Error, Example, Language, template};

/// The limit that the custom resource puts on a service's name.
const NAME_BYTES_MAX: usize = 50;

/// Writes a project that starts as the bank.
///
/// # Errors
/// As for [`create_example`].
pub fn create(directory: &Path, name: &str, language: Language) -> Result<(), Error> {
    create_example(directory, name, language, Example::Bank)
}

/// Writes a project for the service `name` into `directory`, which is created if necessary.
///
/// # Errors
/// The name is invalid, or one of the project's files exists; nothing has been written then. Or a write failed.
pub fn create_example(directory: &Path, name: &str, language: Language, example: Example) -> Result<(), Error> {
    check_name(name)?;
    let files = template::files(language, example, name);
    for (path, _) in &files {
        let Some(top_level) = Path::new(path).iter().next() else { continue };
        let top_level = directory.join(top_level);
        if top_level.symlink_metadata().is_ok() {
            return Err(Error::Exists(top_level));
        }
    }

    for (path, content) in files {
        let path = directory.join(path);
        let parent = path.parent().unwrap_or(directory);
        fs::create_dir_all(parent).map_err(Error::io("create", parent))?;
        let written = File::create_new(&path).and_then(|mut file| file.write_all(&content));
        written.map_err(Error::io("write", &path))?;
    }
    Ok(())
}

pub(crate) fn check_name(name: &str) -> Result<(), Error> {
    let is_valid = name.len() <= NAME_BYTES_MAX
        && name.starts_with(|first: char| first.is_ascii_lowercase())
        && !name.ends_with('-')
        && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
    if is_valid { Ok(()) } else { Err(Error::InvalidName(name.to_owned())) }
}
