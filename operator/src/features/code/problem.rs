//! The reasons why code does not become active.

use lockstep_api::reason::Reason;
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

/// The kind of a [`Problem`]. Its [`Reason`] describes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    ConfigMapMissing,
    ConfigMapKeyMissing,
    PullSecretInvalid,
    SourceUnreadable,
    RegistryUnreachable,
    RegistryDenied,
    RegistryNotAllowed,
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
    pub fn reason(self) -> Reason {
        match self {
            Cause::ConfigMapMissing => Reason::ConfigMapMissing,
            Cause::ConfigMapKeyMissing => Reason::ConfigMapKeyMissing,
            Cause::PullSecretInvalid => Reason::PullSecretInvalid,
            Cause::SourceUnreadable => Reason::SourceUnreadable,
            Cause::RegistryUnreachable => Reason::RegistryUnreachable,
            Cause::RegistryDenied => Reason::RegistryDenied,
            Cause::RegistryNotAllowed => Reason::RegistryNotAllowed,
            Cause::ArtifactMissing => Reason::ArtifactMissing,
            Cause::ArtifactInvalid => Reason::ArtifactInvalid,
            Cause::HashMismatch => Reason::HashMismatch,
            Cause::CodeTooLarge => Reason::CodeTooLarge,
            Cause::CodeInvalid => Reason::CodeInvalid,
            Cause::CompilationFailed => Reason::CompilationFailed,
            Cause::MigrationFailed => Reason::MigrationFailed,
            Cause::Interrupted => Reason::ActivationInterrupted,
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
