//! Bounded runs that add up. Each appends a row to a table in `docs/tallies`; `docs/reliability.md` gets the sum of those that ran
//! the same source as the last one. Paths are from the root of the repository.
//!
//! No dependencies: the simulator is built with this, and anew for planted bugs.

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

/// Where the sums stand.
const DOCUMENT: &str = "docs/reliability.md";

/// What both the simulator and real replicas run.
const SHARED: [&str; 6] = [
    "client/session/src",
    "replica/consensus/src",
    "replica/engine/src",
    "replica/machine/src",
    "replica/types/src",
    "replica/wal/src",
];

/// Says in eight digits what the files in these folders hold, whether they are committed or not.
const DIGEST: &str = r#"set -o pipefail
find "$@" -type f -print0 | LC_ALL=C sort -z | xargs -0 sha256sum | sha256sum | cut -c 1-8"#;

/// The table of one kind of run.
#[derive(Clone, Copy, Debug)]
pub struct Ledger {
    /// Its target in the Makefile.
    target: &'static str,
    /// What it runs beside [`SHARED`].
    sources: &'static [&'static str],
    /// A seed decides all that happens. So one that failed and passes now, with the same source, was misjudged.
    replays: bool,
}

impl Ledger {
    /// Short seeds of the simulator.
    pub const CAMPAIGN: Ledger = Ledger { target: "campaign", sources: &[], replays: true };
    /// Real processes.
    pub const TORTURE: Ledger = Ledger {
        target: "torture",
        sources: &["client/src", "replica/src", "replica/wire", "tests/torture/src"],
        replays: false,
    };

    /// Of a run that begins now.
    ///
    /// # Errors
    /// The current directory is not the root of the repository.
    pub fn origin(&self, machine: String) -> Result<Origin, String> {
        let digest = Command::new("bash").args(["-c", DIGEST, "digest"]).args(SHARED).args(self.sources).output();
        let Some(digest) = digest.ok().filter(|output| output.status.success()) else {
            return Err(format!("failed to read the sources; run make {} in the root of the repository", self.target));
        };
        Ok(Origin {
            date: machine::said_by("date", &["--utc", "+%Y-%m-%d"]),
            commit: machine::said_by("git", &["rev-parse", "--short", "HEAD"]),
            source: String::from_utf8_lossy(&digest.stdout).trim().to_owned(),
            machine,
        })
    }

    /// Up to `count` seeds in a row, the first ones from `from` on that have not passed with this source.
    ///
    /// # Errors
    /// The table cannot be read.
    pub fn next_seeds(&self, source: &str, from: u64, count: u64) -> Result<Range<u64>, String> {
        Ok(run::next_seeds(&self.runs()?, source, from, count))
    }

    /// Adds a run to the table, and brings the document up to date.
    ///
    /// # Errors
    /// One of the two cannot be read or written; seeds would be counted twice.
    pub fn append(&self, run: &Run) -> Result<(), String> {
        let file = self.file();
        let Range { start, end } = run.seeds;
        if self.replays
            && run.failure.is_none()
            && self.next_seeds(&run.origin.source, start, end - start)? != run.seeds
        {
            return Err(format!("{file} has some of the seeds {start}..{end} by now; run one campaign at a time"));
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
        let parse = |(row, line)| Run::parse(row).ok_or_else(|| format!("line {line} of {file} is no run; restore it"));
        read(&file)?.lines().zip(1..).skip(1).map(parse).collect()
    }

    /// The document as it should be.
    fn document(&self) -> Result<String, String> {
        let [begin, end] = ["begin", "end"].map(|edge| format!("<!-- make {}: {edge} -->", self.target));
        placed(&read(DOCUMENT)?, (&begin, &end), &summary::of(&self.runs()?, self.replays))
            .map_err(|why| format!("failed to write {DOCUMENT}: {why}"))
    }
}

fn read(file: &str) -> Result<String, String> {
    fs::read_to_string(file).map_err(|error| format!("failed to read {file}: {error}"))
}

/// The document with `text` between two lines that mark a part of it.
///
/// # Errors
/// The marks are not there, or not in order.
pub fn placed(document: &str, (begin, end): (&str, &str), text: &str) -> Result<String, String> {
    let missing = || format!("it has no line {begin:?} and below it {end:?}");
    let (before, rest) = document.split_once(begin).ok_or_else(missing)?;
    let (_, after) = rest.split_once(end).ok_or_else(missing)?;
    Ok(format!("{before}{begin}\n\n{}\n\n{end}{after}", text.trim_end()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn document_says_what_the_tables_add_up_to() {
        std::env::set_current_dir("../..").expect("cargo runs tests in their crate");
        for ledger in [Ledger::CAMPAIGN, Ledger::TORTURE] {
            assert_eq!(ledger.origin(String::new()).map(|origin| origin.source.len()), Ok(8));
            let sum = summary::of(&ledger.runs().unwrap(), ledger.replays);
            assert!(ledger.document() == read(DOCUMENT), "{DOCUMENT} should say of make {}:\n{sum}", ledger.target);
        }
    }
}
