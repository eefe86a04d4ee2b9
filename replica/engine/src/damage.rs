//! Reports of damaged files.
//!
//! Every damaged file is reported to the host, even if it is repaired at once, because a disk that has corrupted one
//! block is likely to corrupt more (Bairavasundaram et al., "An Analysis of Data Corruption in the Storage Stack",
//! 2008). The owner of each file detects and repairs the damage.
//!
//! Some damage is never served, but is not reported either. That holds for unneeded data, such as spare segments and
//! abandoned chunks, and for data that is overwritten before the scrub reads it. It holds for damage that resembles a
//! crash: in parts of the last three sync markers, or the loss of a temporary repair file. It also holds for the
//! metadata of a log that is already being recovered, and for a repair at a startup that then fails or falls back to an
//! older snapshot. Damage to the last batch is reported as a torn write if a power cut has lost its sync marker.

use std::{fmt, io};

/// The file name that stands for the log if it is not known which segments are missing.
pub const LOG: &str = "wal-*.log";

/// A file that is missing, unreadable or corrupt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The file's name in the data directory, or [`LOG`].
    pub file: String,
    /// A description of the damage.
    pub why: String,
}

impl Damage {
    pub(crate) fn new(file: impl Into<String>, why: impl fmt::Display) -> Self {
        Damage { file: file.into(), why: why.to_string() }
    }

    pub(crate) fn missing(file: impl Into<String>) -> Self {
        Damage::new(file, "it is missing")
    }

    /// The damage that a failed read indicates.
    pub(crate) fn unreadable(file: &str, error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::NotFound => Damage::missing(file),
            _ => Damage::new(file, format_args!("it cannot be read: {error}")),
        }
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "damaged file {}: {}", self.file, self.why)
    }
}
