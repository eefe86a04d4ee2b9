//! Replaces a project's copy of the SDK.

use std::fs;
use std::path::{Path, PathBuf};

use super::manifest::{self, digest};
use super::{COPY, Found, VERSION, files};
use crate::replace::replace;
use crate::{Error, Language};

/// The result of [`update_sdk`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Updated {
    /// The project's language.
    pub language: Language,
    /// The version that the copy had, if it is known.
    pub previous: Option<String>,
    /// The version that it has now.
    pub version: &'static str,
    /// The number of files that were written or removed.
    pub changed: usize,
    /// The files that the user had edited, relative to the copy.
    pub edited: Vec<String>,
    /// The directory that now has those files.
    pub backup: Option<PathBuf>,
}

/// Brings the copy of the SDK in the project's `lockstep/` to the version of this program. Files that the user has
/// added stay. With `force`, files that the user has edited are saved under `.lockstep/` and replaced.
///
/// # Errors
/// The project has no copy. Or, without `force`, the copy has edits or is newer. Nothing has been changed then. After a
/// failed write, another update completes this one.
pub fn update_sdk(directory: &Path, force: bool) -> Result<Updated, Error> {
    let absolute = directory.canonicalize().map_err(Error::io("open", directory))?;
    let language = Language::detect(&absolute)?;
    let copy = directory.join(COPY);
    if !copy.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
        return Err(Error::NoSdkCopy(copy));
    }
    let Found { files: present, origin, current } = Found::read(language, &copy)?;
    if !force
        && let Some(origin) = &origin
        && origin.is_newer_than(&current)
    {
        return Err(Error::NewerSdk(origin.version.clone()));
    }

    // Sort the SDK's files into those that one of the two versions has, and those that the user has edited.
    let known = || origin.iter().chain([&current]);
    let mut intact = Vec::new();
    let mut edited = Vec::new();
    for (path, digest) in &present {
        // A link in the place of a directory counts too.
        let is_sdk = known().any(|version| version.files.keys().any(|own| Path::new(own).starts_with(path)));
        if !is_sdk {
            continue;
        }
        if known().any(|version| version.has(path, digest)) {
            intact.push(path);
        } else {
            edited.push(path.clone());
        }
    }
    if !edited.is_empty() && !force {
        return Err(Error::EditedSdk(edited));
    }

    let backup = if edited.is_empty() { None } else { Some(set_aside(directory, &edited)?) };
    // An edited file that this version has too is counted below, when it is written again.
    let mut changed = edited.iter().filter(|path| !current.files.contains_key(*path)).count();
    for path in intact.into_iter().filter(|path| !current.files.contains_key(*path)) {
        fs::remove_file(copy.join(path)).map_err(Error::io("remove", copy.join(path)))?;
        changed += 1;
    }
    // The manifest comes last, so that the files of an interrupted update do not look edited.
    for (name, content) in files(language) {
        let path = copy.join(&name);
        let is_up_to_date = fs::read(&path).is_ok_and(|old| digest(&old) == digest(&content));
        if is_up_to_date {
            continue;
        }
        create_parent(&path)?;
        replace(&path, &content).map_err(Error::io("write", &path))?;
        if name != manifest::FILE {
            changed += 1;
        }
    }
    let previous = origin.map(|origin| origin.version);
    Ok(Updated { language, previous, version: VERSION, changed, edited, backup })
}

/// Moves files of the copy into a new directory, which the compilers and Git ignore.
fn set_aside(project: &Path, paths: &[String]) -> Result<PathBuf, Error> {
    let mut names = (1..).map(|number| project.join(format!(".lockstep/sdk-edits.{number}")));
    let backup = names.find(|path| path.symlink_metadata().is_err()).expect("the numbers do not end");
    for path in paths {
        let from = project.join(COPY).join(path);
        let to = backup.join(path);
        create_parent(&to)?;
        // The two directories may be on different file systems.
        let moved = fs::rename(&from, &to).or_else(|_| fs::copy(&from, &to).and_then(|_| fs::remove_file(&from)));
        moved.map_err(Error::io("move", &from))?;
    }
    Ok(backup)
}

fn create_parent(path: &Path) -> Result<(), Error> {
    let Some(parent) = path.parent() else { return Ok(()) };
    fs::create_dir_all(parent).map_err(Error::io("create", parent))
}
