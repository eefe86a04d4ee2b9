//! The baseline file of instruction counts, and the comparison of a count with its baseline.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};

/// The path of the baseline, relative to the repository root.
pub const FILE: &str = "tests/instructions/expected.toml";
/// The allowed increase, in percent. Counts are exact for a given binary, but unrelated changes shift heap addresses,
/// which can move the short paths by up to 4.7 %.
pub const TOLERANCE: u64 = 5;
/// The minimum allowed increase, in instructions. A heap shift weighs more on a path of a few hundred instructions.
pub const TOLERANCE_MIN: u64 = 50;

const HEADER: &str = "\
# Baseline of instructions per request on the hot paths, which src/paths.rs defines. Update it with
# `make instructions UPDATE=1`. The check fails if a count rises by more than 5 % and by more than 50 instructions.
";

fn path() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("expected.toml")
}

/// Reads the baseline: instructions per request by path name.
///
/// # Errors
/// The file cannot be read, or a line is neither a comment nor `name = number`.
pub fn read() -> Result<BTreeMap<String, u64>, String> {
    let text = fs::read_to_string(path())
        .map_err(|error| format!("{FILE}: {error}; create it with: make instructions UPDATE=1"))?;
    parse(&text)
}

fn parse(text: &str) -> Result<BTreeMap<String, u64>, String> {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines
        .map(|line| {
            let pair = line.split_once('=').and_then(|(name, count)| Some((name, count.trim().parse().ok()?)));
            let (name, count) = pair.ok_or_else(|| format!("{FILE}: {line:?} is not of the form name = number"))?;
            Ok((name.trim().to_owned(), count))
        })
        .collect()
}

/// Rewrites the baseline.
///
/// # Errors
/// The file cannot be written.
pub fn write(found: &[(&str, u64)]) -> Result<(), String> {
    let lines: String = found.iter().map(|(name, count)| format!("{name} = {count}\n")).collect();
    fs::write(path(), HEADER.to_owned() + &lines).map_err(|error| format!("{FILE}: {error}"))
}

/// The result of comparing a count with its baseline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The path has no baseline. This fails the check.
    New {
        /// The measured count.
        found: u64,
    },
    /// The count is within the tolerance.
    Same {
        /// The baseline.
        expected: u64,
        /// The measured count.
        found: u64,
    },
    /// The count is above the tolerance. This fails the check.
    Worse {
        /// The baseline.
        expected: u64,
        /// The measured count.
        found: u64,
    },
    /// The count is below the tolerance. Updating the baseline preserves the improvement.
    Better {
        /// The baseline.
        expected: u64,
        /// The measured count.
        found: u64,
    },
}

impl Verdict {
    /// Compares a measured count with its baseline.
    pub fn of(expected: Option<u64>, found: u64) -> Self {
        let Some(expected) = expected else { return Verdict::New { found } };
        match (found * 100, expected * 100, (expected * TOLERANCE).max(TOLERANCE_MIN * 100)) {
            (found_, expected_, slack) if found_ > expected_ + slack => Verdict::Worse { expected, found },
            (found_, expected_, slack) if found_ + slack < expected_ => Verdict::Better { expected, found },
            _ => Verdict::Same { expected, found },
        }
    }

    /// Returns whether this result fails the check.
    pub fn fails(self) -> bool {
        match self {
            Verdict::New { .. } | Verdict::Worse { .. } => true,
            Verdict::Same { .. } | Verdict::Better { .. } => false,
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ratio = |expected: &u64, found: &u64| *found as f64 / *expected as f64;
        match self {
            Verdict::New { found } => write!(f, "{found} instructions per request, no baseline"),
            Verdict::Same { expected, found } => {
                write!(f, "{found} instructions per request, {:.3} of the expected {expected}", ratio(expected, found))
            }
            Verdict::Worse { expected, found } => write!(
                f,
                "{found} instructions per request, {:.3} of the expected {expected}: over {TOLERANCE} % worse",
                ratio(expected, found)
            ),
            Verdict::Better { expected, found } => write!(
                f,
                "{found} instructions per request, {:.3} of the expected {expected}: improved; \
                 update the baseline with: make instructions UPDATE=1",
                ratio(expected, found)
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_beyond_the_tolerance_fails_upward_only() {
        assert!(!Verdict::of(Some(1000), 1050).fails());
        assert!(matches!(Verdict::of(Some(1000), 1051), Verdict::Worse { .. }));
        assert!(Verdict::of(Some(1000), 1051).fails());
        assert!(matches!(Verdict::of(Some(1000), 949), Verdict::Better { .. }));
        assert!(!Verdict::of(Some(1000), 949).fails());
        assert!(Verdict::of(None, 1).fails());
        assert!(!Verdict::of(Some(400), 450).fails());
        assert!(Verdict::of(Some(400), 451).fails());
    }

    #[test]
    fn failure_names_found_expected_and_ratio() {
        let text = Verdict::of(Some(1000), 1100).to_string();
        assert_eq!(text, "1100 instructions per request, 1.100 of the expected 1000: over 5 % worse");
    }

    #[test]
    fn malformed_baseline_is_rejected() {
        assert_eq!(parse("# a comment\n\nleader = 12\n"), Ok(BTreeMap::from([("leader".to_owned(), 12)])));
        assert_eq!(parse("leader: 12"), Err(format!("{FILE}: \"leader: 12\" is not of the form name = number")));
    }

    #[test]
    fn baseline_lists_exactly_the_paths() {
        let table = read().expect("read the baseline");
        let names: Vec<&str> = crate::paths::PATHS.iter().map(|path| path.name).collect();
        assert!(names.iter().all(|name| table.contains_key(*name)) && table.len() == names.len(), "{table:?}");
    }
}
