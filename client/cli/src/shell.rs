//! Helpers for printing commands that the user can paste into a shell.

use std::path::{Path, PathBuf};

/// Quotes `word` as a single shell argument.
pub fn quoted(word: impl ToString) -> String {
    let word = word.to_string();
    // Quoting fails only for a NUL byte, which no command-line argument can contain.
    shlex::try_quote(&word).map(|quoted| quoted.into_owned()).unwrap_or(word)
}

/// Makes `path` absolute, so that a command works from any directory.
pub fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}
