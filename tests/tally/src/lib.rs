//! Ledgers of long test runs.
//!
//! Each simulator campaign and each torture run appends one row to a table in `docs/tallies`. The row states the commit
//! that was tested. The totals in `docs/internals/testing.md` are generated from all rows, across commits. Paths are
//! relative to the root of the repository.
//!
//! This crate has no dependencies, because it is rebuilt with the simulator for planted bugs.

mod counts;
pub mod machine;
mod run;
mod summary;

use std::fs;
use std::io::Write as _;
use std::ops::Range;
use std::process::Command;

pub use counts::Counts;
pub use run::{Origin, Run};

/// The page that shows the totals.
const DOCUMENT: &str = "docs/internals/testing.md";

/// The source directories that both the simulator and real replicas run.
const SHARED: [&str; 6] = [
    "client/session/src",
    "replica/consensus/src",
    "replica/engine/src",
    "replica/machine/src",
    "replica/types/src",
    "replica/wal/src",
];

/// A script that prints an eight-digit digest of the files in some directories, including uncommitted changes.
const DIGEST: &str = r#"set -o pipefail
find "$@" -type f -print0 | LC_ALL=C sort -z | xargs -0 sha256sum | sha256sum | cut -c 1-8"#;

/// The table that records one kind of run.
#[derive(Clone, Copy, Debug)]
pub struct Ledger {
    /// The Makefile target that starts such a run. It is also the name of the table.
    target: &'static str,
    /// The source directories that it tests in addition to [`SHARED`].
    sources: &'static [&'static str],
    /// Whether a seed determines the whole run. Only then does it make sense to track which seeds have passed.
    deterministic: bool,
}

impl Ledger {
    /// Campaigns of short simulator seeds.
    pub const CAMPAIGN: Ledger = Ledger { target: "campaign", sources: &[], deterministic: true };
    /// Torture runs with real processes.
    pub const TORTURE: Ledger = Ledger {
        target: "torture",
        sources: &["client/src", "replica/src", "replica/wire", "tests/torture/src"],
        deterministic: false,
    };

    /// Returns the origin of a run that starts now.
    ///
    /// # Errors
    /// The current directory is not the root of the repository.
    pub fn origin(&self, machine: String) -> Result<Origin, String> {
        let digest = Command::new("bash").args(["-c", DIGEST, "digest"]).args(SHARED).args(self.sources).output();
        let Some(digest) = digest.ok().filter(|output| output.status.success()) else {
            return Err(format!("failed to read the sources; run make {} in the root of the repository", self.target));
        };
        Ok(Origin {
            date: machine::first_output_line("date", &["--utc", "+%Y-%m-%d"]),
            commit: machine::first_output_line("git", &["rev-parse", "--short", "HEAD"]),
            source: String::from_utf8_lossy(&digest.stdout).trim().to_owned(),
            machine,
        })
    }

    /// Returns up to `count` consecutive seeds, starting at or after `from`, that have not passed at any commit.
    ///
    /// # Errors
    /// The table cannot be read.
    pub fn next_seeds(&self, from: u64, count: u64) -> Result<Range<u64>, String> {
        Ok(run::next_seeds(&self.runs()?, from, count))
    }

    /// Appends a run to the table and updates the totals in the documentation.
    ///
    /// # Errors
    /// A file cannot be read or written, or a concurrent campaign has already recorded some of the run's seeds.
    pub fn append(&self, run: &Run) -> Result<(), String> {
        let file = self.file();
        let Range { start, end } = run.seeds;
        if self.deterministic && run.failure.is_none() && self.next_seeds(start, end - start)? != run.seeds {
            return Err(format!("{file} already records some of the seeds {start}..{end}; run one campaign at a time"));
        }
        let table = fs::OpenOptions::new().append(true).open(&file);
        let appended = table.and_then(|mut table| table.write_all(format!("{run}\n").as_bytes()));
        appended.map_err(|error| format!("failed to append to {file}: {error}"))?;
        fs::write(DOCUMENT, self.document()?).map_err(|error| format!("failed to write {DOCUMENT}: {error}"))
    }

    fn file(&self) -> String {
        format!("docs/tallies/{}.tsv", self.target)
    }

    fn runs(&self) -> Result<Vec<Run>, String> {
        let file = self.file();
        let parse = |(row, line)| Run::parse(row).ok_or_else(|| format!("line {line} of {file} is not a valid row"));
        read(&file)?.lines().zip(1..).skip(1).map(parse).collect()
    }

    /// Returns the documentation page with this ledger's current totals.
    fn document(&self) -> Result<String, String> {
        let [begin, end] = ["begin", "end"].map(|edge| format!("<!-- make {}: {edge} -->", self.target));
        replace_section(&read(DOCUMENT)?, (&begin, &end), &summary::of(&self.runs()?, self.deterministic))
            .map_err(|reason| format!("failed to write {DOCUMENT}: {reason}"))
    }
}

fn read(file: &str) -> Result<String, String> {
    fs::read_to_string(file).map_err(|error| format!("failed to read {file}: {error}"))
}

/// Returns `document` with the text between the markers `begin` and `end` replaced by `text`.
///
/// # Errors
/// The markers are missing or in the wrong order.
pub fn replace_section(document: &str, (begin, end): (&str, &str), text: &str) -> Result<String, String> {
    let missing = || format!("the marker {begin:?}, followed by {end:?}, is missing");
    let (before, rest) = document.split_once(begin).ok_or_else(missing)?;
    let (_, after) = rest.split_once(end).ok_or_else(missing)?;
    Ok(format!("{before}{begin}\n\n{}\n\n{end}{after}", text.trim_end()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documented_totals_match_the_tables() {
        std::env::set_current_dir("../..").expect("cargo runs tests in their crate");
        for ledger in [Ledger::CAMPAIGN, Ledger::TORTURE] {
            assert_eq!(ledger.origin(String::new()).map(|origin| origin.source.len()), Ok(8));
            let sum = summary::of(&ledger.runs().unwrap(), ledger.deterministic);
            assert!(
                ledger.document() == read(DOCUMENT),
                "{DOCUMENT} must show these totals for make {}:\n{sum}",
                ledger.target
            );
        }
    }
}
