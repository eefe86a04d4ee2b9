//! The ways in which a request to a state machine can fail.

use core::fmt;

use bytes::Bytes;

use crate::codec::{ByteString, DecodeError, Reader, Writer};

/// A request that failed and changed nothing. Every replica computes the same failure.
///
/// A failure is part of the execution digest. The detail must therefore come from the state machine, and never from a
/// message that a later release could reword.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Failure {
    /// The kind of failure.
    pub code: FailureCode,
    /// The machine's error for [`FailureCode::Rejected`], or its panic message for [`FailureCode::Trapped`]. For
    /// [`FailureCode::PermissionDenied`], it is the explanation. Otherwise empty.
    pub detail: Bytes,
}

/// Defines [`FailureCode`] from a table of tags, names and descriptions.
macro_rules! failure_codes {
    ($($variant:ident = $tag:literal, $name:literal, $text:literal;)*) => {
        /// The kind of a [`Failure`].
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum FailureCode {
            $(#[doc = concat!("`", $name, "`: ", $text, ".")] $variant = $tag,)*
        }

        impl FailureCode {
            /// All codes.
            pub const ALL: &[FailureCode] = &[$(FailureCode::$variant),*];

            /// Returns the stable name that APIs and metrics use.
            pub fn name(self) -> &'static str {
                match self {
                    $(FailureCode::$variant => $name,)*
                }
            }

            /// Returns an explanation for people.
            pub fn description(self) -> &'static str {
                match self {
                    $(FailureCode::$variant => $text,)*
                }
            }
        }
    };
}

failure_codes! {
    Rejected = 1, "rejected", "the state machine rejected the request";
    Trapped = 2, "trapped", "the state machine panicked or trapped";
    OutOfSteps = 3, "out_of_steps", "the state machine exceeded its limit of steps for one call";
    OutOfMemory = 4, "out_of_memory", "the state machine exceeded its memory limit";
    StackOverflow = 5, "stack_overflow", "the state machine exceeded its call depth limit";
    KeyTooLarge = 6, "key_too_large", "the state machine wrote a key above 4 KiB or a timer name above 1 KiB";
    ValueTooLarge = 7, "value_too_large", "the state machine wrote a value above 1,028 KiB";
    ReplyTooLarge = 8, "reply_too_large", "the state machine returned a reply above 1,056 KiB";
    WritesTooLarge = 9, "writes_too_large", "the state machine wrote more than 4 MiB in one call (64 MiB in a migration)";
    InvalidEvent = 10, "invalid_event",
        "the state machine emitted an event above 256 KiB, or its topic is not 1 to 128 visible ASCII characters";
    TooManyTimers = 11, "too_many_timers", "the state machine exceeded its limit of 262,144 timers";
    ReadOnly = 12, "read_only", "the state machine tried to change its state in a query";
    NoCode = 13, "no_code",
        "the state machine's code is missing or not active yet; upload it, or wait for its activation";
    Busy = 14, "busy", "a block or the table of idempotency keys is full, so this attempt was not executed; try again";
    KeyReused = 15, "key_reused", "the idempotency key was already used for a different request";
    Conflict = 16, "conflict", "another upload or activation of code interfered; start again";
    Unsupported = 17, "unsupported", "this service runs a built-in state machine, whose code cannot be replaced";
    QuotaExceeded = 18, "quota_exceeded",
        "the write would take the state above its quota; delete data, or raise the quota (see `lockstep quota`)";
    DiskFull = 19, "disk_full",
        "a replica is low on disk space, so the service accepts only deletes; delete data, or grow the volumes";
    NotAuthorized = 20, "not_authorized", "the key that signed the request is not authorized for it";
    Superseded = 21, "superseded", "the service has executed this admin request or a later one; sign the request again";
    ChangeRefused = 22, "change_refused", "the membership change does not apply to the current members";
    TooManyKeys = 23, "too_many_keys", "the service has 1,024 client keys; revoke one first";
    PermissionDenied = 24, "permission_denied", "permission denied";
}

impl FailureCode {
    /// Returns the code with this [`name`](Self::name).
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.name() == name)
    }
}

impl Failure {
    /// Returns the failure for an error that the state machine reports itself.
    pub fn rejected(detail: impl Into<Bytes>) -> Self {
        Failure { code: FailureCode::Rejected, detail: detail.into() }
    }

    /// Appends the canonical encoding.
    pub fn write<'a>(&self, out: &'a mut Writer) -> &'a mut Writer {
        out.u8(self.code as u8).bytes(&self.detail)
    }

    /// Reads the canonical encoding without copying the detail.
    ///
    /// # Errors
    /// The input is truncated or has an unknown code.
    pub fn read(reader: &mut Reader<impl ByteString>) -> Result<Self, DecodeError> {
        let tag = reader.u8("failure code")?;
        let code = FailureCode::ALL.iter().copied().find(|code| *code as u8 == tag);
        let code = code.ok_or(DecodeError::UnknownTag { what: "failure code", tag })?;
        let mut detail = reader.bytes("failure detail")?;
        Ok(Failure { code, detail: detail.copy_to_bytes(detail.len()) })
    }
}

impl From<FailureCode> for Failure {
    fn from(code: FailureCode) -> Self {
        Failure { code, detail: Bytes::new() }
    }
}

/// The number of bytes of a detail that [`Failure`] displays.
const DISPLAYED_BYTES: usize = 1024;

/// Displays one line. The detail is shortened, and its control characters are escaped.
impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.code.description())?;
        if self.detail.is_empty() {
            return Ok(());
        }
        f.write_str(": ")?;
        let shown = &self.detail[..self.detail.len().min(DISPLAYED_BYTES)];
        for chunk in shown.utf8_chunks() {
            for character in chunk.valid().chars() {
                match character.is_control() {
                    true => write!(f, "{}", character.escape_default())?,
                    false => write!(f, "{character}")?,
                }
            }
            write!(f, "{}", chunk.invalid().escape_ascii())?;
        }
        f.write_str(if shown.len() < self.detail.len() { "…" } else { "" })
    }
}

impl core::error::Error for Failure {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_survives_encoding_and_naming() {
        for &code in FailureCode::ALL {
            let failure = Failure { code, detail: Bytes::from_static(b"detail") };
            let mut out = Writer::default();
            failure.write(&mut out);
            assert_eq!(Failure::read(&mut Reader::new(Bytes::from(out.finish()))), Ok(failure));
            assert_eq!(FailureCode::from_name(code.name()), Some(code));
        }
    }

    #[test]
    fn display_is_one_short_line() {
        let text = Failure::rejected(&b"caf\xc3\xa9\n\x1b[2J\xff"[..]).to_string();
        assert_eq!(text, r"the state machine rejected the request: café\n\u{1b}[2J\xff");
        assert!(Failure::rejected(vec![b'x'; 1 << 20]).to_string().len() < 1100);
    }
}
