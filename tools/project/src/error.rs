//! The ways in which creating, updating or building a project can fail.

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

use thiserror::Error;

/// The reason why a project could not be created, updated or built. The message includes the cause.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum Error {
    /// The name is not a valid name of a service.
    #[error(
        "invalid name {0:?}: use at most 50 lower-case letters, digits and '-', start with a letter, and end with a \
         letter or digit"
    )]
    InvalidName(String),
    /// The text does not name a language.
    #[error("unknown language {0:?}; the languages are rust, go, typescript and python")]
    UnknownLanguage(String),
    /// The text does not name an example.
    #[error("unknown example {0:?}; the examples are bank and orders")]
    UnknownExample(String),
    /// The new project would overwrite a file.
    #[error("{0:?} already exists; choose another name or an empty directory")]
    Exists(PathBuf),
    /// The directory has none of the files that identify a language.
    #[error(
        "{0:?} is not a state machine project: it has no Cargo.toml, go.mod, machine.ts or machine.py; create one with \
         `lockstep machine new`"
    )]
    NotAProject(PathBuf),
    /// The directory has the files of two languages.
    #[error("cannot detect the project's language: it has both {0} and {1}")]
    AmbiguousLanguage(&'static str, &'static str),
    /// The project links to its SDK, or has it as a package.
    #[error("{0:?} is not a directory with a copy of the SDK; update the SDK where the project takes it from")]
    NoSdkCopy(PathBuf),
    /// An update would overwrite these files of the SDK's copy.
    #[error(
        "nothing was changed, because these files in lockstep/ have been edited: {}; --force replaces them, and saves \
         yours under .lockstep/",
        .0.join(", ")
    )]
    EditedSdk(Vec<String>),
    /// An update would go back from this version.
    #[error(
        "nothing was changed, because the SDK in lockstep/ is version {0}, which is newer than this program; upgrade \
         the program, or go back with --force"
    )]
    NewerSdk(String),
    /// A part of the toolchain is not installed.
    #[error("{what} is not installed; {remedy}")]
    MissingToolchain {
        /// The missing part.
        what: &'static str,
        /// The way to install it.
        remedy: &'static str,
    },
    /// A program of the toolchain failed, and has printed the reason.
    #[error("{step} failed ({status})")]
    Tool {
        /// The purpose of the program.
        step: &'static str,
        /// Its exit status.
        status: ExitStatus,
    },
    /// The toolchain's output is not a valid state machine.
    #[error("the program is not a valid state machine: {0}")]
    InvalidMachine(String),
    /// The resource file cannot be used.
    #[error("{path:?}: {problem}")]
    Resource {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        problem: String,
    },
    /// A file operation failed.
    #[error("cannot {action} {path:?}: {error}")]
    Io {
        /// The operation.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
}

impl Error {
    /// Returns a function for `map_err`.
    pub(crate) fn io(action: &'static str, path: impl AsRef<Path>) -> impl FnOnce(io::Error) -> Error {
        move |error| Error::Io { action, path: path.as_ref().to_owned(), error }
    }

    /// Includes the chain of causes, which the WebAssembly libraries print in the alternate format.
    pub(crate) fn invalid_machine(error: impl std::fmt::Display) -> Error {
        Error::InvalidMachine(format!("{error:#}"))
    }

    /// The code that runs at build time has failed.
    #[cfg(feature = "build")]
    pub(crate) fn initialization(cause: impl std::fmt::Display) -> Error {
        Error::InvalidMachine(format!("its initialization failed: {cause}").trim_end().to_owned())
    }
}
