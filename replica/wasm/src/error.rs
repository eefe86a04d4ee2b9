//! The reasons why a file cannot be a state machine.

use lockstep_types::CodeId;
use lockstep_types::limits::{CODE_BYTES_MAX, PACKED_CODE_BYTES_MAX};
use thiserror::Error;

use crate::log::Escaped;
use crate::world::VERSION;

/// The reason why a file cannot be a state machine. The message is one line, and names from the file are escaped.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum CodeError {
    /// The file has no content.
    #[error("the file is empty, not a WebAssembly component")]
    Empty,
    /// The file is text, such as source code.
    #[error("the file is text, not a WebAssembly component; use the .wasm file that `lockstep machine build` writes")]
    Text,
    /// The file has some other format.
    #[error("the file is not a WebAssembly component; use the .wasm file that `lockstep machine build` writes")]
    NotWebAssembly,
    /// The file is WebAssembly, but not a component.
    #[error("the file is a core WebAssembly module, not a component; build it with `lockstep machine build`")]
    CoreModule,
    /// The uncompressed file is too large.
    #[error("the code is larger than the limit of {} MiB", CODE_BYTES_MAX >> 20)]
    TooLarge,
    /// The compressed file is too large.
    #[error("the code is larger than the limit of {} MiB after gzip compression", PACKED_CODE_BYTES_MAX >> 20)]
    PackedTooLarge,
    /// The file cannot be decompressed.
    #[error("the gzip stream is corrupt or truncated: {0}")]
    CorruptGzip(String),
    /// The code is not the code that was asked for.
    #[error("the code has the SHA-256 {actual}, not {expected}")]
    WrongHash {
        /// The declared hash.
        expected: CodeId,
        /// The hash of the uncompressed file.
        actual: CodeId,
    },
    /// The component is malformed, or uses a feature that Lockstep does not allow.
    #[error("the component is invalid or uses a WebAssembly feature that Lockstep does not allow: {0}")]
    Invalid(String),
    /// The component was built for another version of the world.
    #[error(
        "the component was built for version {0} of the world lockstep:machine; this release supports 0.1.0 to {VERSION}"
    )]
    WrongWorldVersion(String),
    /// The component imports something that the host does not provide.
    #[error("the component imports {0}, but may import only lockstep:machine/host@{VERSION}{hint}", hint = hint(.0))]
    ForbiddenImport(String),
    /// The component lacks a function of the world.
    #[error("the component does not export the function {0}; it must implement the world lockstep:machine@{VERSION}")]
    MissingExport(&'static str),
    /// An import or export has another type than in the world.
    #[error("the component's {name} is {found}, but the world lockstep:machine@{VERSION} requires {expected}")]
    WrongType {
        /// The name of the function.
        name: &'static str,
        /// The type in the component.
        found: String,
        /// The type in the world.
        expected: String,
    },
    /// The component exceeds a limit on its structure.
    #[error("the component exceeds the limit of {limit} {what}")]
    TooMany {
        /// The things that were counted.
        what: &'static str,
        /// The highest valid count.
        limit: u64,
    },
    /// The component is valid, but Lockstep cannot bound its work.
    #[error("Lockstep cannot meter the component: {0}")]
    Unmeterable(String),
}

fn hint(import: &str) -> &'static str {
    match import.starts_with("wasi") {
        true => "; WASI is not deterministic, so build with `lockstep machine build`, which replaces it",
        false => "",
    }
}

/// Returns text from a user's file in a form that is safe in a message.
pub(crate) fn printable(text: &str) -> String {
    Escaped { bytes: text.as_bytes(), limit: 400 }.to_string()
}

impl From<wasmparser::BinaryReaderError> for CodeError {
    fn from(error: wasmparser::BinaryReaderError) -> Self {
        CodeError::Invalid(printable(&error.to_string()))
    }
}

impl From<wasm_encoder::reencode::Error> for CodeError {
    fn from(error: wasm_encoder::reencode::Error) -> Self {
        CodeError::Unmeterable(printable(&error.to_string()))
    }
}
