//! The form of keys and values in the arguments, output and messages of `lockstep kv`.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use serde_json::{Value, json};

use crate::CliError;
use crate::output::Output;
use crate::text::{self, quoted, text_or_hex};

/// The length at which a key or a value is truncated in a message.
const SHOWN_BYTES: usize = 200;

/// How a command reads and prints keys and values.
#[derive(Clone, Copy, Debug, Default)]
pub struct Format {
    pub output: Output,
    /// Set by `--hex`.
    pub hex: bool,
    /// Set if standard output is a terminal, which stored bytes must not control.
    pub terminal: bool,
}

impl Format {
    /// Returns the bytes that an argument stands for.
    pub fn decode(self, argument: impl AsRef<OsStr>) -> Result<Bytes, CliError> {
        let argument = argument.as_ref().as_bytes();
        if !self.hex {
            return Ok(Bytes::copy_from_slice(argument));
        }
        hex::decode(argument).map(Bytes::from).map_err(|_| {
            let argument = Format::default().describe(argument);
            CliError::Usage(format!("{argument} is not hexadecimal; with --hex, write two digits for each byte"))
        })
    }

    /// Returns a key or a value as part of a line of output.
    pub fn cell(self, bytes: &[u8]) -> Cow<'_, [u8]> {
        self.printed(bytes, |bytes| text::one_line(bytes))
    }

    /// Returns a value that is the whole output, and may therefore span lines on a terminal.
    pub fn block(self, bytes: &[u8]) -> Cow<'_, [u8]> {
        self.printed(bytes, text::lines)
    }

    fn printed(self, bytes: &[u8], escape: fn(&[u8]) -> String) -> Cow<'_, [u8]> {
        match (self.hex, self.terminal) {
            (true, _) => hex::encode(bytes).into_bytes().into(),
            (false, true) => escape(bytes).into_bytes().into(),
            (false, false) => bytes.into(),
        }
    }

    /// Returns a key or a value as a field of the structured output.
    pub fn field(self, name: &str, bytes: &[u8]) -> (String, Value) {
        if self.hex { (format!("{name}Hex"), json!(hex::encode(bytes))) } else { text_or_hex(name, bytes) }
    }

    /// Returns a key or a value for a message. A long one is truncated, and its size is added.
    pub fn describe(self, bytes: &[u8]) -> String {
        let text = if self.hex { None } else { std::str::from_utf8(bytes).ok() };
        let end = match text {
            Some(text) => text.floor_char_boundary(SHOWN_BYTES),
            None => bytes.len().min(SHOWN_BYTES),
        };
        let shown = match text {
            Some(text) => format!("{:?}", &text[..end]),
            None if self.hex => hex::encode(&bytes[..end]),
            None => format!("\"{}\"", bytes[..end].escape_ascii()),
        };
        if end < bytes.len() { format!("{shown}... ({} bytes)", bytes.len()) } else { shown }
    }

    /// Returns a key as a word that a user can paste into a shell, or `None` if that takes `--hex`.
    pub fn word(self, key: &[u8]) -> Option<String> {
        let text = std::str::from_utf8(key).ok()?;
        if self.hex || text.contains(char::is_control) { None } else { Some(quoted(text)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: Format = Format { output: Output::Table, hex: false, terminal: false };

    #[test]
    fn only_a_terminal_gets_escaped_output() {
        let (value, terminal) = (b"a\n\x1b[2J\xff", Format { terminal: true, ..TEXT });
        assert_eq!((&*TEXT.cell(value), &*TEXT.block(value)), (&value[..], &value[..]));
        assert_eq!(&*terminal.cell(value), br"a\n\u{1b}[2J\xff");
        assert_eq!(&*terminal.block(value), b"a\n\\u{1b}[2J\\xff");
    }

    #[test]
    fn message_truncates_a_long_value_and_states_its_size() {
        assert_eq!(TEXT.describe(b"blue"), "\"blue\"");
        assert_eq!(TEXT.describe(b"id\xff"), r#""id\xff""#);
        assert_eq!(TEXT.describe("€".repeat(1000).as_bytes()), format!("\"{}\"... (3000 bytes)", "€".repeat(66)));
    }
}
