//! Finds a project's SDK, and compares it with the one that this program has.
//!
//! A new project has a copy in `lockstep/`, so that it builds without a package registry. A TypeScript or Python
//! project may have the SDK's package in its place.

mod manifest;
mod update;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use self::manifest::{Manifest, digest};
pub use self::update::{Updated, update_sdk};
use crate::{Error, Language, template};

/// The version of the SDKs in this program.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The directory of a project's copy.
pub const COPY: &str = "lockstep";
/// What tools leave in a copy.
const GENERATED: [&str; 3] = ["__pycache__", "node_modules", "target"];

/// Returns the relative paths and the content of a copy's files, with the manifest last.
pub fn files(language: Language) -> Vec<(String, Vec<u8>)> {
    let mut files = template::sdk(language);
    files.push((manifest::FILE.to_owned(), Manifest::of(VERSION, &files).to_string().into()));
    files
}

/// Returns the directory of the SDK, relative to the project. It may not exist.
pub fn locate(language: Language, project: &Path) -> PathBuf {
    let packages = match language {
        Language::TypeScript => vec!["node_modules/lockstep-sdk".into()],
        Language::Python => {
            let versions = fs::read_dir(project.join(".venv/lib")).into_iter().flatten().flatten();
            let package = |version| Path::new(".venv/lib").join(version).join("site-packages/lockstep");
            versions.map(|entry| package(entry.file_name())).collect()
        }
        Language::Rust | Language::Go => Vec::new(),
    };
    let mut candidates = [COPY.into()].into_iter().chain(packages);
    candidates.find(|path| project.join(path).is_dir()).unwrap_or(COPY.into())
}

/// Returns a warning if the project's SDK lacks the fixes of this program's, or is newer than this program.
pub fn warning(language: Language, project: &Path) -> Option<String> {
    let place = locate(language, project);
    let directory = project.join(&place);
    let found = Found::read(language, &directory).ok()?;
    // The examples link to the SDK's source.
    if directory.is_symlink() {
        return None;
    }
    let origin = found.origin.as_ref()?;
    if *origin == found.current {
        return None;
    }

    let shown = place.display();
    if origin.is_newer_than(&found.current) {
        let version = &origin.version;
        return Some(format!("the SDK in {shown}/ is version {version}, but this program is {VERSION}; upgrade it"));
    }
    let remedy = if place == Path::new(COPY) { "run `lockstep machine update-sdk`" } else { "install that package" };
    let age = if origin.version == VERSION { "an earlier build" } else { &format!("version {}", origin.version) };
    Some(format!("the SDK in {shown}/ is {age}, and lacks the fixes of version {VERSION}; {remedy}"))
}

/// An SDK in a project.
struct Found {
    /// The digest of each file. A symbolic link has an empty one.
    files: BTreeMap<String, String>,
    /// The version that the files come from, if it is known.
    origin: Option<Manifest>,
    /// This program's version.
    current: Manifest,
}

impl Found {
    fn read(language: Language, directory: &Path) -> Result<Self, Error> {
        let mut files = BTreeMap::new();
        read_digests(directory, "", &mut files)?;
        files.remove(manifest::FILE);
        let current = Manifest::of(VERSION, &template::sdk(language));
        let own = fs::read_to_string(directory.join(manifest::FILE)).ok().and_then(|text| Manifest::parse(&text));
        // A copy without a manifest is taken for the known version with which it shares the most files.
        let origin = own.or_else(|| {
            let matches = |known: &Manifest| files.iter().filter(|(path, digest)| known.has(path, digest)).count();
            let known = Manifest::released(language).into_iter().chain([current.clone()]);
            known.max_by_key(matches).filter(|closest| matches(closest) > 0)
        });
        Ok(Found { files, origin, current })
    }
}

fn read_digests(directory: &Path, prefix: &str, files: &mut BTreeMap<String, String>) -> Result<(), Error> {
    for entry in fs::read_dir(directory).map_err(Error::io("open", directory))? {
        let entry = entry.map_err(Error::io("read", directory))?;
        let path = entry.path();
        let name = entry.file_name().display().to_string();
        let kind = entry.file_type().map_err(Error::io("read", &path))?;
        if kind.is_file() {
            let content = fs::read(&path).map_err(Error::io("read", &path))?;
            files.insert(format!("{prefix}{name}"), digest(&content));
        } else if !kind.is_dir() {
            files.insert(format!("{prefix}{name}"), String::new());
        } else if !GENERATED.contains(&name.as_str()) {
            read_digests(&path, &format!("{prefix}{name}/"), files)?;
        }
    }
    Ok(())
}
