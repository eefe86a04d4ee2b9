//! A file that does not hold what was written. Each is told to the host, also one that is made good at once: a disk that has damaged one
//! block is likely to damage more (Bairavasundaram et al., "An Analysis of Data Corruption in the Storage Stack", 2008).
//! Not here: finding and repairing it, which is for whoever keeps the file.

use std::{fmt, io};

/// Stands for the segments of the log where it is not known which are missing.
pub const LOG: &str = "wal-*.log";

/// What was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The name in the data directory, or [`LOG`].
    pub file: String,
    /// What is wrong with it.
    pub why: String,
}

impl Damage {
    pub(crate) fn new(file: impl Into<String>, why: impl fmt::Display) -> Self {
        Damage { file: file.into(), why: why.to_string() }
    }

    pub(crate) fn missing(file: impl Into<String>) -> Self {
        Damage::new(file, "it is missing")
    }

    pub(crate) fn unread(file: &str, error: &io::Error) -> Self {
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
