//! Reads the tail of a log for a bundle.
//!
//! Redaction happens before truncation, because a secret whose beginning is cut off cannot be recognized.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

use super::redact::Redactor;

/// The maximum size of a log in a bundle.
pub const LOG_BYTES_MAX: usize = 4 << 20;
/// Extra bytes that are read before the tail, redacted with it and then dropped. A secret that starts in this margin
/// and extends into the tail is still recognized.
const MARGIN_BYTES: usize = 64 << 10;
/// The number of bytes that are read from the end of a log.
pub const READ_BYTES_MAX: usize = LOG_BYTES_MAX + MARGIN_BYTES;

/// The unredacted tail of a log.
#[derive(Debug, PartialEq, Eq)]
pub struct Log {
    /// The text.
    pub text: String,
    /// Set if the log has earlier content that was not read.
    pub truncated: bool,
}

impl Log {
    /// Reads the tail of a file.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn of_file(path: &Path) -> io::Result<Log> {
        let mut file = File::open(path)?;
        let skipped = file.metadata()?.len().saturating_sub(READ_BYTES_MAX as u64);
        file.seek(SeekFrom::Start(skipped))?;
        let mut end = Vec::new();
        file.take(READ_BYTES_MAX as u64).read_to_end(&mut end)?;
        Ok(Log { text: String::from_utf8_lossy(&end).into_owned(), truncated: skipped > 0 })
    }

    /// Redacts the log and truncates it to [`LOG_BYTES_MAX`].
    pub fn clean(&self, redactor: &Redactor) -> String {
        let clean = redactor.text(&self.text);
        let margin = if self.truncated { MARGIN_BYTES.min(clean.len()) } else { 0 };
        let from = margin.max(clean.len().saturating_sub(LOG_BYTES_MAX));
        if from == 0 {
            return clean;
        }
        let from = clean.floor_char_boundary(from);
        // Start at a line boundary.
        match clean[from..].split_once('\n') {
            Some((_, whole_lines)) => whole_lines.to_owned(),
            None => String::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "PLANTEDc0ffee0123456789";

    fn log(text: String) -> Log {
        Log { text, truncated: true }
    }

    #[test]
    fn long_log_keeps_whole_trailing_lines() {
        let clean = log(format!("{}the end", "ää\n".repeat(1 << 20))).clean(&Redactor::new([]));
        assert!(clean.len() <= LOG_BYTES_MAX && clean.starts_with("ää\n") && clean.ends_with("the end"));
        let short = Log { text: "short".to_owned(), truncated: false };
        assert_eq!(short.clean(&Redactor::new([])), "short");
    }

    #[test]
    fn secret_at_truncation_point_is_removed() {
        let tail = "a line of the log\n".repeat(2 * MARGIN_BYTES / 18);
        let key = format!("{SECRET}\n").repeat(40);
        for begin in [
            format!("{key}-----END PRIVATE KEY-----\n"),
            format!("{SECRET}\"}}\n"),
            format!("-----BEGIN PRIVATE KEY-----\n{key}-----END PRIVATE KEY-----\n"),
            format!("  {SECRET}\n"),
        ] {
            // The tail starts inside the secret or just before it.
            let clean = log(format!("{begin}{}{tail}", "x\n".repeat(100))).clean(&Redactor::new([]));
            assert!(!clean.contains(SECRET) && clean.ends_with("a line of the log\n"));
        }
        let short = log(format!("{key}-----END PRIVATE KEY-----\n{}", "a line\n".repeat(20_000)));
        assert!(!short.clean(&Redactor::new([])).contains(SECRET));
    }

    #[test]
    fn long_file_is_read_from_the_end() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("r1.log");
        std::fs::write(&path, format!("{}the end", "x\n".repeat(READ_BYTES_MAX))).expect("a writable directory");
        let log = Log::of_file(&path).expect("the log");
        assert!(log.truncated && log.text.len() == READ_BYTES_MAX && log.text.ends_with("the end"));
    }
}
