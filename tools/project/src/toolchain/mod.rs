//! Runs each language's toolchain, and installs the tools that come from npm and PyPI.

mod go;
mod python;
mod rust;
mod typescript;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs, io};

use sha2::{Digest, Sha256};

use crate::{Error, Language};

/// Returns the component of the project at this absolute path.
pub fn compile(language: Language, project: &Path) -> Result<Vec<u8>, Error> {
    let scratch = tempfile::tempdir().map_err(Error::io("create a directory in", env::temp_dir()))?;
    let scratch = &std::path::absolute(&scratch).map_err(Error::io("open", &scratch))?;
    match language {
        Language::Rust => rust::compile(project),
        Language::Go => go::compile(project, scratch),
        Language::TypeScript => typescript::compile(project, scratch),
        Language::Python => python::compile(project, scratch),
    }
}

/// Something that the user installs.
#[derive(Clone, Copy)]
struct Requirement {
    what: &'static str,
    remedy: &'static str,
}

impl Requirement {
    fn missing(self) -> Error {
        Error::MissingToolchain { what: self.what, remedy: self.remedy }
    }

    /// Runs a program that this requirement provides, and returns its standard output.
    fn output(self, step: &'static str, command: &mut Command) -> Result<String, Error> {
        match command.stdin(Stdio::null()).stderr(Stdio::inherit()).output() {
            Ok(output) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            Ok(output) => Err(Error::Tool { step, status: output.status }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(self.missing()),
            Err(error) => Err(Error::io("run", command.get_program())(error)),
        }
    }

    /// Runs a program, and keeps its messages out of the caller's standard output.
    fn run(self, step: &'static str, command: &mut Command) -> Result<(), Error> {
        self.output(step, command.stdout(io::stderr())).map(drop)
    }
}

/// Returns the cache's directory of this name. If it is missing, `install` fills a new one. An interrupted or
/// concurrent installation does no harm, because the directory gets its name last.
fn cached(name: &str, install: impl FnOnce(&Path) -> Result<(), Error>) -> Result<PathBuf, Error> {
    let configured = env::var_os("XDG_CACHE_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    let Some(cache) = configured.or_else(|| Some(env::home_dir()?.join(".cache"))) else {
        return Err(Error::io("find", "~/.cache")(io::Error::other("set HOME or XDG_CACHE_HOME")));
    };
    let cache = cache.join("lockstep");
    let directory = cache.join(name);
    if !directory.is_dir() {
        eprintln!("installing {name} in {}", cache.display());
        let partial = fs::create_dir_all(&cache).and_then(|()| tempfile::tempdir_in(&cache));
        let partial = partial.map_err(Error::io("create a directory in", &cache))?;
        install(partial.path())?;
        // A concurrent installation may have taken the name, and its directory is as good.
        if let Err(error) = fs::rename(&partial, &directory)
            && !directory.is_dir()
        {
            return Err(Error::io("create", &directory)(error));
        }
    }
    Ok(directory)
}

/// Returns the cache's directory for the base of an interpreter, which depends on these inputs. See
/// [`crate::pack::interpreter`].
fn cached_base(name: &str, inputs: &[&str], build: impl FnOnce(&Path) -> Result<(), Error>) -> Result<PathBuf, Error> {
    let digest = sha256(inputs.join("\0").as_bytes());
    cached(&format!("{name}-{}", &digest[..12]), build)
}

/// Returns a digest in hexadecimal.
fn sha256(content: &[u8]) -> String {
    Sha256::digest(content).iter().map(|byte| format!("{byte:02x}")).collect()
}

fn read(path: &Path) -> Result<Vec<u8>, Error> {
    fs::read(path).map_err(Error::io("read", path))
}

fn write(directory: &Path, name: &str, content: &str) -> Result<PathBuf, Error> {
    let path = directory.join(name);
    fs::write(&path, content).map_err(Error::io("write", &path))?;
    Ok(path)
}
