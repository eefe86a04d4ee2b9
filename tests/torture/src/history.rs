//! Client histories. A history file has one operation per line in JSON, so that other checkers can read it.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};

/// One call by one client on one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Operation {
    pub(crate) client: u32,
    pub(crate) key: u32,
    /// The start time, in microseconds since the start of the round.
    pub(crate) begin: u64,
    /// The time at which the outcome was known. It is meaningless for [`Outcome::Unknown`], which may execute later.
    pub(crate) end: u64,
    #[serde(flatten)]
    pub(crate) call: Call,
    #[serde(flatten)]
    pub(crate) outcome: Outcome,
}

/// A request. No value is written twice in a history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "call", rename_all = "kebab-case")]
pub(crate) enum Call {
    Get,
    Put {
        value: u64,
    },
    /// Writes `value` if the key has version `expected`. Version 0 means that the key does not exist.
    CompareAndSet {
        expected: u64,
        value: u64,
    },
}

/// The outcome that the client observed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "outcome", rename_all = "kebab-case")]
pub(crate) enum Outcome {
    /// The value was written, and the key now has this version.
    Written { version: u64 },
    /// Nothing was written, and the key has this version and value. Version 0 means that the key does not exist.
    Found { version: u64, found: u64 },
    /// The call was not executed and never will be.
    Rejected,
    /// The call may have been executed, may be executed later, or may never be.
    Unknown,
}

/// Writes a history file.
pub(crate) fn write(file: &Path, history: &[Operation]) -> io::Result<()> {
    let mut writer = BufWriter::new(File::create(file)?);
    for operation in history {
        serde_json::to_writer(&mut writer, operation)?;
        writer.write_all(b"\n")?;
    }
    writer.flush()
}

/// Reads a history file.
pub(crate) fn read(file: &Path) -> io::Result<Vec<Operation>> {
    let lines = BufReader::new(File::open(file)?).lines();
    lines.map(|line| Ok(serde_json::from_str(&line?)?)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_round_trips() {
        let of = |call, outcome| Operation { client: 1, key: 2, begin: 3, end: 4, call, outcome };
        let history = [
            of(Call::Get, Outcome::Found { version: 5, found: u64::MAX }),
            of(Call::Put { value: 7 }, Outcome::Written { version: 6 }),
            of(Call::CompareAndSet { expected: 6, value: 8 }, Outcome::Unknown),
            of(Call::Put { value: 9 }, Outcome::Rejected),
        ];
        let folder = tempfile::tempdir().expect("create a temporary directory");
        let file = folder.path().join("history");
        write(&file, &history).expect("write the history");
        assert_eq!(read(&file).expect("read the history"), history);
    }
}
