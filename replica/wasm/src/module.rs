//! A user's code file: decompression, size limits and the hash.

use std::borrow::Cow;
use std::io::{Read, Write};
use std::{fmt, panic, thread};

use bytes::Bytes;
use flate2::Compression;
use flate2::bufread::MultiGzDecoder;
use flate2::write::GzEncoder;
use lockstep_machine::Code;
use lockstep_types::limits::{CODE_BYTES_MAX, PACKED_CODE_BYTES_MAX};
use lockstep_types::{CodeId, CodeLimits};
use sha2::{Digest, Sha256};

use crate::error::CodeError;
use crate::meter;

const GZIP_MAGIC: &[u8] = b"\x1f\x8b";
/// The size from which the default level of compression would add seconds to each edit, to save about a tenth.
const QUICKLY_PACKED_BYTES_MIN: usize = 8 << 20;

/// A component that implements the world and that Lockstep can meter. A clone shares the bytes.
#[derive(Clone, PartialEq, Eq)]
pub struct Module {
    id: CodeId,
    packed: Bytes,
}

impl Module {
    /// Checks the content of a `.wasm` or `.wasm.gz` file. This compiles nothing, but takes a few seconds for the
    /// largest files.
    ///
    /// # Errors
    /// The file cannot be a state machine.
    pub fn from_file(file: &[u8]) -> Result<Module, CodeError> {
        let component = unpack(file)?;
        // A borrowed component is the file itself, and an owned one comes from a file that is compressed already.
        let identify = || match component {
            Cow::Borrowed(component) => Ok(Module { id: hash(component), packed: pack(component)? }),
            Cow::Owned(_) => Ok(Module { id: hash(&component), packed: Bytes::copy_from_slice(file) }),
        };
        // Both halves take about as long, and a user waits for them after each edit.
        thread::scope(|scope| {
            let other_half = thread::Builder::new().spawn_scoped(scope, identify);
            meter::check(&component)?;
            match other_half {
                Ok(thread) => thread.join().unwrap_or_else(|panic| panic::resume_unwind(panic)),
                Err(_) => identify(),
            }
        })
    }

    /// Wraps code that the compiler process has checked.
    pub(crate) fn checked(id: CodeId, packed: Bytes) -> Module {
        Module { id, packed }
    }

    /// Returns the SHA-256 of the uncompressed file.
    pub fn id(&self) -> CodeId {
        self.id
    }

    /// Returns the gzip stream that travels through the log. A file that was already compressed is unchanged.
    pub fn packed(&self) -> Bytes {
        self.packed.clone()
    }

    /// Returns the code as the executor would deliver it after an activation with these limits.
    pub fn code(&self, limits: CodeLimits) -> Code {
        Code { id: self.id, limits, chunks: vec![self.packed()] }
    }
}

impl fmt::Debug for Module {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Module").field("id", &self.id).field("packed_bytes", &self.packed.len()).finish()
    }
}

/// Unpacks code from the log, and verifies the hash that its uploader declared.
pub(crate) fn unpack_verified(expected: CodeId, packed: &[u8]) -> Result<Cow<'_, [u8]>, CodeError> {
    let component = unpack(packed)?;
    match hash(&component) {
        actual if actual == expected => Ok(component),
        actual => Err(CodeError::WrongHash { expected, actual }),
    }
}

fn unpack(file: &[u8]) -> Result<Cow<'_, [u8]>, CodeError> {
    let content = if file.starts_with(GZIP_MAGIC) { Cow::Owned(decompress(file)?) } else { Cow::Borrowed(file) };
    if content.len() > CODE_BYTES_MAX {
        return Err(CodeError::TooLarge);
    }
    check_format(&content)?;
    Ok(content)
}

/// Decompresses at most one byte more than the limit.
fn decompress(file: &[u8]) -> Result<Vec<u8>, CodeError> {
    if file.len() > PACKED_CODE_BYTES_MAX {
        return Err(CodeError::PackedTooLarge);
    }
    let mut content = Vec::new();
    let mut decoder = MultiGzDecoder::new(file).take(CODE_BYTES_MAX as u64 + 1);
    decoder.read_to_end(&mut content).map_err(|error| CodeError::CorruptGzip(error.to_string()))?;
    Ok(content)
}

fn check_format(content: &[u8]) -> Result<(), CodeError> {
    let is_text = |byte: &u8| !byte.is_ascii_control() || byte.is_ascii_whitespace();
    match content {
        [] => Err(CodeError::Empty),
        _ if wasmparser::Parser::is_core_wasm(content) => Err(CodeError::CoreModule),
        [0, b'a', b's', b'm', ..] => Ok(()),
        _ if content.iter().take(1024).all(is_text) => Err(CodeError::Text),
        _ => Err(CodeError::NotWebAssembly),
    }
}

/// Compresses a component. A large one gets the fast level, unless the result then exceeds the limit.
fn pack(component: &[u8]) -> Result<Bytes, CodeError> {
    let compress = |level| {
        let mut encoder = GzEncoder::new(Vec::new(), level);
        let packed = encoder.write_all(component).and_then(|()| encoder.finish()).expect("a Vec accepts every write");
        (packed.len() <= PACKED_CODE_BYTES_MAX).then(|| packed.into())
    };
    if component.len() >= QUICKLY_PACKED_BYTES_MIN
        && let Some(packed) = compress(Compression::fast())
    {
        return Ok(packed);
    }
    compress(Compression::default()).ok_or(CodeError::PackedTooLarge)
}

fn hash(component: &[u8]) -> CodeId {
    CodeId(Sha256::digest(component).into())
}
