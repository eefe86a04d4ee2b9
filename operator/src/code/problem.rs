//! The reasons why code does not become active.

use serde::{Deserialize, Serialize};

/// The bytes of foreign text that a message may quote. An event's whole note is limited to 1 KiB.
const QUOTED_BYTES_MAX: usize = 500;

/// A failed attempt to fetch, upload or activate code. The active code is not affected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The kind of problem.
    pub cause: Cause,
    /// One line that names the cause and the remedy.
    pub message: String,
}

/// The kind of a [`Problem`]. `docs/reference/resource.md` describes each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    ConfigMapMissing,
    ConfigMapKeyMissing,
    PullSecretInvalid,
    SourceUnreadable,
    RegistryUnreachable,
    RegistryDenied,
    ArtifactMissing,
    ArtifactInvalid,
    HashMismatch,
    CodeTooLarge,
    CodeInvalid,
    CompilationFailed,
    MigrationFailed,
    Interrupted,
}

impl Cause {
    /// Returns the reason for conditions and events.
    pub fn reason(self) -> &'static str {
        match self {
            Cause::ConfigMapMissing => "ConfigMapMissing",
            Cause::ConfigMapKeyMissing => "ConfigMapKeyMissing",
            Cause::PullSecretInvalid => "PullSecretInvalid",
            Cause::SourceUnreadable => "SourceUnreadable",
            Cause::RegistryUnreachable => "RegistryUnreachable",
            Cause::RegistryDenied => "RegistryDenied",
            Cause::ArtifactMissing => "ArtifactMissing",
            Cause::ArtifactInvalid => "ArtifactInvalid",
            Cause::HashMismatch => "HashMismatch",
            Cause::CodeTooLarge => "CodeTooLarge",
            Cause::CodeInvalid => "CodeInvalid",
            Cause::CompilationFailed => "CompilationFailed",
            Cause::MigrationFailed => "MigrationFailed",
            Cause::Interrupted => "ActivationInterrupted",
        }
    }

    /// Returns a problem of this kind.
    pub fn because(self, message: impl Into<String>) -> Problem {
        Problem { cause: self, message: message.into() }
    }
}

/// Makes text from a guest, a registry or a replica safe for a message: one short line without control characters.
pub fn quote(text: impl ToString) -> String {
    let mut line = String::new();
    for character in text.to_string().chars() {
        if line.len() >= QUOTED_BYTES_MAX {
            line.push('…');
            break;
        }
        match character {
            '"' | '\'' | '\\' => line.push(character),
            _ => line.extend(character.escape_debug()),
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_text_is_one_short_line() {
        assert_eq!(quote("café \"a\"\n\u{1b}[2J\u{202e}"), r#"café "a"\n\u{1b}[2J\u{202e}"#);
        for filler in ["x", "語", "\u{1b}"] {
            let line = quote(filler.repeat(10_000));
            assert!(line.len() < QUOTED_BYTES_MAX + 16 && line.ends_with('…'), "{line}");
        }
    }
}
