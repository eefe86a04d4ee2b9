//! Checks the size and the hash of a code file, and compresses it for the upload.
//!
//! Only the compressed form is ever held in memory. Whether the file is a valid component is checked later.

use std::io::{Read, Write};
use std::ops::Range;

use flate2::Compression;
use flate2::read::MultiGzDecoder;
use flate2::write::GzEncoder;
use lockstep_types::CodeId;
use lockstep_types::limits::{CODE_BYTES_MAX, PACKED_CODE_BYTES_MAX};
use sha2::{Digest, Sha256};

use super::problem::{Cause, Problem, quote};

/// The first byte of a gzip stream. A WebAssembly file starts with zero.
const GZIP: u8 = 0x1f;
/// The position of the word `ustar` in a tar archive.
const TAR_MARK: Range<usize> = 257..262;
/// The space for the part that makes a file too large.
const PART_BYTES: usize = 1 << 20;

/// Receives a raw or compressed file in parts.
pub struct Packer {
    /// The name of the source, for messages.
    source: String,
    /// `None` until the first byte has shown the file's form.
    packed: Option<Packed>,
    hasher: Sha256,
    /// The number of uncompressed bytes that were hashed.
    size: usize,
    /// The first of those bytes, up to the end of [`TAR_MARK`].
    head: Vec<u8>,
}

enum Packed {
    AsReceived(Vec<u8>),
    Compressing(Box<GzEncoder<Vec<u8>>>),
}

impl Packer {
    /// Creates a packer for the file at `source`.
    pub fn new(source: String) -> Self {
        Packer { source, packed: None, hasher: Sha256::new(), size: 0, head: Vec::new() }
    }

    /// Appends a part of the file. Fails as soon as the file is too large.
    pub fn push(&mut self, part: &[u8]) -> Result<(), Problem> {
        let Some(first) = part.first() else { return Ok(()) };
        // A buffer that grows needs three times its content while it is copied. Unused capacity takes no memory.
        let buffer = || Vec::with_capacity(PACKED_CODE_BYTES_MAX + PART_BYTES);
        let packed = self.packed.get_or_insert_with(|| match *first {
            GZIP => Packed::AsReceived(buffer()),
            _ => Packed::Compressing(Box::new(GzEncoder::new(buffer(), Compression::default()))),
        });
        let size = match packed {
            Packed::AsReceived(bytes) => {
                bytes.extend_from_slice(part);
                bytes.len()
            }
            Packed::Compressing(encoder) => {
                encoder.write_all(part).expect("writing to a vector cannot fail");
                let size = encoder.get_ref().len();
                self.hash(part)?;
                size
            }
        };
        self.check_packed(size)
    }

    /// Returns the file in gzip form, if its uncompressed form has the hash `expected`.
    pub fn finish(mut self, expected: CodeId) -> Result<Vec<u8>, Problem> {
        let packed = match self.packed.take() {
            None => return Err(Cause::CodeInvalid.because(format!("{} is empty", self.source))),
            Some(Packed::Compressing(encoder)) => encoder.finish().expect("writing to a vector cannot fail"),
            Some(Packed::AsReceived(bytes)) => {
                self.hash_compressed(&bytes)?;
                bytes
            }
        };
        self.check_packed(packed.len())?;
        let found = CodeId(self.hasher.finalize().into());
        if found != expected {
            return Err(Cause::HashMismatch.because(format!(
                "the code in {} has SHA-256 {found}, but spec.stateMachine.wasm.sha256 is {expected}; correct one of them",
                self.source
            )));
        }
        Ok(packed)
    }

    fn hash_compressed(&mut self, bytes: &[u8]) -> Result<(), Problem> {
        let mut decoder = MultiGzDecoder::new(bytes);
        let mut buffer = vec![0; 64 << 10];
        loop {
            match decoder.read(&mut buffer) {
                Ok(0) => return Ok(()),
                Ok(count) => self.hash(&buffer[..count])?,
                Err(error) => {
                    let message = format!("{} is not a valid gzip file: {}", self.source, quote(error));
                    return Err(Cause::CodeInvalid.because(message));
                }
            }
        }
    }

    /// Counts and hashes uncompressed bytes. Fails for a tar archive, and for a file that is too large.
    fn hash(&mut self, raw: &[u8]) -> Result<(), Problem> {
        let missing = TAR_MARK.end - self.head.len();
        self.head.extend(raw.iter().take(missing));
        // A media type proves nothing, because ORAS labels every file as a tar archive by default.
        if self.head.get(TAR_MARK) == Some(b"ustar") && !self.head.starts_with(b"\0asm") {
            return Err(Cause::ArtifactInvalid.because(format!(
                "the file in {} is a tar archive, like the layers of a container image; supply the WebAssembly file \
                 itself, to a registry with oras push REFERENCE FILE:application/wasm",
                self.source
            )));
        }
        self.size += raw.len();
        if self.size > CODE_BYTES_MAX {
            return Err(too_large(&self.source));
        }
        self.hasher.update(raw);
        Ok(())
    }

    fn check_packed(&self, size: usize) -> Result<(), Problem> {
        if size > PACKED_CODE_BYTES_MAX { Err(too_large(&self.source)) } else { Ok(()) }
    }
}

/// Returns the problem of a file that exceeds a size limit.
pub fn too_large(source: &str) -> Problem {
    let raw = CODE_BYTES_MAX >> 20;
    let packed = PACKED_CODE_BYTES_MAX >> 20;
    Cause::CodeTooLarge
        .because(format!("the code in {source} exceeds the limit of {raw} MiB, or {packed} MiB compressed"))
}

#[cfg(test)]
pub mod tests {
    use super::*;

    pub const FILE: &[u8] = b"\0asm\x0d\0\x01\0";

    pub fn id(file: &[u8]) -> CodeId {
        CodeId(Sha256::digest(file).into())
    }

    pub fn gzip(file: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(file).unwrap();
        encoder.finish().unwrap()
    }

    pub fn gunzip(packed: &[u8]) -> Vec<u8> {
        let mut file = Vec::new();
        MultiGzDecoder::new(packed).read_to_end(&mut file).unwrap();
        file
    }

    fn pack<'a>(parts: impl IntoIterator<Item = &'a [u8]>, expected: CodeId) -> Result<Vec<u8>, Problem> {
        let mut packer = Packer::new("the source".into());
        parts.into_iter().try_for_each(|part| packer.push(part))?;
        packer.finish(expected)
    }

    #[test]
    fn raw_and_compressed_files_have_the_same_hash_in_any_parts() {
        for file in [FILE.to_vec(), gzip(FILE), [gzip(&FILE[..3]), gzip(&FILE[3..])].concat()] {
            let parts = [&[][..]].into_iter().chain(file.chunks(1));
            assert_eq!(gunzip(&pack(parts, id(FILE)).unwrap()), FILE);
        }
    }

    #[test]
    fn mismatch_names_both_hashes() {
        let Problem { cause, message } = pack([FILE], id(b"other")).unwrap_err();
        assert_eq!(cause, Cause::HashMismatch);
        assert!(message.contains(&id(FILE).to_string()) && message.contains(&id(b"other").to_string()), "{message}");
    }

    #[test]
    fn empty_or_truncated_file_is_invalid() {
        let packed = gzip(FILE);
        for file in [&[], &packed[..1], &packed[..packed.len() - 1]] {
            assert_eq!(pack([file], id(FILE)).unwrap_err().cause, Cause::CodeInvalid);
        }
    }

    #[test]
    fn decompression_stops_at_the_limit() {
        let bomb = gzip(&vec![0; 1 << 20]).repeat(1024);
        assert_eq!(pack([&bomb[..]], id(FILE)).unwrap_err().cause, Cause::CodeTooLarge);
    }

    #[test]
    fn endless_compressed_file_stops_at_the_limit() {
        let part = vec![GZIP; 1 << 20];
        assert_eq!(pack(std::iter::repeat(&part[..]), id(FILE)).unwrap_err().cause, Cause::CodeTooLarge);
    }
}
