//! Reads the files that a user names, or standard input for `-`, up to a size limit.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The size limit of a resource file or a token file.
const TEXT_BYTES_MAX: usize = 16 << 20;

/// Returns `true` if `path` stands for standard input.
pub fn is_standard_input(path: &Path) -> bool {
    path.as_os_str() == "-"
}

/// Returns the name of a file for messages.
pub fn name(path: &Path) -> String {
    if is_standard_input(path) { "standard input".to_owned() } else { path.display().to_string() }
}

/// Reads a file unchanged.
///
/// # Errors
/// Fails if the file is unreadable. If it has more than `limit` bytes, the error is of the kind `FileTooLarge`.
pub fn bytes(path: &Path, limit: usize) -> io::Result<Vec<u8>> {
    if is_standard_input(path) {
        return read(io::stdin().lock(), limit);
    }
    let file = File::open(path)?;
    let size = file.metadata()?.len();
    if size > limit as u64 {
        return Err(too_large(format!("it has {size} bytes, but the limit is {limit}")));
    }
    read(file, limit)
}

/// Reads a text file. As for kubectl, it is UTF-8 unless a byte order mark says that it is UTF-16.
///
/// # Errors
/// Fails if the file is unreadable or too large.
pub fn text(path: &Path) -> io::Result<String> {
    let bytes = bytes(path, TEXT_BYTES_MAX)?;
    let (text, _encoding, _had_errors) = encoding_rs::UTF_8.decode(&bytes);
    Ok(text.into_owned())
}

/// Reads a stream. It may be endless, so the error for an oversized one cannot state its size.
fn read(reader: impl Read, limit: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    // One byte more than the limit is enough to tell that the stream exceeds it.
    let size = reader.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    if size > limit {
        return Err(too_large(format!("it is larger than the limit of {limit} bytes")));
    }
    Ok(bytes)
}

fn too_large(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::FileTooLarge, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(content: &[u8]) -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, content).expect("written");
        file
    }

    #[test]
    fn oversized_input_is_rejected_without_a_false_size() {
        let message = |result: io::Result<Vec<u8>>| result.expect_err("too large").to_string();
        assert_eq!(bytes(file(b"abc").path(), 3).expect("it fits"), b"abc");
        assert_eq!(message(bytes(file(b"abcdefg").path(), 3)), "it has 7 bytes, but the limit is 3");
        assert_eq!(message(read(io::repeat(b'x'), 3)), "it is larger than the limit of 3 bytes");
    }

    #[test]
    fn byte_order_mark_selects_the_encoding() {
        for content in [&b"\xc3\xa9"[..], b"\xef\xbb\xbf\xc3\xa9", b"\xff\xfe\xe9\0", b"\xfe\xff\0\xe9"] {
            assert_eq!(text(file(content).path()).expect("text"), "é");
        }
    }
}
